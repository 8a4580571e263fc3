package runstore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// acceptAdvice returns the next step after a loss of one job's records, or of all if lease is empty.
func (s *Store) acceptAdvice(lease string) string {
	if lease != "" {
		lease = " " + strconv.Quote(lease)
	}
	return "stop any retries of completed keys, then run coordd arbiter accept-lost-runs" + lease + s.cfg.NameFlag
}

// lossRisk says what a loss of records means for a run with the given key.
func lossRisk(key string) string {
	if key == runs.NoKey {
		return "the checkpoint may lack a key's work"
	}
	return fmt.Sprintf("key %q may already be completed", key)
}

// checkLoss fails if a missing or unfinished record does not prove that key is not completed (O5). It reports
// whether there was a recovery.
func (s *Store) checkLoss(ctx context.Context, key string) (recovered bool, _ error) {
	store, err := s.cfg.Arbiter()
	if err != nil {
		return false, err
	}
	epoch, err := s.cfg.LostIn(ctx)
	if err != nil {
		return false, unreachable(err)
	}
	switch _, pending, err := loadAcceptance(ctx, store, s.cfg.Cluster, epoch); {
	case err != nil:
		return false, unreachable(err)
	case pending:
		return false, errs.Errorf(runs.ErrRecordsLost,
			"%v in a recovery of the arbiter, so %s; %s", runs.ErrRecordsLost, lossRisk(key), s.acceptAdvice(""))
	}
	return epoch != 0, nil
}

// precedes reports whether r is unfinished work from before h's attempt, or no run at all.
func precedes(r runs.Run, h runs.Holder, attempt uint32) bool {
	return r.Outcome != runs.Completed && (r.Token < h.Token || r.Token == h.Token && r.Attempt < attempt)
}

// lostStart returns the start of h's attempt if a loss of records may have removed it (O11), and otherwise the key's
// record old. The key would run again, although it completed after the loss.
func (s *Store) lostStart(ctx context.Context, h runs.Holder, attempt uint32, old runs.Run) (runs.Run, error) {
	j, mark, err := s.loadJob(ctx, h.Name)
	if err != nil {
		return old, err
	}
	start := runs.Run{Key: h.Key, Outcome: runs.Started, Token: h.Token, Attempt: attempt, StartedAt: s.now()}
	if mark.hasCleared(start) {
		return old, nil
	}
	if listed := j.get(h.Key); listed.Token == h.Token {
		start.Owner, start.Previous, start.StartedAt = listed.Owner, listed.Previous, listed.StartedAt
		return start, nil
	}
	if lost, err := s.mayHaveLost(ctx, h, mark.jobMark); !lost {
		return old, err
	}
	if done, err := s.admit(ctx, h, &j, false); errors.Is(err, leases.ErrUnavailable) {
		return old, err
	} else if err != nil || done.Attempt > 0 { // it cannot run again
		return old, nil
	}
	short, cancel := context.WithTimeout(ctx, repairTimeout) // no member may be serving yet
	defer cancel()
	if lease, _ := s.state(short, h.Name); lease.HeldWith(h.Token) {
		start.Owner = shorten(lease.Owner)
		if !lease.AcquiredAt.IsZero() {
			start.StartedAt = toTime(min(lease.AcquiredAt.UnixMilli(), start.StartedAt.UnixMilli()))
		}
	}
	if !mark.exists() {
		_, err = s.markStarted(ctx, h.Name) // O8
	}
	return start, err
}

// mayHaveLost reports whether the records of h's key may have been lost since its lease was granted.
func (s *Store) mayHaveLost(ctx context.Context, h runs.Holder, m jobMark) (bool, error) {
	epoch, err := s.cfg.LostIn(ctx)
	if err != nil {
		return false, unreachable(err)
	} else if epoch > h.Token.Epoch() || m.LostBefore != 0 || m.LostUntil != 0 {
		return true, nil
	}
	return s.lost(ctx, s.bucketKey(h.Name, bucketOf(h.Key)))
}

