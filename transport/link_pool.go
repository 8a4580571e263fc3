package transport

import (
	"maps"
	"slices"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/leases"
)

// Each new connection costs a member a TLS handshake, so the calls and sessions of a Conn share one
// link, or gRPC connection, per address. Conn.links is that pool. A user takes a reference with
// acquireLink, and drops it with releaseLink.
//
// A link that is full or has failed leaves the pool, and later calls get a new one. It stays open for
// its current users, and the last of them closes it.

// maxLinkUsers limits the sessions and calls that share a link. It is well below the server's limit
// on streams, at which a renewal would queue behind waiting acquires.
const maxLinkUsers = 512

// newLink returns a link with the settings of c. It is not in the pool.
func (c *Conn) newLink(addr string) (*link, error) {
	// An address that only a member has named may never be reachable from here, so gRPC must not keep
	// dialing it. With this delay, the link becomes idle first. A later call replaces the failed link.
	retryDelay := backoffBase
	if c.isAdvertised(addr) {
		retryDelay = 2 * idleTimeout
	}

	l, err := newLink(addr, linkConfig{
		tls:        c.cfg.TLS,
		network:    c.cfg.Network,
		idle:       idleTimeout,
		retryDelay: retryDelay,
		ticket:     &c.ticket,
	})
	if err != nil {
		return nil, err
	}

	l.onRefused = func() { c.recordRefusal(addr) }
	return l, nil
}

// keepLink is the discard argument of releaseLink for a caller that has found no fault with the link.
const keepLink = false

// acquireLink returns the link to addr. The caller must call releaseLink.
func (c *Conn) acquireLink(addr string) (*link, error) { return c.acquireLinkAt(addr, addr) }

// acquireSessionLink returns a second link to l's address if l has many other calls, or else nil. A
// member pauses a connection whose calls it must refuse, which would stall a session's renewals. The
// caller must call releaseLink.
func (c *Conn) acquireSessionLink(l *link) *link {
	// admission.OwnCalls is how many calls a member guarantees to each connection. The limit is
	// doubled, because half of the calls may be sessions that are still opening.
	c.mu.Lock()
	crowded := !c.cfg.Direct && l.refs-l.sessions > 2*admission.OwnCalls
	c.mu.Unlock()

	if !crowded {
		return nil
	}

	second, _ := c.acquireLinkAt(l.addr, "sessions at "+l.addr)
	return second
}

// acquireLinkAt is acquireLink for the link that the pool keeps under key.
func (c *Conn) acquireLinkAt(addr, key string) (*link, error) {
	var obsolete *link
	defer func() { // after unlocking
		if obsolete != nil {
			obsolete.close()
		}
	}()

	c.mu.Lock()
	defer c.mu.Unlock()

	current := c.links[key]
	l, err := c.chooseLink(addr, current)
	if err != nil {
		return nil, errs.Errorf(leases.ErrUnavailable, "%v", err)
	}

	if l != current {
		l.key = key
		c.links[key] = l
		if current != nil && current.refs == 0 {
			obsolete = current
		}
	}

	l.refs++
	c.active[l] = true
	return l, nil
}

// chooseLink returns the link for the next call to addr: the pool's current one, which may be nil,
// or one that should take its place. The caller must hold mu.
func (c *Conn) chooseLink(addr string, current *link) (*link, error) {
	if current == nil {
		return c.newLink(addr)
	}
	if next := current.takeReplacement(); next != nil {
		return next, nil
	}

	// A link is replaced if it is full, or if nobody uses it and its background dial has failed or is
	// stuck.
	full := current.refs >= maxLinkUsers
	failed := current.refs == 0 && current.stale()
	if !full && !failed {
		return current, nil
	}

	next, err := c.newLink(addr)
	if err != nil {
		return nil, err
	}

	// A new link does not make the address any less silent.
	next.unansweredSince.Store(current.unansweredSince.Load())
	return next, nil
}

// takeReplacement returns l's replacement if that has connected, or else nil.
func (l *link) takeReplacement() *link {
	if next := l.replacement.Load(); next != nil && next.ready() {
		return l.replacement.Swap(nil)
	}
	return nil
}

// releaseLink drops a reference to l. If discard is true, l is not reused. Otherwise idle links to
// known addresses stay open, because all clients search repeatedly during an election and each
// new connection costs a handshake.
func (c *Conn) releaseLink(l *link, discard bool) {
	c.mu.Lock()
	l.refs--
	unused := l.refs == 0
	if unused {
		delete(c.active, l)
	}

	if unused && !c.knows(l.addr) {
		discard = true
	}

	pooled := c.links[l.key] == l
	if pooled && discard {
		delete(c.links, l.key)
		pooled = false
	}
	c.mu.Unlock()

	if unused && !pooled {
		l.close()
	}
}

// connected reports whether a call to addr needs no handshake. The caller must hold mu.
func (c *Conn) connected(addr string) bool {
	l := c.links[addr]
	return l != nil && l.ready()
}

// suspect reports whether a timeout may be the fault of l's connection, so that a new one could help.
// Otherwise the node is just busy, and a new handshake would add to that.
func (c *Conn) suspect(l *link) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	// A busy node still sends something, so a connection without any recent data may be dead.
	if l.quiet() {
		return true
	}

	// A new connection through a load balancer may reach a better member. But with many clients, the
	// first timeout is more likely due to their load.
	likelyBusy := c.reconnect.manyClients() && l.timeouts.Load() == 1
	return c.mayBalance(l.addr) && !likelyBusy
}

// Disconnect breaks the connections to addr that are in use, as a network failure would. A member
// calls it when it knows that another is hung. Later calls connect again.
func (c *Conn) Disconnect(addr string) {
	c.mu.Lock()
	active := slices.Collect(maps.Keys(c.active))
	c.mu.Unlock()

	for _, l := range active {
		if conn := l.conn.Load(); conn != nil && dialAddr(l.addr) == addr {
			(*conn).Close()
		}
	}
}
