package runstore

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
)

const (
	// buckets is the number of buckets per job, and is part of the stored format. At one run a minute
	// for 90 days, each has about 500 records if the keys are not times.
	buckets = 256

	// maxOwner limits the bytes of each part of a stored owner, so that those 500 records always fit.
	maxOwner = 64

	// maxExpired limits the expired records that one write removes, and so the harm that a wrong clock
	// can do.
	maxExpired = 2

	// maxExpiredIfFull is how many more a write to a full bucket removes. That makes room for the
	// largest record.
	maxExpiredIfFull = 8

	// finishBytes is the most that a result adds to a record. A start reserves it, so that there is
	// always room to record the completion.
	finishBytes = len(`,"f":1234567890123,"e":255,"l":true,"a":true`) + len(runs.Interrupted) - len(runs.Started)
)

// noRecord is the outcome of the zero runs.Run, which stands for a key without a record.
const noRecord runs.Outcome = ""

// bucket holds the records of some of a job's keys. A record describes the latest attempt at its
// key, and is the only evidence of whether that has run.
//
// It is stored in a register of the arbiter: a small value that members replace by compare-and-swap.
// One register for each key would be simpler, but the arbiter can neither list nor delete registers.
// One register for each job would be too small. So a hash of the key selects one of a fixed number of
// buckets, and each write removes a few records whose retention has ended.
//
// A bucket has at most one record for a key, and always has room for the results of its attempts.
// If it is full, it refuses a start rather than forget a key.
type bucket struct {
	register
	Lease   string   `json:"lease"`            // the job's name, of which the register's key has only a hash
	Records []record `json:"runs"`             // in the order of their last change
	Evicted eviction `json:"evicted,omitzero"` // the old times that a frequent job has removed early
}

// record is the stored form of a runs.Run, which describes the fields. Times are in Unix
// milliseconds. The JSON names are short, because a write costs by the kilobyte.
type record struct {
	Key      string       `json:"k"`
	Outcome  runs.Outcome `json:"o"`
	Token    uint64       `json:"t,string"`
	Owner    leases.Owner `json:"by"`
	Attempt  uint32       `json:"n"`
	Previous runs.Outcome `json:"p,omitempty"`
	Started  int64        `json:"s"`
	Finished int64        `json:"f,omitempty"` // 0 without a result
	ExitCode uint8        `json:"e,omitempty"`
	Expires  int64        `json:"x,omitempty"` // stored, so that a member with a shorter retention keeps the record
	Last     bool         `json:"l,omitempty"`
	Trigger  string       `json:"q,omitempty"`

	Failures    uint32 `json:"nf,omitempty"`
	MaxFailures uint32 `json:"mf,omitempty"`
	Abandoned   bool   `json:"a,omitempty"`
}

func recordOf(r runs.Run) record {
	return record{
		Key:         r.Key,
		Outcome:     r.Outcome,
		Token:       uint64(r.Token),
		Owner:       r.Owner,
		Attempt:     r.Attempt,
		Previous:    r.Previous,
		Started:     r.StartedAt.UnixMilli(),
		Finished:    toMillis(r.FinishedAt),
		ExitCode:    r.ExitCode,
		Last:        r.Last,
		Trigger:     r.Trigger,
		Failures:    r.Failures,
		MaxFailures: r.MaxFailures,
		Abandoned:   r.Abandoned,
	}
}

