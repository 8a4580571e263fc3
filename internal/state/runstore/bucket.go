package runstore

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
)

const (
	// buckets is the number of registers per job, and is part of the stored format. At one run a minute
	// for 90 days, each has about 500 records.
	buckets = 256
	format  = 1
	// maxOwner limits each part of a stored owner, so that those records fit whatever their size.
	maxOwner = 64
	// maxEvicted limits the records that one write removes, and so the harm that a wrong clock can do.
	maxEvicted = 2
	// maxEvictedIfFull makes room for the largest record.
	maxEvictedIfFull = 8
)

// bucket is the content of one register.
type bucket struct {
	Format  int      `json:"format"`
	Lease   string   `json:"lease"`
	Records []record `json:"runs"` // in the order of their last change

	register `json:"-"`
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

	Checkpoint string `json:"c,omitempty"` // without it, unsaved state counts for every checkpoint
}

func recordOf(r runs.Run) record {
	return record{
		Key: r.Key, Outcome: r.Outcome, Token: uint64(r.Token), Owner: r.Owner, Attempt: r.Attempt,
		Previous: r.Previous,
		Started:  r.StartedAt.UnixMilli(), Finished: max(r.FinishedAt.UnixMilli(), 0), ExitCode: r.ExitCode,
		Checkpoint: r.Checkpoint,
	}
}

func (r record) run() runs.Run {
	return runs.Run{
		Key: r.Key, Outcome: r.Outcome, Token: tokens.Token(r.Token), Owner: r.Owner, Attempt: r.Attempt,
		Previous:  r.Previous,
		StartedAt: toTime(r.Started), FinishedAt: toTime(r.Finished), ExitCode: r.ExitCode,
		Checkpoint: r.Checkpoint,
	}
}

func shorten(o leases.Owner) leases.Owner {
	for _, s := range []*string{&o.Label, &o.Site, &o.Host} {
		*s = strings.ToValidUTF8((*s)[:min(len(*s), maxOwner)], "")
	}
	return o
}

// jobID stands for a lease's name, which may be longer than a register's key.
func jobID(lease string) []byte {
	sum := sha256.Sum256([]byte(lease))
	return sum[:16]
}

func bucketOf(key string) int { return int(sha256.Sum256([]byte(key))[0]) }

// get returns a key's run, which is zero if there is none.
func (b *bucket) get(key string) runs.Run { return findRun(b.Records, key) }

func findRun(records []record, key string) runs.Run {
	if i := slices.IndexFunc(records, func(r record) bool { return r.Key == key }); i >= 0 {
		return records[i].run()
	}
	return runs.Run{}
}

// set replaces a key's run, or deletes it if r is zero. A start evicts expired records, and set reports
// whether it fits.
func (b *bucket) set(key string, r runs.Run, now time.Time, retention time.Duration) (fits bool) {
	// A record must have expired by the previous writer's clock too, in case this one is far ahead.
	cutoff := now.UnixMilli()
	if n := len(b.Records); n > 0 {
		cutoff = min(cutoff, max(b.Records[n-1].Started, b.Records[n-1].Finished))
	}
	reserved := b.get(key).Attempt > 0
	b.Records = slices.DeleteFunc(b.Records, func(old record) bool { return old.Key == key })
	if r.Attempt > 0 {
		added := recordOf(r)
		added.Expires = now.Add(retention).UnixMilli()
		b.Records = append(b.Records, added)
	}
	if r.Outcome != runs.Started && (reserved || r.Attempt == 0 || !b.full()) {
		if r.Checkpoint != "" && b.full() { // no start has reserved room for it
			b.Records[len(b.Records)-1].Checkpoint = ""
		}
		return true
	}
	if b.evict(cutoff, maxEvicted); !b.full() {
		return true
	}
	b.evict(now.UnixMilli(), maxEvictedIfFull) // a full bucket gets no writes, so the previous one only grows older
	return !b.full()
}

func (b *bucket) evict(cutoff int64, limit int) {
	b.Records = slices.DeleteFunc(b.Records, func(r record) bool {
		if r.Expires >= cutoff {
			return false
		}
		limit--
		return limit >= 0
	})
}