// lostUntil returns the cutoff of a job's last accepted loss if key is a scheduled time up to it, and otherwise 0.
func (s *Store) lostUntil(ctx context.Context, key string, m jobMark, recovered bool) (int64, error) {
	at, until := runs.ScheduledTime(key), m.LostUntil
	if at.IsZero() {
		return 0, nil
	}
	if schedule := parse(m.Schedule); schedule != nil && at.UnixMilli() == m.DueAtChange {
		// A restore may have undone the change, after this time's work was done under the new schedule's key.
		at = slices.MinFunc([]time.Time{at, schedule.Due(toTime(m.Since))}, time.Time.Compare)
	}
	if recovered {
		r, err := s.read(ctx, cutoffKey(s.cfg.Cluster))
		if err != nil {
			return 0, err
		} else if r.damaged || r.rolledBack() {
			return 0, errs.Errorf(runs.ErrRecordsLost,
				"%v with register %s; %s", runs.ErrRecordsLost, r.key, s.acceptAdvice(""))
		}
		ms, _ := strconv.ParseInt(string(r.Data), 10, 64)
		until = max(until, ms)
	}
	if at.UnixMilli() > until {
		return 0, nil
	}
	return until, nil
}

// checkLostTime fails for a scheduled time from before an accepted loss, until an operator clears it (O10).
// A scheduler that catches up would otherwise repeat it. old is the key's record.
func (s *Store) checkLostTime(ctx context.Context, h runs.Holder, old runs.Run, m jobMark, recovered bool) error {
	until, err := s.lostUntil(ctx, h.Key, m, recovered)
	if until == 0 || old.StartedAt.UnixMilli() > until ||
		m.ClearedAfter == until && slices.Contains(strings.Fields(m.Cleared), h.Key) {
		return err
	}
	return errs.Errorf(runs.ErrRecordsLost, "%v, so the time %s may already be completed; "+
		"if it is not, run coordd runs clear %q %s", runs.ErrRecordsLost, h.Key, h.Name, h.Key)
}

// maxClearedTimes limits the size of a job's mark. An earlier time must be cleared again.
const maxClearedTimes = 100

// clearLostTime lets a key start that checkLostTime refuses, and reports whether it is such a key.
func (s *Store) clearLostTime(ctx context.Context, lease, key string) (bool, error) {
	if runs.ScheduledTime(key).IsZero() {
		return false, nil
	}
	recovered, err := s.checkLoss(ctx, key)
	if err != nil {
		return false, err
	}
	m, err := s.loadMark(ctx, lease)
	if err != nil {
		return false, err
	}
	until, err := s.lostUntil(ctx, key, m.jobMark, recovered)
	if until == 0 {
		return false, err
	}
	return true, s.changeMark(ctx, lease, func(m *jobMark) {
		times := slices.DeleteFunc(strings.Fields(m.Cleared), func(t string) bool {
			return t == key || m.ClearedAfter != until
		})
		times = append(times[max(0, len(times)+1-maxClearedTimes):], key)
		m.Cleared, m.ClearedAfter = strings.Join(times, " "), until
	})
}

// usedKey names the empty register that shows that a bucket has held a result. It is outside NAME/runs/, so
// that it outlasts a deletion by that prefix.
func usedKey(cluster, bucketKey string) string {
	return cluster + "/created" + bucketKey[len(cluster):]
}

// guardBucket precedes a write of next to b (O6). It refuses to create a lost bucket again, and marks a
// bucket as used before its first result. It returns arbiter.ErrConflict if b has changed.
func (s *Store) guardBucket(ctx context.Context, b *bucket, key string, next runs.Run) error {
	if b.Version == 0 {
		if lost, err := s.lost(ctx, b.key); lost || b.rolledBack() {
			return errs.Errorf(runs.ErrRecordsLost,
				"%v with register %s, so %s; %s", runs.ErrRecordsLost, b.key, lossRisk(key), s.acceptAdvice(b.Lease))
		} else if err != nil {
			return err
		}
	}
	if next.FinishedAt.IsZero() || slices.ContainsFunc(b.Records, func(r record) bool { return r.Finished != 0 }) {
		return nil
	}
	if b.Version == 0 { // a mark without its bucket would show a loss
		if err := b.advance(ctx, encode(b)); errors.Is(err, arbiter.ErrConflict) {
			return err
		} else if err != nil {
			return unreachable(err)
		}
	}
	_, err := createMark(ctx, b.store, usedKey(s.cfg.Cluster, b.key))
	return err
}

// lost reports whether a bucket has been deleted.
func (s *Store) lost(ctx context.Context, bucketKey string) (bool, error) {
	if used, err := s.read(ctx, usedKey(s.cfg.Cluster, bucketKey)); !used.exists() {
		return false, err
	}
	r, err := s.read(ctx, bucketKey) // another member may have created both since the first read
	return err == nil && !r.exists(), err
}

