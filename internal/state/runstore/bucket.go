package runstore

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
)

const (
	// buckets is the number of registers per job, and is part of the stored format. At one run a minute
	// for 90 days, each has about 500 records if the keys are not times.
	buckets = 256
	// maxOwner limits each part of a stored owner, so that those records fit whatever their size.
	maxOwner = 64
	// maxExpired limits the expired records that one write removes, and so the harm that a wrong clock can do.
	maxExpired = 2
	// maxExpiredIfFull makes room for the largest record.
	maxExpiredIfFull = 8
)

// bucket is the content of one register.
type bucket struct {
	register
	Lease   string   `json:"lease"`
	Records []record `json:"runs"` // in the order of their last change
	Evicted eviction `json:"evicted,omitzero"`
}

// record is the stored form of a run. Its names are short, because a write costs by the kilobyte.
type record struct {
	Key      string       `json:"k"`
	Outcome  runs.Outcome `json:"o"`
	Token    uint64       `json:"t,string"`
	Owner    leases.Owner `json:"by"`
	Attempt  uint32       `json:"n"`
	Previous runs.Outcome `json:"p,omitempty"`
	Started  int64        `json:"s"` // Unix milliseconds, like Finished and Expires
	Finished int64        `json:"f,omitempty"`
	ExitCode uint8        `json:"e,omitempty"`
	Expires  int64        `json:"x,omitempty"` // set by the writer, so that a member with a shorter retention keeps it
	Last     bool         `json:"l,omitempty"`
	Trigger  string       `json:"q,omitempty"`

	Failures    uint32 `json:"nf,omitempty"`
	MaxFailures uint32 `json:"mf,omitempty"`
	Abandoned   bool   `json:"a,omitempty"`
}

func recordOf(r runs.Run) record {
	return record{
		Key: r.Key, Outcome: r.Outcome, Token: uint64(r.Token), Owner: r.Owner, Attempt: r.Attempt,
		Previous: r.Previous, Last: r.Last, Trigger: r.Trigger,
		Failures: r.Failures, MaxFailures: r.MaxFailures, Abandoned: r.Abandoned,
		Started: r.StartedAt.UnixMilli(), Finished: toMillis(r.FinishedAt), ExitCode: r.ExitCode,
	}
}

func (r record) run() runs.Run {
	return runs.Run{
		Key: r.Key, Outcome: r.Outcome, Token: tokens.Token(r.Token), Owner: r.Owner, Attempt: r.Attempt,
		Previous: r.Previous, Last: r.Last, Trigger: r.Trigger,
		Failures: r.Failures, MaxFailures: r.MaxFailures, Abandoned: r.Abandoned,
		StartedAt: toTime(r.Started), FinishedAt: toTime(r.Finished), ExitCode: r.ExitCode,
	}
}

// runsOf converts records. The result is not nil.
func runsOf(records []record) []runs.Run {
	all := make([]runs.Run, len(records))
	for i, r := range records {
		all[i] = r.run()
	}
	return all
}

func shorten(o leases.Owner) leases.Owner {
	o.Label, o.Site, o.Host = truncate(o.Label, maxOwner), truncate(o.Site, maxOwner), truncate(o.Host, maxOwner)
	return o
}

// truncate returns up to n bytes of s, with a space for each character that a terminal should not get.
func truncate(s string, n int) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return ' '
		}
		return r
	}, strings.ToValidUTF8(s[:min(len(s), n)], ""))
}

// jobID stands for a lease's name, which may be longer than a register's key.
func jobID(lease string) []byte {
	sum := sha256.Sum256([]byte(lease))
	return sum[:16]
}

func bucketOf(key string) int { return int(sha256.Sum256([]byte(key))[0]) }

// get returns a key's run, which is zero if the key has no record and cannot have been evicted.
func (b *bucket) get(key string) runs.Run { return cmp.Or(findRun(b.Records, key), b.evictedRun(key)) }

func findRun(records []record, key string) runs.Run {
	if i := slices.IndexFunc(records, func(r record) bool { return r.Key == key }); i >= 0 {
		return records[i].run()
	}
	return runs.Run{}
}

// set replaces a key's run, and reports whether it fits. A start or a new record removes expired ones.
func (b *bucket) set(r runs.Run, now time.Time, retention time.Duration) (fits bool) {
	// A record must have expired by the previous writer's clock too, in case this one is far ahead.
	cutoff := now.UnixMilli()
	if n := len(b.Records); n > 0 {
		cutoff = min(cutoff, max(b.Records[n-1].Started, b.Records[n-1].Finished))
	}

	reserved := findRun(b.Records, r.Key).Outcome != ""
	added := recordOf(r)
	added.Expires = now.Add(retention).UnixMilli()
	b.Records = append(slices.DeleteFunc(b.Records, func(old record) bool { return old.Key == r.Key }), added)
	if reserved && r.Outcome != runs.Started {
		return true
	}

	b.expire(cutoff, maxExpired)
	if !b.full() {
		return true
	}

	b.expire(now.UnixMilli(), maxExpiredIfFull) // a full bucket gets no writes, so the previous one only grows older
	return !b.full()
}

func (b *bucket) expire(cutoff int64, limit int) {
	b.Records = slices.DeleteFunc(b.Records, func(r record) bool {
		if r.Expires >= cutoff {
			return false
		}
		limit--
		return limit >= 0
	})
}

func (b *bucket) full() bool { return len(encode(b))+finishBytes*len(b.Records) > arbiter.MaxData }

// readBucket returns a damaged bucket without records.
func (s *Store) readBucket(ctx context.Context, lease string, index int) (b bucket, err error) {
	err = s.read(ctx, fmt.Sprintf("runs/%x/%d", jobID(lease), index), &b.register, &b)
	if b.damaged || b.exists() && b.Lease != lease {
		b = bucket{register: b.register}
		b.damaged = true
	}
	b.Lease = lease
	return b, err
}

// load reads a bucket. If that is damaged, it pauses the job and fails.
func (s *Store) load(ctx context.Context, lease string, index int) (bucket, error) {
	b, err := s.readBucket(ctx, lease, index)
	if err == nil && b.damaged {
		err = s.pauseForDamage(ctx, b, index)
	}
	return b, err
}

// save is register.write for one run in its bucket.
func (s *Store) save(ctx context.Context, b bucket, r runs.Run) error {
	if !b.set(r, s.now(), s.cfg.Retention) {
		return errs.Advise(&leases.ExhaustedError{
			Resource: fmt.Sprintf("runs of %q within their retention", b.Lease),
			Limit:    uint64(buckets * len(b.Records)),
		}, "use times such as 2026-12-25T02:30:00Z as keys, or lower --run-retention")
	}
	return b.write(ctx, encode(b))
}

// finishBytes is the most that a result adds to a record. A start reserves it, so that there is always
// room to record the completion.
const finishBytes = len(`,"f":1234567890123,"e":255,"l":true,"a":true`) + len(runs.Interrupted) - len(runs.Started)
