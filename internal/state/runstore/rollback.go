package runstore

import (
	"context"
	"errors"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/floors"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// register is the result of a read, and what is needed to replace it.
type register struct {
	arbiter.Register // without data if the arbiter reports damage
	damaged          bool

	key   string
	store arbiter.Store
	scope floors.Scope
	floor arbiter.Version // as known before the read
}

// read loads a register. Damage is not an error.
func (s *Store) read(ctx context.Context, key string) (r register, err error) {
	if r.store, err = s.cfg.Arbiter(); err != nil {
		return r, err
	}
	if err := s.cfg.AwaitFloors(ctx); err != nil {
		return r, err
	}
	r.key, r.scope = key, s.cfg.Floors()
	r.floor = r.scope.Get(key)
	r.Register, err = r.store.Load(ctx, key)
	if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		r.Register, r.damaged = arbiter.Register{Version: d.Version}, true
		return r, nil
	} else if err != nil {
		return r, unreachable(err)
	}
	r.scope.Raise(key, r.Version)
	return r, nil
}

func (r register) exists() bool { return r.Version > 0 || r.damaged }

// rolledBack reports whether the register has lost a write.
func (r register) rolledBack() bool { return r.Version < r.floor }

// write replaces the register with one conditional write. The new version is above the floor, so the
// caller must first have recorded a rollback that matters.
func (r register) write(ctx context.Context, data []byte) error { return r.advance(ctx, data) }

// advance is like write, and lets r stand for a read of the result.
func (r *register) advance(ctx context.Context, data []byte) error {
	w, next := arbiter.Write{Nonce: arbiter.NewNonce(), Replaces: r.Nonce, Data: data}, max(r.Version, r.floor)+1
	if r.rolledBack() {
		w.Version = next
	}
	err := r.store.CompareAndSwap(ctx, r.key, r.Version, w)
	if err == nil {
		r.scope.Raise(r.key, next)
		r.Version, r.Nonce, r.Data = next, w.Nonce, data
	}
	return err
}

// overwrite is write for an operator's command, which does not know the floor.
func (r register) overwrite(ctx context.Context, data []byte) error {
	r.floor = r.Version | (1<<32 - 1)
	return r.write(ctx, data)
}

// checkScope fails if the floors of a read may be from before a recovery, which makes them meaningless.
func (s *Store) checkScope(ctx context.Context, r register) error {
	switch epoch, err := s.cfg.LostIn(ctx); {
	case err != nil:
		return unreachable(err)
	case epoch != r.scope.Recovery:
		return errs.Errorf(leases.ErrUnavailable, "the arbiter has just been recovered; try again")
	}
	return nil
}

// recordRollback notes in a job's mark that a bucket has lost a write (O9). It then raises the bucket
// above its floor, so that an operator can accept the loss without knowing the floor.
func (s *Store) recordRollback(ctx context.Context, b bucket) error {
	if err := s.checkScope(ctx, b.register); err != nil {
		return err
	}
	err := s.changeMark(ctx, b.Lease, func(m *jobMark) { m.LostBefore = max(m.LostBefore, b.scope.Recovery+1) })
	if err != nil {
		return err
	}
	if err := b.write(ctx, encode(b)); err != nil && !errors.Is(err, arbiter.ErrConflict) {
		return unreachable(err)
	}
	return nil
}

// recheckRollback is like checkRollback, but reads the mark.
func (s *Store) recheckRollback(ctx context.Context, h runs.Holder) error {
	m, err := s.loadMark(ctx, h.Name)
	if err != nil {
		return err
	}
	return s.checkRollback(ctx, h, m)
}

// checkRollback fails if a job's mark shows a rollback that no operator has accepted (O9).
func (s *Store) checkRollback(ctx context.Context, h runs.Holder, m storedMark) error {
	if m.LostBefore <= m.scope.Recovery {
		return nil
	}
	// One acceptance should cover all buckets, so find the others now.
	err := forEach(ctx, buckets, func(ctx context.Context, i int) (err error) {
		if m.scope.Get(s.bucketKey(h.Name, i)) > 0 {
			_, err = s.load(ctx, h.Name, i)
		}
		return err
	})
	if err != nil && ctx.Err() == nil {
		return err
	}
	return errs.Errorf(runs.ErrRecordsLost,
		"%v when the arbiter was restored or its items were deleted, so %s; %s",
		runs.ErrRecordsLost, lossRisk(h.Key), s.acceptAdvice(h.Name))
}
