package node

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// ceiling holds the leader's target for the TTL ceiling (W5). The target follows the longest TTL in
// use. It rises immediately and falls after a delay.
type ceiling struct {
	mu     sync.Mutex      // guards the fields below
	wanted []time.Duration // TTLs of acquires that wait for a higher ceiling
	limit  time.Duration   // longest TTL admitted while lowering, or 0
	idle   clock.Instant   // when the ceiling became higher than needed, or 0
}

// lowerAfter is how long the TTL ceiling must be higher than needed before it is lowered.
const lowerAfter = time.Minute

// raiseTimeout limits an acquire's wait for a higher ceiling. It is below the clients' request
// timeout, so that they learn the cause.
const raiseTimeout = 1500 * time.Millisecond

// ceilingFor returns the ceiling that the root register should have.
func (a *authorityDriver) ceilingFor(root authority.Root, r *leaderTerm) time.Duration {
	if r == nil {
		return 0
	}

	c := &a.ceiling
	now := a.clock.Now()
	le := r.lessor.Load()
	if le == nil {
		return 0
	}

	inUse := max(le.LongestTTL(), root.Params.MinGrace())
	c.mu.Lock()
	defer c.mu.Unlock()
	// Only this function clears the limit. By the next call the authority state machine has seen
	// this result, and it accounts for any lower ceiling requested earlier.
	want := max(inUse, slices.Max(append(c.wanted, 0)))
	switch {
	case want >= root.Ceiling():
		c.idle = 0
		c.limit = 0
		return want
	case c.idle == 0:
		c.idle = now
	case now.Sub(c.idle) >= lowerAfter && (c.limit == 0 || c.limit < want):
		c.limit = want // longer TTLs admitted before this point are counted by the next call
	case c.limit != 0:
		return c.limit
	}
	return root.Ceiling()
}

// waitForTTL waits until the ceiling has been raised to cover ttl (W5). It does not wait during
// an arbiter outage.
func (a *authorityDriver) waitForTTL(ctx context.Context, r *leaderTerm, ttl time.Duration) error {
	if a.ttlAllowed(ttl) {
		return nil
	}

	a.ceiling.addWaiter(ttl)
	defer a.ceiling.removeWaiter(ttl)
	a.notify()
	ctx, cancel := context.WithTimeout(ctx, raiseTimeout)
	defer cancel()
	var current time.Duration
	var outage bool
	err := a.waitUntil(ctx, func(m *authority.Machine, now clock.Instant) bool {
		current = m.Ceiling()
		outage = ttl > current &&
			(a.unreachable.Load() && !m.ArbiterReachable(now) || a.writes.Err() != nil)
		return outage || r.ctx.Err() != nil || a.ceiling.allows(m, ttl)
	})

	switch {
	case r.ctx.Err() != nil:
		return errs.Errorf(leases.ErrUnavailable, "%v", errTermEnded)
	case outage:
		return &leases.CeilingError{TTL: ttl, Ceiling: current}
	case err != nil:
		return errs.Errorf(leases.ErrUnavailable,
			"cannot raise the TTL ceiling to %v: the arbiter accepted no write within %v; "+
				"retry, or use a TTL of at most %v", ttl, raiseTimeout, current)
	}
	return nil
}

// ttlAllowed avoids view, because it runs for every acquire and needs no clock.
func (a *authorityDriver) ttlAllowed(ttl time.Duration) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.ceiling.allows(a.machine, ttl)
}

// allows must be called with authorityDriver.mu held.
func (c *ceiling) allows(m *authority.Machine, ttl time.Duration) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return ttl <= m.Ceiling() && (c.limit == 0 || ttl <= c.limit)
}

func (c *ceiling) addWaiter(ttl time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wanted = append(c.wanted, ttl)
}

func (c *ceiling) removeWaiter(ttl time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.Index(c.wanted, ttl)
	c.wanted = slices.Delete(c.wanted, i, i+1)
}
