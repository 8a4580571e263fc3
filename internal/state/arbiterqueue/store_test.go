package arbiterqueue

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/testing/bubble"
)

// pool is a store with 16 connections.
type pool struct {
	arbiter.Store
	roundTrip time.Duration
	conns     chan struct{}
	canceled  atomic.Int64
}

func (p *pool) Load(ctx context.Context, key string) (arbiter.Register, error) {
	p.conns <- struct{}{}
	defer func() { <-p.conns }()
	select {
	case <-time.After(p.roundTrip):
		return p.Store.Load(ctx, key)
	case <-ctx.Done():
		p.canceled.Add(1)
		return arbiter.Register{}, arbiter.Unreachable(key, ctx.Err())
	}
}

type ruleKey struct{}

func newPool(t *testing.T, roundTrip time.Duration) (_ *pool, limited arbiter.Store) {
	p := &pool{Store: arbiter.NewMemory(), roundTrip: roundTrip, conns: make(chan struct{}, 16)}
	return p, New(t.Context(), func(ctx context.Context) string {
		rule, _ := ctx.Value(ruleKey{}).(string)
		return rule
	}).Limit(p)
}

// request makes about as many calls as the start of a run, within the same time.
func request(ctx context.Context, s arbiter.Store) (err error) {
	ctx, cancel := context.WithTimeout(WithRequest(ctx), 4*time.Second)
	defer cancel()
	for i := 0; i < 12 && err == nil; i++ {
		_, err = s.Load(ctx, "k")
	}
	return err
}

func TestFloodDelaysOnlyItsRule(t *testing.T) {
	for name, timeout := range map[string]time.Duration{"patient": time.Minute, "impatient": 30 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				p, s := newPool(t, 100*time.Millisecond)
				flood, stop := context.WithCancel(context.WithValue(t.Context(), ruleKey{}, "tenant"))
				var callers sync.WaitGroup
				for range 256 {
					callers.Go(func() {
						for flood.Err() == nil {
							ctx, cancel := context.WithTimeout(flood, timeout)
							s.Load(ctx, "k")
							cancel()
						}
					})
				}
				start := time.Now()
				for range 100 { // as for leases
					p.Load(t.Context(), "shard")
				}
				if mean := time.Since(start) / 100; mean > 3*p.roundTrip/2 {
					t.Errorf("a call without the limiter took %v", mean)
				}
				if err := request(t.Context(), s); err != nil {
					t.Errorf("another rule: %v", err)
				}
				if n := p.canceled.Load(); n > 0 {
					t.Errorf("the store saw %d timeouts of callers", n)
				}
				stop()
				callers.Wait()
				time.Sleep(minCallTime)
			})
		})
	}
}

func TestCrowdOfRequestsMakesProgress(t *testing.T) {
	for roundTrip, want := range map[time.Duration]time.Duration{
		5 * time.Millisecond: 2 * time.Second, 50 * time.Millisecond: 25 * time.Second, 200 * time.Millisecond: 2 * time.Minute,
	} {
		bubble.Test(t, func(t *testing.T) {
			_, s := newPool(t, roundTrip)
			ctx, cancel := context.WithTimeout(t.Context(), want)
			defer cancel()
			var crowd sync.WaitGroup
			var failed atomic.Int64
			for range 300 {
				crowd.Go(func() {
					for request(ctx, s) != nil {
						if time.Sleep(rand.N(time.Second)); ctx.Err() != nil {
							failed.Add(1)
							return
						}
					}
				})
			}
			if crowd.Wait(); failed.Load() > 0 {
				t.Errorf("with a round trip of %v, %d requests took over %v", roundTrip, failed.Load(), want)
			}
			time.Sleep(minCallTime)
		})
	}
}

func TestDistanceIsNotOverload(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		p, s := newPool(t, 200*time.Millisecond)
		p.conns = make(chan struct{}, maxCalls)
		var callers sync.WaitGroup
		start := time.Now()
		for range maxCalls {
			callers.Go(func() {
				for range 50 {
					s.Load(t.Context(), "k")
				}
			})
		}
		if callers.Wait(); time.Since(start) > 13*time.Second {
			t.Errorf("reads that need 10s took %v", time.Since(start))
		}
	})
}