func (r record) run() runs.Run {
	return runs.Run{
		Key:         r.Key,
		Outcome:     r.Outcome,
		Token:       tokens.Token(r.Token),
		Owner:       r.Owner,
		Attempt:     r.Attempt,
		Previous:    r.Previous,
		StartedAt:   toTime(r.Started),
		FinishedAt:  toTime(r.Finished),
		ExitCode:    r.ExitCode,
		Last:        r.Last,
		Trigger:     r.Trigger,
		Failures:    r.Failures,
		MaxFailures: r.MaxFailures,
		Abandoned:   r.Abandoned,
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

// findRun returns the run of a key, or zero if it has no record.
func findRun(records []record, key string) runs.Run {
	i := slices.IndexFunc(records, func(r record) bool { return r.Key == key })
	if i < 0 {
		return runs.Run{}
	}
	return records[i].run()
}

// shorten returns an owner as it is stored.
func shorten(owner leases.Owner) leases.Owner {
	owner.Label = truncate(owner.Label, maxOwner)
	owner.Site = truncate(owner.Site, maxOwner)
	owner.Host = truncate(owner.Host, maxOwner)
	return owner
}

// jobID stands for a lease's name, which may be longer than a register's key.
func jobID(lease string) []byte {
	sum := sha256.Sum256([]byte(lease))
	return sum[:16]
}

// bucketOf returns the index of a key's bucket.
func bucketOf(key string) int { return int(sha256.Sum256([]byte(key))[0]) }

// get returns a key's run. Without a record, its outcome is runs.Evicted if the key is an old time
// whose record may have been removed early (see eviction.go). Otherwise the run is then zero.
func (b *bucket) get(key string) runs.Run { return cmp.Or(findRun(b.Records, key), b.evictedRun(key)) }

// set replaces a key's record, and reports whether the bucket still fits in its register. A start
// or a new record also removes expired ones.
func (b *bucket) set(run runs.Run, now time.Time, retention time.Duration) (fits bool) {
	// A record must have expired by the previous writer's clock too, in case this one is far ahead.
	// The newest record's times show what that clock read.
	cutoff := now.UnixMilli()
	if len(b.Records) > 0 {
		newest := b.Records[len(b.Records)-1]
		cutoff = min(cutoff, max(newest.Started, newest.Finished))
	}

	hadRecord := findRun(b.Records, run.Key).Outcome != noRecord
	added := recordOf(run)
	added.Expires = now.Add(retention).UnixMilli()
	b.Records = slices.DeleteFunc(b.Records, func(old record) bool { return old.Key == run.Key })
	b.Records = append(b.Records, added)

	// The start of an attempt has reserved the room for its later changes.
	if hadRecord && run.Outcome != runs.Started {
		return true
	}

	b.expire(cutoff, maxExpired)
	if !b.full() {
		return true
	}

	// A full bucket gets no new records, so its cutoff might never advance. Trust this clock alone.
	b.expire(now.UnixMilli(), maxExpiredIfFull)
	return !b.full()
}

// expire removes up to limit records that expired before cutoff, which is in Unix milliseconds.
func (b *bucket) expire(cutoff int64, limit int) {
	removed := 0
	b.Records = slices.DeleteFunc(b.Records, func(r record) bool {
		if r.Expires >= cutoff || removed >= limit {
			return false
		}

		removed++
		return true
	})
}

// full reports whether the bucket would exceed its register if every record got a result.
func (b *bucket) full() bool { return len(encode(b))+finishBytes*len(b.Records) > arbiter.MaxData }

// readBucket reads one of a job's buckets. It returns a damaged one without records.
func (s *Store) readBucket(ctx context.Context, lease string, index int) (bucket, error) {
	var b bucket
	err := s.read(ctx, fmt.Sprintf("runs/%x/%d", jobID(lease), index), &b.register, &b)

	ofAnotherJob := b.exists() && b.Lease != lease
	if b.damaged || ofAnotherJob {
		b = bucket{register: b.register}
		b.damaged = true
	}

	b.Lease = lease
	return b, err
}

// load reads one of a job's buckets. If that is damaged, its completed keys could run again, so load
// pauses the job and fails.
func (s *Store) load(ctx context.Context, lease string, index int) (bucket, error) {
	b, err := s.readBucket(ctx, lease, index)
	if err != nil {
		return b, err
	}

	if b.damaged {
		return b, s.pauseForDamage(ctx, b, index)
	}
	return b, nil
}

// save stores a run in the bucket that was read for it. It may return arbiter.ErrConflict.
func (s *Store) save(ctx context.Context, b bucket, run runs.Run) error {
	fits := b.set(run, s.now(), s.cfg.Retention)
	if !fits {
		full := &leases.ExhaustedError{
			Resource: fmt.Sprintf("runs of %q within their retention", b.Lease),
			Limit:    uint64(buckets * len(b.Records)),
		}
		return errs.Advise(full, "use times such as 2026-12-25T02:30:00Z as keys, or lower --run-retention")
	}

	return b.write(ctx, encode(b))
}