// createMark creates an empty register, and reports whether it was missing. A damaged one exists.
func createMark(ctx context.Context, store arbiter.Store, key string) (created bool, _ error) {
	err := store.CompareAndSwap(ctx, key, 0, arbiter.Write{Nonce: arbiter.NewNonce()})
	if err != nil && !errors.Is(err, arbiter.ErrConflict) && !errors.Is(err, arbiter.ErrDamaged) {
		return false, unreachable(err)
	}
	return err == nil, nil
}

// forOperator returns a Store for a command that uses the arbiter directly. It has no leases or floors.
func forOperator(store arbiter.Store, cluster string) *Store {
	return New(Config{Arbiter: func() (arbiter.Store, error) { return store, nil }, Cluster: cluster})
}

// AcceptJobLoss replaces the deleted and damaged buckets of a lease with empty ones and accepts a rollback,
// so that its keys run again. It reports whether there was any loss. It is idempotent.
func AcceptJobLoss(ctx context.Context, store arbiter.Store, cluster, lease string, now time.Time) (bool, error) {
	s := forOperator(store, cluster)
	var found atomic.Bool
	accept := func(ctx context.Context) error {
		found.Store(true)
		return s.changeMark(ctx, lease, func(m *jobMark) { m.LostBefore, m.LostUntil = 0, now.UnixMilli() })
	}
	err := forEach(ctx, buckets, func(ctx context.Context, i int) error {
		b, err := s.load(ctx, lease, i)
		if err == nil && b.Version == 0 {
			b.damaged, err = s.lost(ctx, b.key)
		}
		if !b.damaged {
			return err
		}
		if err := accept(ctx); err != nil {
			return err
		}
		return b.overwrite(ctx, encode(bucket{Format: format, Lease: lease}))
	})
	if err != nil {
		return false, err
	}
	m, err := s.loadMark(ctx, lease)
	if err == nil && m.LostBefore != 0 {
		err = accept(ctx)
	}
	return found.Load(), err
}

// AcceptLoss lets keys run again after the recovery in the given epoch, which may be 0 for none. Scheduled
// times up to cutoff stay refused. It reports whether keys were blocked. It is idempotent.
func AcceptLoss(
	ctx context.Context, store arbiter.Store, cluster string, epoch uint32, cutoff time.Time,
) (bool, error) {
	version, pending, err := loadAcceptance(ctx, store, cluster, epoch)
	if err != nil || epoch == 0 {
		return false, err
	}
	r, err := forOperator(store, cluster).read(ctx, cutoffKey(cluster))
	if err != nil {
		return false, err
	}
	// The register is rewritten in any case, because only the members know whether it was restored.
	ms, _ := strconv.ParseInt(string(r.Data), 10, 64)
	if pending || ms == 0 {
		ms = cutoff.UnixMilli()
	}
	if err := r.overwrite(ctx, fmt.Append(nil, ms)); err != nil || !pending {
		return err == nil && len(r.Data) == 0, err
	}
	return true, store.CompareAndSwap(ctx, acceptanceKey(cluster), version,
		arbiter.Write{Nonce: arbiter.NewNonce(), Data: fmt.Append(nil, epoch)})
}

// LossPending reports whether keys are blocked until the loss in the given epoch is accepted.
func LossPending(ctx context.Context, store arbiter.Store, cluster string, epoch uint32) (bool, error) {
	_, pending, err := loadAcceptance(ctx, store, cluster, epoch)
	return pending, err
}

// acceptanceKey names the register that holds the epoch of the last accepted loss.
func acceptanceKey(cluster string) string { return cluster + "/runs/accepted" }

// cutoffKey names the register that holds the time of that loss, in Unix milliseconds.
func cutoffKey(cluster string) string { return cluster + "/runs/lost-until" }

// loadAcceptance returns the version of the former register, and whether a loss in epoch awaits acceptance.
func loadAcceptance(
	ctx context.Context, store arbiter.Store, cluster string, epoch uint32,
) (_ arbiter.Version, pending bool, _ error) {
	if epoch == 0 {
		return 0, false, nil
	}
	reg, err := store.Load(ctx, acceptanceKey(cluster))
	if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		return d.Version, true, nil
	}
	return reg.Version, string(reg.Data) != fmt.Sprint(epoch), err
}
