package lessor

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

// compete starts workers at a node that hold x again and again. It returns the count of their grants.
func (f *fallbackCluster) compete(node, workers int, hold time.Duration) *atomic.Int64 {
	var grants atomic.Int64
	var running sync.WaitGroup
	ctx := f.t.Context()
	for range workers {
		s := openSession(f.t, f.nodes[node])
		running.Go(func() {
			for ctx.Err() == nil {
				g, err := f.nodes[node].acquire(ctx, s, requestWithTTL(time.Minute, leases.Forever))
				if err != nil {
					return
				}
				grants.Add(1)
				time.Sleep(hold)
				_ = s.Release(ctx, leases.Ref{Name: "x", Token: g.Token})
			}
		})
	}
	f.t.Cleanup(running.Wait)
	return &grants
}

// The nodes share only the arbiter, as in a partition.
func TestOvertakingIsBounded(t *testing.T) {
	for _, tt := range []struct {
		nodes, workers int // that compete with the waiter; workers is per node
		hold           time.Duration
	}{
		{1, 1, 300 * time.Millisecond},
		{1, 2, 10 * time.Millisecond},
		{1, 2, 300 * time.Millisecond},
		{1, 2, 20 * time.Second},
		{3, 2, 300 * time.Millisecond},
		{3, 5, 3 * time.Second},
	} {
		t.Run(fmt.Sprint(tt), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := newFallbackCluster(t, tt.nodes+1, true)
				f.latency.Store(int64(5 * time.Millisecond))
				var counts []*atomic.Int64
				for i := range tt.nodes {
					counts = append(counts, f.compete(i+1, tt.workers, tt.hold))
				}
				total := func() (n int64) {
					for _, c := range counts {
						n += c.Load()
					}
					return n
				}
				s := openSession(t, f.nodes[0])
				limit := int64(3*time.Second/tt.hold) + 1 + int64(tt.nodes*(tt.workers+2))
				for i := range 10 {
					time.Sleep(time.Duration(i+1) * 770 * time.Millisecond)
					before := total()
					a := within(t, 3*time.Minute, goAcquire(t.Context(), s, newRequest(leases.Forever)))
					if n := total() - before; a.err != nil || n > limit {
						t.Fatalf("got %v after %d other grants, want at most %d", a.err, n, limit)
					}
					if err := s.Release(t.Context(), leases.Ref{Name: "x", Token: a.grant.Token}); err != nil {
						t.Fatal(err)
					}
				}
			})
		})
	}
}

func TestShortLeasesPassQuicklyBetweenNodes(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const (
			nodes     = 4
			roundTrip = 10 * time.Millisecond
			hold      = 10 * time.Millisecond
			limit     = nodes * (hold + 10*roundTrip) // all other nodes may go first
		)
		f := newFallbackCluster(t, nodes, true)
		f.latency.Store(int64(roundTrip))

		var sessions []*session
		for _, le := range f.nodes {
			sessions = append(sessions, openSession(t, le))
		}

		random := rand.New(rand.NewPCG(1, 1))
		for round := range 20 {
			var workers sync.WaitGroup
			waits := make([]time.Duration, nodes)
			for i, s := range sessions {
				time.Sleep(time.Duration(random.Int64N(int64(3 * roundTrip))))
				workers.Go(func() {
					began := time.Now()
					g, err := s.Acquire(t.Context(), newRequest(leases.Forever))
					if err != nil {
						t.Error(err)
						return
					}
					waits[i] = time.Since(began)

					time.Sleep(hold)
					if err := s.Release(t.Context(), leases.Ref{Name: "x", Token: g.Token}); err != nil {
						t.Error(err)
					}
				})
			}
			workers.Wait()

			if slices.Max(waits) > limit {
				t.Fatalf("round %d: the nodes waited for %v, want at most %v", round, waits, limit)
			}
			time.Sleep(time.Second)
		}
	})
}

func TestUnusedTurnDelaysOthersOnce(t *testing.T) {
	for name, pause := range map[string]time.Duration{"the waiter leaves": 0, "its node dies": turnTimeout} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := newFallbackCluster(t, 2, true)
				s := openSession(t, f.nodes[0])
				held := mustAcquire(t, s, newRequest(0))
				ctx, leave := context.WithCancel(t.Context())
				defer leave()
				goAcquire(ctx, openSession(t, f.nodes[1]), newRequest(leases.Forever))
				time.Sleep(time.Second)
				if pause > 0 {
					f.replicators[1].Close()
				}
				leave()
				time.Sleep(time.Second)
				if err := s.Release(t.Context(), held); err != nil {
					t.Fatal(err)
				}
				const hold, period = 500 * time.Millisecond, 20 * time.Second
				grants := f.compete(0, 2, hold)
				time.Sleep(period)
				if lost := period - time.Duration(grants.Load())*hold; (lost - pause).Abs() > time.Second {
					t.Errorf("the name was free for %v, want about %v", lost, pause)
				}
			})
		})
	}
}
