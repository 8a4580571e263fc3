package client

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
)

// A cluster that has lost its Raft quorum serves in fallback mode. It then keeps the leases in the
// arbiter, its external storage, where they are divided into shards by name. Renewals wait for that
// storage, so a slow response no longer means a hung node. This file tells the two apart with pings:
// empty renewals, which a live node answers without waiting for the arbiter.

const (
	// maxFallbackRenewals limits the requests in flight. A node stops reading a session at 256, which would
	// block pings.
	maxFallbackRenewals = 192
	// maxFailingPeriod is how long renewals keep a session whose other calls fail.
	maxFailingPeriod = 3 * time.Second
)

// maxArbiterWait returns how long a renewal may wait for the arbiter. It leaves time to try another
// node before a job is stopped.
func maxArbiterWait(ttl time.Duration) time.Duration {
	// Renewals may fail for this long before coordd run begins to stop its job.
	tolerated := timing.MaxOutage(ttl, timing.KillAfter(ttl))
	return min(4*requestTimeout(ttl), tolerated-requestTimeout(ttl)/2)
}

// fallbackCalls tracks the renewals, and the reclaims that restore leases after a failover, in a
// session whose node serves in fallback mode. It is safe for concurrent use.
//
// These wait for the arbiter, which may take longer than a request timeout. A request that is
// abandoned still uses the arbiter, so retries would keep it overloaded until the leases end. The
// client therefore waits while the node answers pings.
type fallbackCalls struct {
	session leases.Session
	shards  leases.Shards
	slots   chan struct{} // semaphore for the requests in flight

	mu           sync.Mutex // guards the fields below; innermost lock
	failingSince time.Time  // since when the calls other than renewals have failed; zero if they work
	pinged       time.Time  // when the latest ping was sent
	answered     time.Time  // when the latest successful ping was sent
}

// newFallbackCalls returns nil unless the node serves in fallback mode.
func newFallbackCalls(s leases.Session) *fallbackCalls {
	shards := leases.Shards{Count: s.Info().Shards}
	if shards.Count == 0 {
		return nil
	}
	return &fallbackCalls{session: s, shards: shards, slots: make(chan struct{}, maxFallbackRenewals)}
}

// callsOf returns the fallbackCalls of s, or nil if it has none or has been replaced.
func (k *sessionKeeper) callsOf(s leases.Session) *fallbackCalls {
	if f := k.fallback.Load(); f != nil && f.session == s {
		return f
	}
	return nil
}

// keepsForRenewals reports whether s must stay open after another call has failed, because a renewal
// waits for the arbiter. If all other calls keep failing, another node may be faster.
func (k *sessionKeeper) keepsForRenewals(s leases.Session) bool {
	f := k.callsOf(s)
	if f == nil || len(f.slots) == 0 {
		return false
	}

	f.mu.Lock()
	defer f.mu.Unlock()

	if f.failingSince.IsZero() {
		f.failingSince = time.Now()
	}
	return time.Since(f.failingSince) < maxFailingPeriod
}

// recordOtherResponse notes a definite response to a call that is not a renewal.
func (k *sessionKeeper) recordOtherResponse(s leases.Session) {
	if f := k.callsOf(s); f != nil {
		f.mu.Lock()
		defer f.mu.Unlock()

		f.failingSince = time.Time{}
	}
}

// split divides leases into requests. While the arbiter is slow, each has one shard, because a
// response is as slow as its slowest shard. Otherwise that would only cost the nodes CPU time. d is
// the request timeout.
func (k *sessionKeeper) split(
	ctx context.Context, s leases.Session, d time.Duration, all []*Lease,
) ([][]*Lease, error) {
	groups := [][]*Lease{all}

	f := k.callsOf(s)
	var byShard [][]*Lease
	if f != nil && len(all) > 1 {
		byShard = f.groupByShard(all)
	}

	if len(byShard) > 1 {
		timeout := k.adjustTimeout(d)
		err := f.ping(ctx, timeout)
		if errors.Is(err, errTimeout) {
			k.onTimeout(s, timeout)
			return nil, err
		}
		if err != nil { // the arbiter may be slow
			groups = byShard
		}
	}

	var parts [][]*Lease
	for _, group := range groups {
		parts = slices.AppendSeq(parts, slices.Chunk(group, maxBatch))
	}
	return parts, nil
}