func (b *bucket) full() bool { return len(encode(b))+finishBytes*len(b.Records) > arbiter.MaxData }

func encode(v any) []byte {
	var data bytes.Buffer
	e := json.NewEncoder(&data)
	e.SetEscapeHTML(false)
	_ = e.Encode(v) // it has only strings and numbers
	return data.Bytes()
}

func (s *Store) bucketKey(lease string, index int) string {
	return fmt.Sprintf("%s/runs/%x/%d", s.cfg.Cluster, jobID(lease), index)
}

// load reads a bucket. If that has lost a write, it first records the loss.
func (s *Store) load(ctx context.Context, lease string, index int) (bucket, error) {
	for {
		b, err := s.readBucket(ctx, lease, index)
		if err != nil || !b.rolledBack() {
			return b, err
		}
		if b.Version == 0 { // leave it missing if its mark shows the loss, which earlier releases see too (O6)
			if lost, err := s.lost(ctx, b.key); lost || err != nil {
				return b, err
			}
		}
		if err := s.recordRollback(ctx, b); err != nil {
			return bucket{}, err
		}
	}
}

func (s *Store) readBucket(ctx context.Context, lease string, index int) (b bucket, err error) {
	b = bucket{Format: format, Lease: lease}
	if b.register, err = s.read(ctx, s.bucketKey(lease, index)); err != nil || !b.exists() {
		return b, err
	}
	b.Format = 0
	switch invalid := json.Unmarshal(b.Data, &b); {
	case b.Format > format:
		return b, errs.Errorf(leases.ErrUnavailable,
			"the run records in register %s are from a later release; upgrade coordd", b.key)
	case invalid != nil || b.Format != format || b.Lease != lease:
		b.damaged = true
		return b, errs.Errorf(leases.ErrUnavailable, "the run records in register %s are damaged; %s",
			b.key, s.acceptAdvice(lease))
	}
	return b, nil
}

func unreachable(err error) error {
	if !errors.Is(err, arbiter.ErrNotRegister) { // otherwise the key matters
		err = arbiter.Cause(err)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("the arbiter is too slow or down: %w", err)
	}
	return errs.Errorf(leases.ErrUnavailable,
		"cannot reach the run records: %v; run coordd arbiter check on a member's machine", err)
}

// unknownOutcome returns the error for a request that may have had an effect. It keeps err's next step.
func unknownOutcome(effect string, err error) error {
	return errs.Errorf(leases.ErrUnknownOutcome, "%s: %v", effect, err)
}

// update replaces a key's run with the result of change, in one conditional write (O4). It calls
// change again after a conflict.
func (s *Store) update(
	ctx context.Context, lease, key string, change func(runs.Run) (runs.Run, error),
) (runs.Run, error) {
	for {
		b, err := s.load(ctx, lease, bucketOf(key))
		if err != nil {
			return runs.Run{}, err
		}
		old := b.get(key)
		next, err := change(old)
		if err != nil || next == old {
			return old, err
		}
		if err := s.guardBucket(ctx, &b, key, next); errors.Is(err, arbiter.ErrConflict) {
			continue
		} else if err != nil {
			return old, err
		}
		if !b.set(key, next, s.now(), s.cfg.Retention) {
			return old, errs.Advise(&leases.ExhaustedError{
				Resource: fmt.Sprintf("runs of %q within their retention", lease),
				Limit:    uint64(buckets * len(b.Records)),
			}, "run it less often, or lower --run-retention")
		}
		switch err := b.write(ctx, encode(b)); {
		case err == nil:
			return next, nil
		case errors.Is(err, arbiter.ErrUnknown):
			return old, unknownOutcome("the record may be written", unreachable(err))
		case !errors.Is(err, arbiter.ErrConflict):
			return old, unreachable(err)
		}
	}
}

// finishBytes is the most that a result adds to a record. A start reserves it, so that there is always
// room to record the completion.
const finishBytes = len(`,"f":1234567890123,"e":74`) + len(runs.Completed) - len(runs.Started)
