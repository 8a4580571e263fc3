package faulty

import (
	"context"
	"sync"

	"github.com/coordd/coordd/arbiter"
)

// Store is an arbiter.Store with injected faults. It starts no goroutines and blocks only in the
// wrapped store or in a Fault's hooks. It is safe for concurrent use.
type Store struct {
	inner arbiter.Store

	mu   sync.Mutex // guards the fields below
	plan Plan
	late []*LateWrite // oldest first
}

var _ arbiter.Store = (*Store)(nil)

// New wraps a store. It injects no faults until SetPlan is called.
func New(inner arbiter.Store) *Store { return &Store{inner: inner} }

// SetPlan sets the plan for subsequent calls. A nil plan injects no faults.
func (s *Store) SetPlan(p Plan) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.plan = p
}

// fault calls the plan without holding mu.
func (s *Store) fault(c Call) Fault {
	s.mu.Lock()
	plan := s.plan
	s.mu.Unlock()
	if plan == nil {
		return Fault{}
	}
	return plan(c)
}

// Load implements arbiter.Store.
func (s *Store) Load(ctx context.Context, key string) (arbiter.Register, error) {
	if err := arbiter.ContextErr(ctx); err != nil {
		return arbiter.Register{}, arbiter.Unreachable(key, err)
	}
	f := s.fault(Call{Key: key})
	r, err := s.load(ctx, key, f.Kind, runHook(ctx, f.Before))
	if ctxErr := runHook(ctx, f.After); ctxErr != nil && err == nil {
		return arbiter.Register{}, arbiter.Unreachable(key, ctxErr)
	}
	return r, err
}

// load applies fault k to a Load. ctxErr is set if ctx ended during the Before hook.
func (s *Store) load(ctx context.Context, key string, k Kind, ctxErr error) (arbiter.Register, error) {
	switch {
	case k.rejection() != nil:
		return arbiter.Register{}, arbiter.Unreachable(key, k.rejection())
	case ctxErr != nil:
		return arbiter.Register{}, arbiter.Unreachable(key, ctxErr)
	case k != None:
		return arbiter.Register{}, arbiter.Unreachable(key, errLost)
	}
	return s.inner.Load(ctx, key)
}

// CompareAndSwap implements arbiter.Store.
func (s *Store) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if err := arbiter.Validate(key, w.Data); err != nil {
		return err
	}
	if err := arbiter.ContextErr(ctx); err != nil {
		return arbiter.Unreachable(key, err)
	}

	c := Call{Key: key, Swap: true, From: from, Write: w}
	f := s.fault(c)
	err := s.swap(ctx, c, f.Kind, runHook(ctx, f.Before))
	if ctxErr := runHook(ctx, f.After); ctxErr != nil && f.Kind.rejection() == nil {
		return unknown(key, ctxErr)
	}
	return err
}

// swap applies fault k to a CompareAndSwap. ctxErr is set if ctx ended during the Before hook.
func (s *Store) swap(ctx context.Context, c Call, k Kind, ctxErr error) error {
	switch {
	case k.rejection() != nil:
		return arbiter.Unreachable(c.Key, k.rejection())
	case k == Late:
		s.holdBack(c)
		return unknown(c.Key, errLost)
	case ctxErr != nil:
		return unknown(c.Key, ctxErr)
	case k == LostRequest:
		return unknown(c.Key, errLost)
	}

	err := s.inner.CompareAndSwap(ctx, c.Key, c.From, c.Write)
	if k == LostResponse {
		return unknown(c.Key, errLost)
	}
	return err
}

func unknown(key string, err error) error { return &arbiter.UnknownError{Key: key, Err: err} }
