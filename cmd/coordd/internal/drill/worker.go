package drill

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases/clock"
)

// jobs are the lease names that the workers compete for.
var jobs = [...]string{"billing", "mailing", "reports"}

const (
	writeInterval  = 100 * time.Millisecond // while a worker holds a lease
	probeInterval  = 25 * time.Millisecond
	acquireTimeout = 10 * time.Second
)

// work runs random jobs until ctx ends.
func (c *drillClient) work(ctx context.Context, rng *rand.Rand) {
	for ctx.Err() == nil {
		c.job(ctx, jobs[rng.IntN(len(jobs))], randomDuration(rng, 500*time.Millisecond, 4*time.Second))
		c.runner.sleep(ctx, randomDuration(rng, 50*time.Millisecond, 400*time.Millisecond))
	}
}

// job acquires a lease and writes to the fenced store for d, or until the lease ends.
func (c *drillClient) job(ctx context.Context, name string, d time.Duration) {
	acquireCtx, cancel := context.WithTimeout(ctx, acquireTimeout)
	defer cancel()
	r := c.runner
	h, err := c.acquire(acquireCtx, r.leaseName(name), client.WithTTL(r.times.ttl))
	if err != nil {
		return // the history has recorded the failure
	}
	for end := r.clock.Now().Add(d); ctx.Err() == nil && r.clock.Now().Before(end) && h.Err() == nil; {
		h.write()
		r.sleep(ctx, writeInterval)
	}
	h.finish()
}

// finish releases the lease, waiting at most one TTL for the response.
func (h *hold) finish() {
	ctx, cancel := context.WithTimeout(context.Background(), h.owner.runner.times.ttl)
	defer cancel()
	_ = h.release(ctx) // on failure the lease expires
}

const probeName = "probe"

// probe acquires new names in a loop to measure the time without new grants.
type probe struct {
	*drillClient
	granted atomic.Int64 // clock.Instant at which the last granted request started
}

func (p *probe) run(ctx context.Context) {
	r := p.runner
	for n := 1; ctx.Err() == nil; n++ {
		p.acquireOnce(ctx, fmt.Sprintf("probe-%d", n))
		r.sleep(ctx, probeInterval)
	}
}

// acquireOnce acquires and releases one name. The client retries until the cluster grants again.
func (p *probe) acquireOnce(ctx context.Context, name string) {
	r := p.runner
	sent := p.runner.clock.Now()
	late := clock.AfterFunc(r.clock, sent.Add(minReportedGap), func() {
		r.events.record(GrantsEvent, "new grants stopped")
	})

	h, err := p.tryAcquire(ctx, r.leaseName(name), client.WithTTL(probeTTL))
	late.Stop()
	if err != nil {
		return
	}
	if took := r.clock.Now().Sub(sent); took >= minReportedGap {
		r.events.record(GrantsEvent, "new grants resumed after %.1fs", took.Seconds())
	}

	p.granted.Store(int64(sent))
	ctx, cancel := context.WithTimeout(ctx, probeTTL)
	defer cancel()
	_ = h.release(ctx) // on failure the lease expires
}

// watch logs an event if the lease is lost.
func (h *hold) watch(ctx context.Context) {
	select {
	case <-h.Done():
		h.owner.runner.events.record(LeaseEvent, "%s lost its lease: %v", h.owner.name, context.Cause(h.Context()))
	case <-ctx.Done():
	}
}

func randomDuration(rng *rand.Rand, from, to time.Duration) time.Duration {
	return from + time.Duration(rng.Int64N(int64(to-from)))
}
