package transport

import (
	"slices"
	"strings"
	"time"
)

// A configured address may be a TCP load balancer, and the client may be unable to reach the members
// in any other way. Its only way to leave a failed member is then to dial the same address again, in
// the hope that the balancer picks another. This file guesses which addresses are balancers, and
// makes those dials. They are rationed, because each costs a member a TLS handshake.

// dialSteps is about how often a dial waits for the CPU before it can see the member's first response.
const dialSteps = 8

// twinSuffix makes a second name for a load balancer's address. A Conn has one link, or gRPC
// connection, per name. So with two names, a session can use one connection to the balancer while
// another stands by for the next session (see standby.go).
const twinSuffix = "#2"

// twin returns the other name of addr.
func twin(addr string) string {
	if other, ok := strings.CutSuffix(addr, twinSuffix); ok {
		return other
	}
	return addr + twinSuffix
}

// dialAddr returns the "host:port" for either name of an address.
func dialAddr(addr string) string { return strings.TrimSuffix(addr, twinSuffix) }

// isBalancer reports whether a new connection to addr may reach another member. It assumes so for a
// configured address that no member advertises. The caller must hold mu.
func (c *Conn) isBalancer(addr string) bool {
	if c.cfg.Direct || !c.isConfigured(addr) {
		return false
	}
	if len(c.members) == 0 { // until the members are known, only a sole address counts
		return len(c.cfg.Addrs) == 1
	}
	return !slices.Contains(c.members, dialAddr(addr))
}

// mayBalance reports whether to dial addr again in order to reach another member. It is false for a
// while after a broken connection was replaced. After such a crash or restart, a delay is more likely
// due to the other clients' handshakes. The caller must hold mu.
func (c *Conn) mayBalance(addr string) bool {
	return c.isBalancer(addr) && time.Since(c.reconnect.redialed) > maxQueueTime
}

// rebalance dials a replacement for l if it may lead through a load balancer, and reports whether
// that has connected. It does not wait. l stays in use until then, because the balancer may pick a
// lost member. lag is how late the caller's recent timers were.
func (c *Conn) rebalance(l *link, lag time.Duration) (ready bool) {
	c.mu.Lock()
	previous := l.replacement.Load()
	ready = previous != nil && previous.ready()
	pooled := c.links[l.addr] == l
	if !pooled || ready || !c.replacementIsDue(l, previous, lag) {
		c.mu.Unlock()
		return pooled && ready // acquireLink switches to the replacement only for a link in the pool
	}

	next, err := c.newLink(l.addr)
	if err == nil {
		next.cc.Connect()
	}
	l.replacement.Store(next)
	c.mu.Unlock()

	if previous != nil {
		previous.close()
	}
	return false
}

// replacementIsDue reports whether to start another dial to replace l. previous is the replacement
// that has not connected yet, or nil. The caller must hold mu.
func (c *Conn) replacementIsDue(l, previous *link, lag time.Duration) bool {
	// On a busy machine, a dial is slow without any fault, and starting it again would keep the
	// machine busy. The allowance is limited by the node's estimate of how long its clients need to
	// reconnect. With few clients that is 0, and there is none.
	slack := min(dialSteps*lag, c.reconnect.estimate, maxHandshakeWait)
	if time.Since(l.created) < slack || !c.mayBalance(l.addr) || l.queued() {
		return false
	}
	if previous == nil {
		return true
	}

	// Give up on the previous replacement once it has had its time, unless a busy member has queued
	// its handshake.
	limit := directTimeout
	if c.cfg.TLS != nil && previous.conn.Load() != nil {
		limit = redialAfter // its handshake has reached a member
	}
	return time.Since(previous.created) >= limit+slack && !previous.queued()
}