func (f *fallbackCalls) groupByShard(all []*Lease) [][]*Lease {
	byShard := map[uint32][]*Lease{}
	for _, l := range all {
		shard := f.shards.Of(l.Name())
		byShard[shard] = append(byShard[shard], l)
	}
	return slices.Collect(maps.Values(byShard))
}

// extend sends a renewal or reclaim, like callOn. ttl is the shortest in the request. In fallback
// mode, it waits beyond the request timeout, for as long as the node answers pings and maxArbiterWait
// allows.
func (k *sessionKeeper) extend(ctx context.Context, s leases.Session, ttl time.Duration, r request) error {
	f := k.callsOf(s)
	d := requestTimeout(ttl)
	if f == nil {
		return k.callOn(ctx, s, d, r)
	}

	// This wait is bounded, because every request that has a slot also has a timeout.
	f.slots <- struct{}{}
	defer func() { <-f.slots }()

	start := time.Now()
	timeout := k.adjustTimeout(d)
	limited, cancel := context.WithTimeoutCause(ctx, max(maxArbiterWait(ttl), timeout), errTimeout)
	defer cancel()

	// Start pinging once the response is overdue, and give up if the node is silent.
	limited, giveUp := context.WithCancelCause(limited)
	defer giveUp(nil)

	startPinging := time.AfterFunc(timeout/2, func() {
		k.client.spawn(func() {
			f.watch(limited, k.client, start, timeout)
			giveUp(errTimeout)
		})
	})
	defer startPinging.Stop()

	err := r(limited, s)
	took := time.Since(start)

	responded := err == nil || limited.Err() == nil
	if !responded {
		if ctx.Err() == nil {
			k.end(s, timeoutError(took), oneTimeout)
		}
		return err
	}

	inTime := k.recordLatency(took, d)
	failing := k.recordFailure(s, err, inTime)
	if failing {
		k.discard(s, err)
	}
	return err
}

// watch pings the node until ctx ends, or until the node has been silent for timeout, counted from
// start at the earliest. All requests that are waiting share the pings. A ping is due once the last
// answered one is half a timeout old, but at most once per quarter. With a timeout of 2s, a silent
// node thus gets pings after about 1s and 1.5s, and is left after 2s.
func (f *fallbackCalls) watch(ctx context.Context, c *Client, start time.Time, timeout time.Duration) {
	for {
		f.mu.Lock()
		silence := min(time.Since(start), time.Since(f.answered))
		left := timeout - silence
		due := time.Since(f.pinged) >= timeout/4 && time.Since(f.answered) >= timeout/2
		if due {
			f.pinged = time.Now()
		}
		f.mu.Unlock()

		if left <= 0 {
			return
		}
		if due {
			c.spawn(func() { _ = f.ping(c.ctx, timeout) })
		}

		select {
		case <-ctx.Done():
			return
		case <-time.After(min(left, timeout/4)):
		}
	}
}

// ping returns nil if the arbiter is prompt, and an error that matches leases.ErrExhausted if it is
// slow.
func (f *fallbackCalls) ping(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, errTimeout)
	defer cancel()

	sent := time.Now()
	_, err := f.session.Renew(ctx, nil) // no leases, which makes it a ping

	f.mu.Lock()
	defer f.mu.Unlock()

	answered := err == nil || errors.Is(err, leases.ErrExhausted)
	if answered && sent.After(f.answered) {
		f.answered = sent
	}
	return err
}
