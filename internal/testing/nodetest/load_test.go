package nodetest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
)

// load runs workers that repeatedly acquire, renew and release a few names, and sometimes crash.
type load struct {
	c       *Cluster
	prefix  string // of the names
	names   int
	ttl     time.Duration
	workers sync.WaitGroup
	stop    context.CancelFunc

	// Optional overrides for a worker's connection and for how it uses and ends a lease.
	backend func(leases.Backend) leases.Backend
	hold    func(context.Context, *Client, *Hold, *rand.Rand)
}

// startLoad starts workers that run until end is called or the test finishes.
func startLoad(c *Cluster, workers, names int, ttl time.Duration) *load {
	l := &load{c: c, names: names, ttl: ttl}
	l.start(workers)
	return l
}

func (l *load) start(workers int) {
	ctx, stop := context.WithCancel(context.Background())
	c := l.c
	l.stop = stop
	for i := range workers {
		r := rand.New(rand.NewPCG(c.cfg.Seed, uint64(i)+100))
		l.workers.Go(func() { l.work(ctx, i, r) })
	}
	c.t.Cleanup(l.end)
}

// end stops the workers and waits for them to release their leases.
func (l *load) end() {
	l.stop()
	l.workers.Wait()
}

func (l *load) work(ctx context.Context, i int, r *rand.Rand) {
	for generation := 0; ctx.Err() == nil; generation++ {
		host := fmt.Sprintf("c%d.%d", i, generation)
		k := l.c.Client(host, ClientConfig{Rate: 1 + (r.Float64()-0.5)*0.01, Backend: l.backend})
		for ctx.Err() == nil && r.IntN(20) > 0 {
			l.once(ctx, k, r)
		}
		if ctx.Err() == nil { // crash without releasing
			l.c.Net.Crash(host)
		}
		end, cancel := context.WithTimeout(context.Background(), time.Second)
		k.Close(end)
		cancel()
	}
}

// once acquires one lease and holds it for a while.
func (l *load) once(ctx context.Context, k *Client, r *rand.Rand) {
	upTo := func(d time.Duration) time.Duration { return time.Duration(r.Int64N(int64(d))) }
	name := fmt.Sprintf("%sx%d", l.prefix, r.IntN(l.names))
	acquire := k.Acquire
	if r.IntN(3) == 0 {
		acquire = k.TryAcquire
	}
	acquireCtx, cancel := context.WithTimeout(ctx, upTo(2*l.ttl))
	h, err := acquire(acquireCtx, name, client.WithTTL(l.ttl))
	cancel()
	if err != nil {
		pause(ctx, upTo(l.ttl/4))
		return
	}
	if l.hold != nil {
		l.hold(ctx, k, h, r)
		return
	}
	pause(h.Context(), upTo(2*l.ttl))
	if r.IntN(10) == 0 {
		return // leak the lease; the client keeps renewing it
	}
	callCtx, cancel := context.WithTimeout(context.Background(), upTo(l.ttl))
	h.Release(callCtx)
	cancel()
}

// pause sleeps for d or until ctx is done.
func pause(ctx context.Context, d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-ctx.Done():
	}
}
