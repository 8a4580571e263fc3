package replicated

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
)

// This file works on the whole contents of one store, without asking the others: it lists, checks,
// resets and erases them. Changes to an arbiter's set of stores need that, mostly to prepare a store
// that is about to join.
//
// A store holds one record for each register, and a marker with its own ID and its set. Each record
// names the ID that it was written for, and counts only while the marker has that ID (rule P10 in
// docs/design/protocol.md). So a new ID empties a store in one write, and needs no permission to
// delete.

// concurrency is the number of keys that a change works on at a time.
const concurrency = 16

// keys lists the store's registers.
func (s *inspectedStore) keys(ctx context.Context) ([]string, error) {
	storedKeys, err := s.Store.Keys(ctx)
	if err != nil {
		return nil, fmt.Errorf("cannot list the keys of %s: %w", s.Name, err)
	}

	var keys []string
	for _, stored := range storedKeys {
		// The store may also hold other arbiters, under their prefixes.
		key, hasOwnPrefix := strings.CutPrefix(stored, s.keyPrefix())
		if !hasOwnPrefix || strings.HasPrefix(key, prefixStart) {
			continue
		}

		if key != markerKey && key != check.ScratchKey {
			keys = append(keys, key)
		}
	}

	return keys, nil
}

// Erase deletes the keys under r.Prefix, and no others. No node may be using them. It fails without a
// prefix, and without the permission to delete, even if there are no keys.
func (r Replica) Erase(ctx context.Context) error {
	eraser, ok := r.Store.(arbiter.Eraser)
	if !ok || r.Prefix == "" || strings.Contains(r.Prefix, "/") {
		return reject("cannot erase %s: want a store that can delete, and a prefix without a slash", r.Name)
	}

	// The marker goes first, so that a store with only some of its records has no vote. This also
	// tests the permission.
	if err := eraser.Erase(ctx, r.storedKey(markerKey)); err != nil {
		return err
	}

	// List the keys until none is left, because a canceled write may arrive late.
	for {
		keys, err := r.Store.Keys(ctx)
		if err != nil {
			return err
		}

		keys = slices.DeleteFunc(keys, func(key string) bool { return !strings.HasPrefix(key, r.keyPrefix()) })
		if len(keys) == 0 {
			return nil
		}

		if err := forEach(ctx, keys, nil, eraser.Erase); err != nil {
			return err
		}
	}
}

// forEach calls f for every key concurrently, with retries. It returns the first error. progress may
// be nil.
func forEach(
	ctx context.Context, keys []string, progress func(done, total int), f func(context.Context, string) error,
) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(concurrency)

	var mu sync.Mutex // guards done and serializes progress
	var done int

	for _, key := range keys {
		group.Go(func() error {
			err := retrying(ctx, func(ctx context.Context) error { return f(ctx, key) })
			if err != nil {
				return fmt.Errorf("register %s: %w", key, arbiter.Cause(err))
			}

			mu.Lock()
			defer mu.Unlock()

			done++
			if progress != nil {
				progress(done, len(keys))
			}

			return nil
		})
	}

	return group.Wait()
}

// scan calls visit for every register, concurrently. It passes a damaged one as its version without
// data, which decodeRecord rejects. It fails if it finds another program's data.
func (s *inspectedStore) scan(
	ctx context.Context, visit func(ctx context.Context, key string, reg arbiter.Register) error,
) error {
	keys, err := s.keys(ctx)
	if err != nil {
		return err
	}

	return forEach(ctx, keys, nil, func(ctx context.Context, key string) error {
		reg, err := s.Load(ctx, key)
		if damage, ok := errors.AsType[*arbiter.DamagedError](err); ok {
			return visit(ctx, key, arbiter.Register{Version: damage.Version})
		}
		if errors.Is(err, arbiter.ErrNotRegister) {
			return reject("%s holds another program's data: give the arbiter a table or container of its own", s.Name)
		}
		if err != nil {
			return err
		}

		return visit(ctx, key, reg)
	})
}

// requireEmpty returns an error if a store that is in no set holds data that someone may need. It
// writes nothing, so it can run before the operator has confirmed a change.
func (s *inspectedStore) requireEmpty(ctx context.Context) error {
	return s.scan(ctx, func(_ context.Context, _ string, reg arbiter.Register) error {
		// A store in no set has an ID only if an interrupted change has reset it. Its records are
		// void or have never counted.
		if s.marker.Self != "" {
			return nil
		}

		// Records without a value are harmless. Running nodes create them in a wiped store.
		if r, err := decodeRecord(reg); err != nil || r.hasValue() {
			return reject("%s has registers but no marker: use an empty store, or %s", s.Name, startOver)
		}

		return nil
	})
}

// reset gives a store that is in no set a new ID, which voids its records (P10).
//
// It scans the store even if requireEmpty has just done so. That check lets damaged records pass if
// the store has an ID, and the wait for a confirmation since then may have been long.
func (s *inspectedStore) reset(ctx context.Context) error {
	if err := s.writeMarker(ctx, marker{Self: rand.Text()}); err != nil {
		return err
	}

	return s.clearDamaged(ctx)
}

// clearDamaged overwrites the items that are too damaged to show an ID, so that they count as missing.
func (s *inspectedStore) clearDamaged(ctx context.Context) error {
	return s.scan(ctx, func(ctx context.Context, key string, reg arbiter.Register) error {
		if _, err := decodeRecord(reg); err == nil {
			return nil
		}

		void := record{nonce: reg.Nonce} // it names no ID, so it never counts

		return s.CompareAndSwap(ctx, key, reg.Version, void.write())
	})
}

// seed gives a store that is in no set the first value of a register. Its ballot, which orders the
// writes of a register, is below all that nodes will use.
func (s *inspectedStore) seed(ctx context.Context, key string, w arbiter.Write) error {
	old, err := s.Load(ctx, key)
	if err != nil {
		return err
	}

	// Do not overwrite the record of a concurrent Init that has since taken the store.
	if old.Version > 0 {
		m, err := s.readMarker(ctx)
		if err != nil {
			return err
		}
		if m.Self != s.marker.Self {
			return reject("another command is changing %s: wait for it, and run this one again", s.Name)
		}
	}

	first := ballot{Generation: 1}
	value := proposal{Ballot: first}.apply(w)
	seeded := record{Store: s.marker.Self, Promised: first, Accepted: value, nonce: old.Nonce}

	return s.CompareAndSwap(ctx, key, old.Version, seeded.write())
}
