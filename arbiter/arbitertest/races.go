package arbitertest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/coordd/coordd/arbiter"
)

const (
	writers = 6
	readers = 3
	rounds  = 25
)

// concurrently runs f in n goroutines and joins the errors.
func concurrently(n int, f func(i int) error) error {
	errs := make([]error, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { errs[i] = f(i) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

// In each round, all writers race from the same version.
func checkRace(f *fixture) {
	for from := range arbiter.Version(rounds) {
		writes := make([]arbiter.Write, writers)
		results := make([]error, writers)
		for i := range writes {
			writes[i] = newWrite(fmt.Sprintf("writer %d", i))
		}
		err := concurrently(writers, func(i int) error {
			results[i] = f.swap(from, writes[i])
			return results[i]
		})
		winner := slices.Index(results, nil)
		if winner < 0 {
			f.failf("round %d: no writer won: %w", from, err)
			return
		}
		for i, err := range results {
			if i != winner {
				name := fmt.Sprintf("round %d: writer %d, after writer %d won", from, i, winner)
				f.wantRegister(name, f.wantConflict(name, err).Found, from+1, writes[winner])
			}
		}
		f.wantStored(from+1, writes[winner])
	}
}

// Once any goroutine has seen a version, no call that starts later may return a lower one.
func checkLinearizable(f *fixture) {
	o := &observer{store: f.store, key: f.key}
	var remaining atomic.Int32
	remaining.Store(writers * rounds)
	f.err = concurrently(writers+readers, func(i int) error {
		for remaining.Load() > 0 {
			r, err := o.load(f.ctx)
			if err == nil && i < writers && remaining.Add(-1) >= 0 {
				err = o.write(f.ctx, r.Version)
			}
			if err != nil {
				remaining.Store(0)
				return err
			}
		}
		return nil
	})
}

// observer tracks what all goroutines have seen of one register.
type observer struct {
	store   arbiter.Store
	key     string
	highest atomic.Uint64 // highest version in any response
	nonces  sync.Map      // nonces of acknowledged writes, by version
}

func (o *observer) observe(v arbiter.Version) {
	for old := o.highest.Load(); old < uint64(v) && !o.highest.CompareAndSwap(old, uint64(v)); old = o.highest.Load() {
	}
}

func (o *observer) load(ctx context.Context) (arbiter.Register, error) {
	floor := arbiter.Version(o.highest.Load())
	r, err := o.store.Load(ctx, o.key)
	if err != nil {
		return r, err
	}
	if r.Version < floor {
		return r, fmt.Errorf("load started after version %d was seen, but returned version %d", floor, r.Version)
	}
	if nonce, ok := o.nonces.Load(r.Version); ok && nonce != r.Nonce {
		return r, fmt.Errorf("version %d: loaded nonce %v, but the acknowledged write had nonce %v",
			r.Version, r.Nonce, nonce)
	}

	o.observe(r.Version)
	return r, nil
}

func (o *observer) write(ctx context.Context, from arbiter.Version) error {
	w := newWrite(fmt.Sprintf("version %d", from+1))
	err := o.store.CompareAndSwap(ctx, o.key, from, w)
	if err == nil {
		if other, twice := o.nonces.LoadOrStore(from+1, w.Nonce); twice {
			return fmt.Errorf("version %d: writes with nonces %v and %v both succeeded", from+1, w.Nonce, other)
		}
		o.observe(from + 1)
		return nil
	}
	if u, ok := errors.AsType[*arbiter.UnknownError](err); ok && u.Found.Version > from+1 {
		o.observe(u.Found.Version) // overtaken by too many writes to tell who won
		return nil
	}

	c, err := asConflict(err)
	if err != nil {
		return err
	}
	if c.Found.Version <= from {
		return fmt.Errorf("conflict from version %d: found version %d", from, c.Found.Version)
	}

	o.observe(c.Found.Version)
	return nil
}