func TestCallsToADistantArbiterAreNotCutOff(t *testing.T) {
	const roundTrip = 600 * time.Millisecond
	bubble.Test(t, func(t *testing.T) {
		l := New(t.Context(), func(context.Context) string { return "" })
		p, _ := newPool(t, roundTrip)
		for range 3 {
			_, _ = l.Observe(p).Load(t.Context(), "k")
		}
		p.roundTrip *= 6 // as for a replicated write after an abandoned one
		if _, err := l.Limit(p).Load(WithRequest(t.Context()), "k"); err != nil {
			t.Error(err)
		}
		short, cancel := context.WithTimeout(t.Context(), roundTrip)
		defer cancel()
		_, _ = l.Limit(p).Load(short, "k")
		if time.Sleep(maxSlowCall); p.canceled.Load() > 0 {
			t.Error("a call was canceled")
		}
	})
}

func TestOrderWithinARule(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		_, s := newPool(t, 100*time.Millisecond)
		var callers sync.WaitGroup
		defer callers.Wait()
		for range 1000 {
			callers.Go(func() { s.Load(t.Context(), "k") })
		}
		time.Sleep(time.Second)
		if err := request(t.Context(), s); err != nil {
			t.Errorf("a request among reads: %v", err)
		}
		ctx, cancel := context.WithTimeout(WithShared(t.Context()), 500*time.Millisecond)
		defer cancel()
		if _, err := s.Load(ctx, "k"); err != nil {
			t.Errorf("shared work: %v", err)
		}
	})
}

type silentWrites struct{ arbiter.Store }

func (silentWrites) CompareAndSwap(ctx context.Context, key string, _ arbiter.Version, _ arbiter.Write) error {
	<-ctx.Done()
	return &arbiter.UnknownError{Key: key, Err: ctx.Err()}
}

func TestSilentStoreKeepsNoSlots(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := New(t.Context(), func(context.Context) string { return "" }).Limit(silentWrites{arbiter.NewMemory()})
		for i := range maxCalls + 1 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			err := s.CompareAndSwap(ctx, "k", 0, arbiter.Write{})
			if cancel(); errors.Is(err, arbiter.ErrUnknown) != (i < maxCalls) || err == nil {
				t.Fatalf("write %d: got %v, want an unknown outcome only if it was sent", i, err)
			}
		}
		time.Sleep(minCallTime + failurePeriod)
		if err := request(t.Context(), s); err != nil {
			t.Error(err)
		}
	})
}

type readOnly struct {
	arbiter.Store
	writes atomic.Int64
}

func (s *readOnly) CompareAndSwap(_ context.Context, key string, _ arbiter.Version, _ arbiter.Write) error {
	s.writes.Add(1)
	return arbiter.Unreachable(key, errors.New("read-only"))
}

func TestRejectedWritesLimitOnlyWrites(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		p, _ := newPool(t, 10*time.Millisecond)
		store := &readOnly{Store: p}
		s := New(t.Context(), func(context.Context) string { return "" }).Limit(store)
		ctx, stop := context.WithTimeout(t.Context(), 10*time.Second)
		defer stop()
		var writers sync.WaitGroup
		for range 20 {
			writers.Go(func() {
				for ; ctx.Err() == nil; time.Sleep(time.Millisecond) {
					_ = s.CompareAndSwap(ctx, "k", 0, arbiter.Write{})
				}
			})
		}
		time.Sleep(time.Second)
		began := time.Now()
		for range 100 {
			if _, err := s.Load(ctx, "k"); err != nil {
				t.Fatal(err)
			}
		}
		if took := time.Since(began); took > 200*p.roundTrip {
			t.Errorf("100 reads took %v", took)
		}
		if writers.Wait(); store.writes.Load() > 70 {
			t.Errorf("got %d writes in 10s, want about 4 per second", store.writes.Load())
		}
		time.Sleep(failurePause)
	})
}
