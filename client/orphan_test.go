package client

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
)

// Responses are lost and contexts end at random times.
func TestFailedAcquiresLeaveNoOrphans(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	const names = 200
	inBubble(t, func(t *testing.T, c *cluster) {
		rnd := rand.New(rand.NewPCG(seed, 1)) // guarded by c.mu
		ms := func(n int64) time.Duration { return time.Duration(rnd.Int64N(n)) * time.Millisecond }
		a := c.client()
		defer closeClient(t, a)
		c.setFault(func(k call) fault {
			f := fault{requestDelay: ms(40), responseDelay: ms(40)}
			if k.op == "acquire" || k.op == "withdraw" {
				switch rnd.IntN(8) {
				case 0:
					f.dropResponse = true
				case 1:
					f.dropRequest = true
				case 2:
					f.closed = rnd.IntN(20) == 0
				}
			}
			return f
		})
		var wg sync.WaitGroup
		var kept atomic.Int32
		for i := range names {
			c.mu.Lock()
			lifetime := ms(80)
			c.mu.Unlock()
			wg.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), lifetime)
				defer cancel()
				l, err := a.Acquire(ctx, fmt.Sprint(i), WithTTL(time.Minute))
				if err == nil {
					kept.Add(1)
					if c.holder(l.Name()) != l.Token() {
						t.Errorf("lease %s: held under %v, want %v", l.Name(), c.holder(l.Name()), l.Token())
					}
					l.Release(context.Background())
				}
			})
		}
		wg.Wait()
		c.setFault(nil)
		time.Sleep(5 * time.Second)
		if orphans := int32(c.grants) - kept.Load(); orphans < 20 {
			t.Errorf("only %d grants were abandoned, want at least 20 to exercise withdrawal", orphans)
		}
		for i := range names {
			if token := c.holder(fmt.Sprint(i)); token != 0 {
				t.Errorf("lease %d is orphaned with token %v", i, token)
			}
		}
		if c.expired != 0 {
			t.Errorf("%d leases had to expire, want none", c.expired)
		}
	})
}

// Clients acquire, transfer and abandon leases during network faults, leader changes, takeovers and
// breaks.
func TestMutualExclusionUnderRandomFaults(t *testing.T) {
	first, seeds := rand.Uint64N(1<<32), tier.Seeds(t, 20, 20)
	reclaimed := 0
	for seed := first; seed < first+seeds; seed++ {
		t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				chaos(t, c, seed)
				reclaimed += len(c.callsOf("reclaim"))
			})
		})
	}
	if reclaimed < int(seeds) {
		t.Errorf("only %d reclaims in %d runs, want at least one per run", reclaimed, seeds)
	}
}

func chaos(t *testing.T, c *cluster, seed uint64) {
	rnd := rand.New(rand.NewPCG(seed, 2)) // guarded by c.mu
	random := func(d time.Duration) time.Duration {
		c.mu.Lock()
		defer c.mu.Unlock()
		return time.Duration(rnd.Int64N(int64(d)))
	}
	c.setFault(func(k call) fault {
		f := fault{
			requestDelay:  time.Duration(rnd.Int64N(20)) * time.Millisecond,
			responseDelay: time.Duration(rnd.Int64N(20)) * time.Millisecond,
		}
		switch rnd.IntN(40) {
		case 0:
			f.dropRequest = true
		case 1:
			f.dropResponse = true
		case 2:
			f.requestDelay = time.Duration(rnd.Int64N(8000)) * time.Millisecond
		case 3:
			f.responseDelay = time.Duration(rnd.Int64N(8000)) * time.Millisecond
		case 4:
			f.closed = true
		case 5:
			f.err = leases.ErrUnavailable
		}
		return f
	})
	end := time.Now().Add(3 * time.Minute)
	names := []string{"x", "y"}
	checkers := map[string]*exclusionChecker{"x": {}, "y": {}}
	var clients, workers sync.WaitGroup
	var held, passed atomic.Int32
	for range 4 {
		a := c.client()
		workers.Go(func() {
			for time.Now().Before(end) {
				ctx, cancel := context.WithTimeout(t.Context(), random(12*time.Second))
				name := names[random(2)]
				ttl := 3*time.Second + random(10*time.Second).Truncate(time.Millisecond)
				l, err := a.Acquire(ctx, name, WithTTL(ttl))
				cancel()
				if err != nil {
					continue
				}
				held.Add(1)
				checkers[name].begin(t, l)
				select {
				case <-l.Done():
				case <-time.After(random(10 * time.Second)):
				}
				ctx, cancel = context.WithTimeout(t.Context(), random(4*time.Second))
				if queue, _ := a.Queue(ctx, name); len(queue) > 0 && random(2) == 0 {
					if transferred, _ := l.Transfer(ctx, queue[random(time.Duration(len(queue)))].ID); transferred {
						passed.Add(1)
					}
				} else {
					l.Release(ctx)
				}
				cancel()
			}
		})
		clients.Go(func() {
			workers.Wait()
			a.Close(within(t, time.Minute))
		})
	}
	for time.Now().Before(end) {
		time.Sleep(random(15 * time.Second))
		if random(2) == 0 {
			c.breakLease(names[random(2)], random(2) == 0)
		} else {
			c.changeAuthority(random(2) == 0)
		}
	}
	clients.Wait()
	if held.Load() < 10 || passed.Load() == 0 {
		t.Errorf("only %d grants and %d transfers, want at least 10 and 1", held.Load(), passed.Load())
	}
}

// exclusionChecker checks the successive holders of one name.
type exclusionChecker struct {
	mu   sync.Mutex
	last *Lease
}

// begin records that l has just been acquired.
func (b *exclusionChecker) begin(t *testing.T, l *Lease) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.last != nil {
		if b.last.Err() == nil && l.Err() == nil {
			t.Errorf("lease %q is held with both tokens %v and %v", l.Name(), b.last.Token(), l.Token())
		}
		if b.last.Token() >= l.Token() {
			t.Errorf("lease %q was granted with token %v after %v", l.Name(), l.Token(), b.last.Token())
		}
	}
	b.last = l
}
