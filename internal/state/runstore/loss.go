package runstore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const acceptAdvice = "stop any retries of completed keys, then run coordd arbiter accept-lost-runs"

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
			"%v in a recovery of the arbiter, so key %q may already be completed; "+acceptAdvice,
			runs.ErrRecordsLost, key)
	}
	return epoch != 0, nil
}

// checkLostTime fails for a scheduled time from before a loss was accepted, until an operator clears it (O10).
// A scheduler that catches up would otherwise repeat it. old is the key's record.
func (s *Store) checkLostTime(ctx context.Context, h runs.Holder, old runs.Run, m storedMark, recovered bool) error {
	at, until := runs.ScheduledTime(h.Key), m.AcceptedAt
	if at.IsZero() || m.Schedule == "" {
		return nil
	}
	if recovered {
		r, _, err := s.read(ctx, acceptedAtKey(s.cfg.Cluster))
		if err != nil {
			return err
		}
		ms, _ := strconv.ParseInt(string(r.Data), 10, 64)
		until = max(until, ms)
	}
	if at.UnixMilli() > until || old.StartedAt.UnixMilli() > until || m.Cleared == h.Key && m.ClearedAt > until {
		return nil
	}
	return errs.Errorf(runs.ErrRecordsLost, "%v, so the time %s may already be completed; "+
		"if it is not, run coordd runs clear %q %s", runs.ErrRecordsLost, h.Key, h.Name, h.Key)
}

// allowLostTime lets a key start that checkLostTime refuses, and reports whether it is such a key.
func (s *Store) allowLostTime(ctx context.Context, lease, key string) (bool, error) {
	if runs.ScheduledTime(key).IsZero() {
		return false, nil
	}
	m, err := s.loadMark(ctx, lease)
	if err == nil {
		h := runs.Holder{Ref: leases.Ref{Name: lease}, Key: key}
		m.Cleared = ""
		err = s.checkLostTime(ctx, h, runs.Run{}, m, true)
	}
	if !errors.Is(err, runs.ErrRecordsLost) {
		return false, err
	}
	return true, s.changeMark(ctx, lease, func(m *jobMark) { m.Cleared, m.ClearedAt = key, s.now().UnixMilli() })
}

// usedKey names the empty register that shows that a bucket has held a result. It is outside NAME/runs/, so
// that it outlasts a deletion by that prefix.
func usedKey(cluster string, b bucket) string { return cluster + "/created" + b.key[len(cluster):] }

// guardBucket precedes a write of next to b (O6). It refuses to create a lost bucket again, and marks a
// bucket as used before its first result.
func (s *Store) guardBucket(ctx context.Context, b bucket, key string, next runs.Run) error {
	switch {
	case b.Version == 0:
		if lost, err := s.lost(ctx, b); !lost && !b.rolledBack() {
			return err
		}
		return errs.Errorf(runs.ErrRecordsLost,
			"%v with register %s, so key %q may already be completed; "+acceptAdvice+" %q",
			runs.ErrRecordsLost, b.key, key, b.Lease)
	case !next.FinishedAt.IsZero() && !slices.ContainsFunc(b.Records, func(r record) bool { return r.Finished != 0 }):
		_, err := createMark(ctx, b.store, usedKey(s.cfg.Cluster, b))
		return err
	}
	return nil
}

// lost reports whether a bucket that was read as missing has been deleted.
func (s *Store) lost(ctx context.Context, b bucket) (bool, error) {
	if used, damaged, err := s.read(ctx, usedKey(s.cfg.Cluster, b)); used.Version == 0 && !damaged {
		return false, err
	}
	r, damaged, err := s.read(ctx, b.key) // another member may have created both since the first read
	return err == nil && r.Version == 0 && !damaged, err
}

// createMark creates an empty register, and reports whether it was missing. A damaged one exists.
func createMark(ctx context.Context, store arbiter.Store, key string) (created bool, _ error) {
	err := store.CompareAndSwap(ctx, key, 0, arbiter.Write{Nonce: arbiter.NewNonce()})
	if err != nil && !errors.Is(err, arbiter.ErrConflict) && !errors.Is(err, arbiter.ErrDamaged) {
		return false, unreachable(err)
	}
	return err == nil, nil
}

// AcceptJobLoss replaces the deleted and damaged buckets of a lease with empty ones and accepts a rollback,
// so that its keys run again. It reports whether there was any loss. It is idempotent.
func AcceptJobLoss(ctx context.Context, store arbiter.Store, cluster, lease string, now time.Time) (bool, error) {
	s := New(Config{Arbiter: func() (arbiter.Store, error) { return store, nil }, Cluster: cluster})
	var found atomic.Bool
	accept := func(ctx context.Context) error {
		found.Store(true)
		return s.changeMark(ctx, lease, func(m *jobMark) { m.LostBefore, m.AcceptedAt = 0, now.UnixMilli() })
	}
	err := forEach(ctx, buckets, func(ctx context.Context, i int) error {
		b, err := s.load(ctx, lease, i)
		if err == nil && b.Version == 0 {
			b.damaged, err = s.lost(ctx, b)
		}
		if !b.damaged {
			return err
		}
		if err := accept(ctx); err != nil {
			return err
		}
		b.floor = b.Version | (1<<32 - 1) // the members' floors are unknown here
		return b.write(ctx, encode(bucket{Format: format, Lease: lease}))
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

// AcceptLoss lets keys run again after the recovery in the given epoch, which may be 0 for none. It
// reports whether they were blocked. It is idempotent.
func AcceptLoss(ctx context.Context, store arbiter.Store, cluster string, epoch uint32, now time.Time) (bool, error) {
	version, pending, err := loadAcceptance(ctx, store, cluster, epoch)
	if err != nil || !pending {
		return false, err
	}
	s := New(Config{Arbiter: func() (arbiter.Store, error) { return store, nil }})
	at, _, err := s.read(ctx, acceptedAtKey(cluster))
	if err == nil {
		err = at.write(ctx, fmt.Append(nil, now.UnixMilli()))
	}
	if err != nil {
		return false, err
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

// acceptedAtKey names the register that holds the time of that acceptance, in Unix milliseconds.
func acceptedAtKey(cluster string) string { return cluster + "/runs/accepted-at" }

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
