package replicated

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
)

const (
	// concurrency is the number of keys that a change works on at a time.
	concurrency = 16
	// idleFor is how long a plain arbiter must be unchanged before it is converted. A leader writes four
	// times per authority lease.
	idleFor = 6 * time.Second
)

// keys lists the store's registers.
func (s *store) keys(ctx context.Context) ([]string, error) {
	keys, err := s.Store.Keys(ctx)
	if err != nil {
		return nil, fmt.Errorf("cannot list the keys of %s: %w", s.Name, err)
	}
	return slices.DeleteFunc(keys, func(key string) bool { return key == markerKey || key == check.ScratchKey }), nil
}

// forEach calls f for every key concurrently, with retries. progress may be nil.
func forEach(
	ctx context.Context, keys []string, progress func(done, total int), f func(context.Context, string) error,
) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(concurrency)
	var mu sync.Mutex // guards done and serializes progress
	var done int
	for _, key := range keys {
		g.Go(func() error {
			if err := retrying(ctx, func(ctx context.Context) error { return f(ctx, key) }); err != nil {
				return fmt.Errorf("register %s: %w", key, arbiter.Cause(err))
			}
			mu.Lock()
			defer mu.Unlock()
			if done++; progress != nil {
				progress(done, len(keys))
			}
			return nil
		})
	}
	return g.Wait()
}

// scan calls f for every register, concurrently. It passes a damaged one as its version without data.
func (s *store) scan(
	ctx context.Context, progress func(int, int),
	f func(_ context.Context, key string, _ arbiter.Register, damaged bool) error,
) error {
	keys, err := s.keys(ctx)
	if err != nil {
		return err
	}
	return forEach(ctx, keys, progress, func(ctx context.Context, key string) error {
		reg, err := s.Load(ctx, key)
		if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
			return f(ctx, key, arbiter.Register{Version: d.Version}, true)
		} else if errors.Is(err, arbiter.ErrNotRegister) {
			return reject("%s holds another program's data: give the arbiter a table or container of its own", s.Name)
		} else if err != nil {
			return err
		}
		return f(ctx, key, reg, false)
	})
}

// hasRegisters reports whether a store that is in no set holds a plain arbiter, which may be partly converted.
// Nodes create records without a value in a wiped store, and records of an earlier ID are void.
func (s *store) hasRegisters(ctx context.Context) (bool, error) {
	var used atomic.Bool
	err := s.scan(ctx, nil, func(_ context.Context, key string, reg arbiter.Register, _ bool) error {
		r, err := decodeRecord(reg)
		if key == arbiter.InitKey && (isRecord(reg) || string(reg.Data) == arbiter.InitData) {
			return nil // a new table has it too, and so does a store after an interrupted Init
		} else if r.hasValue() && s.marker.Self == "" {
			return reject("%s holds records of an arbiter but no marker: use an empty store", s.Name)
		} else if err != nil || r.hasValue() && r.Store == s.marker.Self {
			used.Store(true)
		}
		return nil
	})
	return used.Load(), err
}

func (s *store) requireEmpty(ctx context.Context) error {
	used, err := s.hasRegisters(ctx)
	if used && err == nil {
		return reject("cannot add %s: it has registers, and a new store must be empty", s.Name)
	}
	return err
}

// requireIdle returns an error if a plain arbiter is damaged or in use.
func (s *store) requireIdle(ctx context.Context) error {
	var versions sync.Map
	for _, again := range []bool{false, true} {
		if again {
			sleep(ctx, idleFor)
		}
		err := s.scan(ctx, nil, func(_ context.Context, key string, reg arbiter.Register, damaged bool) error {
			if damaged {
				return reject("it is damaged in %s: run coordd arbiter recover first", s.Name)
			} else if old, _ := versions.Swap(key, reg.Version); again && old != reg.Version {
				return reject("a member is still writing to %s: stop all members first", s.Name)
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return arbiter.ContextErr(ctx)
}

// convert turns the registers of a plain arbiter into records.
func (s *store) convert(ctx context.Context, progress func(int, int)) error {
	return s.scan(ctx, progress, func(ctx context.Context, key string, reg arbiter.Register, damaged bool) error {
		if damaged {
			return reject("it is damaged in %s", s.Name)
		} else if isRecord(reg) {
			return nil
		}
		return s.seed(ctx, key, reg, arbiter.Write{Nonce: reg.Nonce, Data: reg.Data, Version: reg.Version})
	})
}

// initialize lets clusters bootstrap in the set that a store is about to join. It precedes the set's marker,
// so that no later Init takes a deleted InitKey for an unfinished step.
func (s *store) initialize(ctx context.Context) error {
	return retrying(ctx, func(ctx context.Context) error {
		reg, err := s.Load(ctx, arbiter.InitKey)
		if r, _ := decodeRecord(reg); err != nil || r.Store == s.marker.Self {
			return err
		}
		// The stores share the ballot, so concurrent calls must write the same value.
		return s.seed(ctx, arbiter.InitKey, reg, arbiter.Write{Nonce: arbiter.Nonce{1}, Data: []byte(arbiter.InitData)})
	})
}

// seed replaces old with a record of the value w, with a ballot below all others.
func (s *store) seed(ctx context.Context, key string, old arbiter.Register, w arbiter.Write) error {
	first := ballot{Generation: 1}
	r := record{Store: s.marker.Self, Promised: first, Accepted: proposal{Ballot: first}.apply(w), nonce: old.Nonce}
	return s.CompareAndSwap(ctx, key, old.Version, r.write())
}

// reset gives a store that is in no set a new ID, which voids its records (P10). It overwrites the items that
// are too damaged to show an ID.
func (s *store) reset(ctx context.Context) error {
	former := s.marker.Generation > 0
	if err := s.mark(ctx, marker{Self: rand.Text()}); err != nil || !former {
		return err
	}
	return s.scan(ctx, nil, func(ctx context.Context, key string, reg arbiter.Register, _ bool) error {
		if _, err := decodeRecord(reg); err == nil {
			return nil
		}
		return s.CompareAndSwap(ctx, key, reg.Version, record{nonce: reg.Nonce}.write())
	})
}
