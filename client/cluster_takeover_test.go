package client

import (
	"maps"
	"time"

	"github.com/coordd/coordd/leases"
)

// This file implements fallback mode for the fake cluster, with a single shard.

// arbiter is guarded by the cluster's mutex.
type arbiter struct {
	active   bool // in fallback mode
	graceEnd time.Time
	closed   bool // a new grant has ended reclaims
	anyEpoch bool // accept reclaims from any epoch, which violates the protocol
}

// takeOver drops all leases and waiters and starts a grace period. Sessions stay open.
func (c *cluster) takeOver(grace time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, g := range c.held {
		g.timer.Stop()
	}
	for _, q := range c.queues {
		for _, w := range q {
			w.response <- reply{err: &leases.UnavailableError{Reason: "the window has closed"}}
		}
	}
	c.held, c.queues, c.withdrawn = map[string]*grant{}, map[string][]*waiter{}, map[leases.ID]bool{}
	c.startEpoch(true)
	c.arbiter.graceEnd = time.Now().Add(grace)
	epoch := c.epoch
	c.network.Go(func() {
		time.Sleep(grace)
		c.mu.Lock()
		defer c.mu.Unlock()
		for name := range maps.Clone(c.queues) {
			if c.epoch == epoch && c.held[name] == nil {
				c.next(name)
			}
		}
	})
}

// failBack returns to Raft mode and resets all TTLs. For simplicity, it keeps the waiters.
func (c *cluster) failBack() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.startEpoch(false)
	for _, g := range c.held {
		c.expireAfter(g, leases.AddDrift(g.TTL))
	}
}

// changeAuthority performs a leader change or takeover in Raft mode, or a failback after the grace
// period.
func (c *cluster) changeAuthority(takeover bool) {
	c.mu.Lock()
	active, grace := c.arbiter.active, c.grace()
	c.mu.Unlock()
	switch {
	case !active && !takeover:
		c.changeLeader()
	case !active:
		c.takeOver(leases.AddDrift(13 * time.Second)) // the longest TTL in chaos
	case grace == 0:
		c.failBack()
	}
}

// startEpoch requires mu to be held.
func (c *cluster) startEpoch(active bool) {
	c.epoch++
	c.last = 0
	c.arbiter.active, c.arbiter.closed, c.arbiter.graceEnd = active, false, time.Time{}
}

// grace returns the rest of the grace period. The caller must hold mu.
func (c *cluster) grace() time.Duration {
	if !c.arbiter.active {
		return 0
	}
	return max(0, time.Until(c.arbiter.graceEnd))
}

func (c *cluster) graceError() error {
	return &leases.GraceError{Epoch: c.epoch, Remaining: c.grace()}
}

// lost reports whether an unknown lease may have been dropped by the takeover. The caller must hold
// mu.
func (c *cluster) lost(h leases.Ref) bool {
	g := c.held[h.Name]
	return c.grace() > 0 && (g == nil || g.token < h.Token)
}

func (c *cluster) reclaim(session leases.ID, epoch uint32, h leases.ReclaimRequest) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	g := c.held[h.Name]
	mine := g != nil && g.token == h.Token && g.session == session
	rejected := &leases.NotHeldError{Name: h.Name, Token: h.Token}
	switch {
	case h.Validate() != nil:
		return h.Validate()
	case epoch != c.epoch && c.lost(h.Ref) && !c.arbiter.anyEpoch:
		return c.graceError()
	case mine && (epoch != c.epoch || c.arbiter.closed):
		return &leases.UnavailableError{Reason: "another epoch, or closed"}
	case epoch != c.epoch && !c.arbiter.anyEpoch, !c.arbiter.active, c.arbiter.closed, h.Token.Epoch() >= c.epoch:
		return rejected
	case mine && g.broken:
		rejected.Reason = leases.ReasonBroken
		return rejected
	case g != nil && g.token >= h.Token && !mine:
		return rejected
	case g != nil:
		g.timer.Stop()
	}
	req := leases.AcquireRequest{Name: h.Name, TTL: h.TTL, Owner: h.Owner, Attributes: h.Attributes}
	g = &grant{AcquireRequest: req, session: session, token: h.Token, at: h.AcquiredAt}
	c.held[h.Name] = g
	c.expireAfter(g, leases.AddDrift(h.TTL))
	return nil
}
