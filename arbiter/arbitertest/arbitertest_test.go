package arbitertest

import (
	"bytes"
	"context"
	"errors"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/coordd/coordd/arbiter"
)

func TestCorrectStorePasses(t *testing.T) {
	Run(t, func(*testing.T) arbiter.Store { return arbiter.NewMemory() })
}

// buggyStore overrides the methods of a Memory. A nil function keeps the correct behavior.
type buggyStore struct {
	*arbiter.Memory
	load func(context.Context, string) (arbiter.Register, error)
	swap func(context.Context, string, arbiter.Version, arbiter.Write) error
}

func (w *buggyStore) Load(ctx context.Context, key string) (arbiter.Register, error) {
	if w.load == nil {
		return w.Memory.Load(ctx, key)
	}
	return w.load(ctx, key)
}

func (w *buggyStore) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, write arbiter.Write) error {
	if w.swap == nil {
		return w.Memory.CompareAndSwap(ctx, key, from, write)
	}
	return w.swap(ctx, key, from, write)
}

// alterLoads returns a store that passes each loaded register through f.
func alterLoads(m *arbiter.Memory, f func(r *arbiter.Register)) *buggyStore {
	return &buggyStore{Memory: m, load: func(ctx context.Context, key string) (arbiter.Register, error) {
		r, err := m.Load(ctx, key)
		f(&r)
		return r, err
	}}
}

// alterErrors returns a store that passes each CompareAndSwap error through f.
func alterErrors(m *arbiter.Memory, f func(error) error) *buggyStore {
	return &buggyStore{Memory: m, swap: func(
		ctx context.Context, key string, from arbiter.Version, w arbiter.Write,
	) error {
		if err := m.CompareAndSwap(ctx, key, from, w); err != nil {
			return f(err)
		}
		return nil
	}}
}

