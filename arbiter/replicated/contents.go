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

// concurrency is the number of keys that a change works on at a time.
const concurrency = 16

// keys lists the store's registers.
func (s *store) keys(ctx context.Context) (keys []string, _ error) {
	stored, err := s.Store.Keys(ctx)
	if err != nil {
		return nil, fmt.Errorf("cannot list the keys of %s: %w", s.Name, err)
	}
	for _, key := range stored {
		key, own := strings.CutPrefix(key, s.storedKey(""))
		if own && !strings.HasPrefix(key, prefixStart) && key != markerKey && key != check.ScratchKey {
			keys = append(keys, key)
		}
	}
	return keys, nil
}

// Erase deletes the keys under r.Prefix, and no others. No node may be using them. It fails without a prefix, and
// without the permission to delete, even if there are no keys.
func (r Replica) Erase(ctx context.Context) error {
	store, ok := r.Store.(arbiter.Eraser)
	if !ok || r.Prefix == "" || strings.Contains(r.Prefix, "/") {
		return reject("cannot erase %s: want a store that can delete, and a prefix without a slash", r.Name)
	}

	err := store.Erase(ctx, r.storedKey(markerKey))
	for err == nil { // list again, because a canceled write may arrive late
		var keys []string
		keys, err = r.Store.Keys(ctx)
		keys = slices.DeleteFunc(keys, func(key string) bool { return !strings.HasPrefix(key, r.storedKey("")) })
		if err != nil || len(keys) == 0 {
			break
		}
		err = forEach(ctx, keys, nil, store.Erase)
	}
	return err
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
			done++
			if progress != nil {
				progress(done, len(keys))
			}
			return nil
		})
	}
	return g.Wait()
}

// scan calls f for every register, concurrently. It passes a damaged one as its version without data.
func (s *store) scan(ctx context.Context, f func(_ context.Context, key string, _ arbiter.Register) error) error {
	keys, err := s.keys(ctx)
	if err != nil {
		return err
	}
	return forEach(ctx, keys, nil, func(ctx context.Context, key string) error {
		reg, err := s.Load(ctx, key)
		if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
			return f(ctx, key, arbiter.Register{Version: d.Version})
		} else if errors.Is(err, arbiter.ErrNotRegister) {
			return reject("%s holds another program's data: give the arbiter a table or container of its own", s.Name)
		} else if err != nil {
			return err
		}
		return f(ctx, key, reg)
	})
}

// requireEmpty returns an error if a store that is in no set holds data. Nodes create records without a value in a
// wiped store, and the records under a marker without a set have never counted or are void.
func (s *store) requireEmpty(ctx context.Context) error {
	return s.scan(ctx, func(_ context.Context, _ string, reg arbiter.Register) error {
		if r, err := decodeRecord(reg); s.marker.Self == "" && (err != nil || r.hasValue()) {
			return reject("%s has registers but no marker: use an empty store, or %s", s.Name, startOver)
		}
		return nil
	})
}

// seed gives a store that is in no set the first value of a register, with a ballot below all others.
func (s *store) seed(ctx context.Context, key string, w arbiter.Write) error {
	old, err := s.Load(ctx, key)
	if err != nil {
		return err
	}
	if old.Version > 0 { // it must not be that of a concurrent Init that has since taken the store
		if m, err := s.readMarker(ctx); err != nil {
			return err
		} else if m.Self != s.marker.Self {
			return reject("another command is changing %s: wait for it, and run this one again", s.Name)
		}
	}

	first := ballot{Generation: 1}
	r := record{Store: s.marker.Self, Promised: first, Accepted: proposal{Ballot: first}.apply(w), nonce: old.Nonce}
	return s.CompareAndSwap(ctx, key, old.Version, r.write())
}

// reset gives a store that is in no set a new ID, which voids its records (P10).
func (s *store) reset(ctx context.Context) error {
	if err := s.writeMarker(ctx, marker{Self: rand.Text()}); err != nil {
		return err
	}
	return s.clearDamaged(ctx)
}

// clearDamaged overwrites the items that are too damaged to show an ID, so that they count as missing.
func (s *store) clearDamaged(ctx context.Context) error {
	return s.scan(ctx, func(ctx context.Context, key string, reg arbiter.Register) error {
		if _, err := decodeRecord(reg); err == nil {
			return nil
		}
		return s.CompareAndSwap(ctx, key, reg.Version, record{nonce: reg.Nonce}.write())
	})
}