func TestEachCheckDetectsABug(t *testing.T) {
	for _, tt := range []struct {
		fault, check string
		store        func(*arbiter.Memory) *buggyStore
	}{
		{"an absent register has version 1", "missing register has version 0", func(m *arbiter.Memory) *buggyStore {
			return alterLoads(m, func(r *arbiter.Register) { r.Version = max(r.Version, 1) })
		}},
		{"a write adds two", "write increments the version", func(m *arbiter.Memory) *buggyStore {
			return alterLoads(m, func(r *arbiter.Register) { r.Version *= 2 })
		}},
		{"the nonce is lost", "write increments the version", func(m *arbiter.Memory) *buggyStore {
			return alterLoads(m, func(r *arbiter.Register) { r.Nonce = arbiter.Nonce{} })
		}},
		{"a conflict is empty", "conflict reports the current state", func(m *arbiter.Memory) *buggyStore {
			return alterErrors(m, func(err error) error {
				if c, ok := errors.AsType[*arbiter.ConflictError](err); ok {
					return &arbiter.ConflictError{Key: c.Key, From: c.From}
				}
				return err
			})
		}},
		{"a conflict is reported as unreachable", "conflict reports the current state", func(
			m *arbiter.Memory,
		) *buggyStore {
			return alterErrors(m, func(err error) error { return arbiter.Unreachable("k", err) })
		}},
		{"space is trimmed", "data round-trips", func(m *arbiter.Memory) *buggyStore {
			return alterLoads(m, func(r *arbiter.Register) { r.Data = bytes.TrimSpace(r.Data) })
		}},
		{"the caller's buffer is kept", "caller's buffer is not retained", aliased},
		{"read, then write", "one concurrent writer wins", nonAtomic},
		{"a retry is a conflict", "retry is recognized by its nonce", func(m *arbiter.Memory) *buggyStore {
			return &buggyStore{Memory: m, swap: func(
				ctx context.Context, key string, from arbiter.Version, w arbiter.Write,
			) error {
				if r, err := m.Load(ctx, key); err == nil && r.Version == from+1 {
					return &arbiter.ConflictError{Key: key, From: from, Found: r}
				}
				return m.CompareAndSwap(ctx, key, from, w)
			}}
		}},
		{"any later version is success", "retry of an overwritten write fails", func(m *arbiter.Memory) *buggyStore {
			return alterErrors(m, func(err error) error {
				if c, ok := errors.AsType[*arbiter.ConflictError](err); ok && c.Found.Version > c.From+1 {
					return nil
				}
				return err
			})
		}},
		{"oversized data is truncated", "invalid writes are rejected", func(m *arbiter.Memory) *buggyStore {
			return &buggyStore{Memory: m, swap: func(
				ctx context.Context, key string, from arbiter.Version, w arbiter.Write,
			) error {
				w.Data = w.Data[:min(len(w.Data), 10)]
				return m.CompareAndSwap(ctx, key, from, w)
			}}
		}},
		{"reads lag behind", "reads are linearizable", lagging},
		{"the context is ignored", "canceled calls have no effect", func(m *arbiter.Memory) *buggyStore {
			return &buggyStore{
				m,
				func(ctx context.Context, key string) (arbiter.Register, error) {
					return m.Load(context.WithoutCancel(ctx), key)
				},
				func(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
					return m.CompareAndSwap(context.WithoutCancel(ctx), key, from, w)
				},
			}
		}},
		{"keys are trimmed", "registers are independent", func(m *arbiter.Memory) *buggyStore {
			return &buggyStore{
				m,
				func(ctx context.Context, key string) (arbiter.Register, error) {
					return m.Load(ctx, strings.TrimSpace(key))
				},
				func(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
					return m.CompareAndSwap(ctx, strings.TrimSpace(key), from, w)
				},
			}
		}},
	} {
		t.Run(tt.fault, func(t *testing.T) {
			for _, c := range checks {
				if c.name != tt.check {
					continue
				}
				err := c.execute(t.Context(), tt.store(arbiter.NewMemory()))
				if err == nil {
					t.Fatalf("check %q missed the bug", tt.check)
				}
				t.Log(err)
				return
			}
			t.Fatalf("unknown check %q", tt.check)
		})
	}
}

// aliased retains the caller's buffer and returns it from Load.
func aliased(m *arbiter.Memory) *buggyStore {
	var kept []byte
	return &buggyStore{
		m,
		func(ctx context.Context, key string) (arbiter.Register, error) {
			r, err := m.Load(ctx, key)
			r.Data = kept
			return r, err
		},
		func(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
			kept = w.Data
			return m.CompareAndSwap(ctx, key, from, w)
		},
	}
}

// nonAtomic compares and writes in two steps, like a store without conditional writes.
func nonAtomic(m *arbiter.Memory) *buggyStore {
	return &buggyStore{Memory: m, swap: func(
		ctx context.Context, key string, from arbiter.Version, w arbiter.Write,
	) error {
		r, err := m.Load(ctx, key)
		if err != nil {
			return err
		}
		if r.Version != from {
			return &arbiter.ConflictError{Key: key, From: from, Found: r}
		}
		runtime.Gosched()
		_ = m.CompareAndSwap(ctx, key, from, w)
		return nil
	}}
}

// lagging returns the previous version on every third load, like an eventually consistent replica.
func lagging(m *arbiter.Memory) *buggyStore {
	var (
		mu     sync.Mutex
		before arbiter.Register
		loads  int
	)
	return &buggyStore{
		m,
		func(ctx context.Context, key string) (arbiter.Register, error) {
			mu.Lock()
			defer mu.Unlock()
			if loads++; loads%3 == 0 {
				return before, nil
			}
			return m.Load(ctx, key)
		},
		func(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
			mu.Lock()
			defer mu.Unlock()
			r, err := m.Load(ctx, key)
			if err != nil {
				return err
			}
			if err := m.CompareAndSwap(ctx, key, from, w); err != nil {
				return err
			}
			before = r
			return nil
		},
	}
}
