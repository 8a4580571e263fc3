package transport

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
)

// When its session ends, a client first asks one member for the next, and searches only if that fails. A search by
// every client at once would cost more handshakes than the members can afford.
const (
	// maxQueueTime is how long a client waits in members' queues before it searches, in case those
	// members are cut off. With the last wait, it covers a takeover at the defaults.
	maxQueueTime = 8 * time.Second
	// maxSlowWaits limits those waits behind a load balancer, if a timeout has already used part of the lease.
	maxSlowWaits = 2
	// maxHandshakeWait is like maxQueueTime for a member that has only accepted the connection, and may be frozen.
	maxHandshakeWait = 5 * time.Second
)

// outage lasts from the end of a session until it is replaced.
type outage struct {
	began       time.Time
	abandoned   string    // where the client itself closed the session, if it did
	link        *link     // of that session
	waits       int       // tries that ended in a member's queue
	queuedSince time.Time // the start of the first such try since the last search, or zero
}

// broken reports whether the member closed the connection. Another balancer is then more likely busy than silent.
func (o outage) broken() bool { return o.link != nil && o.link.broken.Load() }

// setOutage forgets the other domains if there are too many. The caller must hold mu.
func (r *reconnectState) setOutage(domain string, o outage) {
	if r.outages == nil || len(r.outages) > maxDelegates {
		r.outages = map[string]outage{}
	}
	r.outages[domain] = o
}

// timedOut reports whether the client itself gave up the session of o, or that at the serving node.
func (r *reconnectState) timedOut(o outage) bool { return r.abandoned != "" || o.abandoned != "" }

// reopenAddr returns the member to ask for a new session before a search, or "" if there is none. That
// is one that has already opened it, a connected member, in turn, or else the standby or a load balancer.
func (c *Conn) reopenAddr(id leases.ID, domain string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := &c.reconnect
	o := r.outages[domain]
	if domain != "" && time.Since(o.began) > leases.DefaultTTL {
		return "" // no lease is at risk, and the search decides which member takes a free domain
	}

	for key, p := range r.pending {
		if key.domain == domain && key.id == id && p.opened.Load() && c.links[key.link.addr] == key.link {
			return key.link.addr
		}
	}
	if len(r.standbys) == 0 || !o.queuedSince.IsZero() && time.Since(o.queuedSince) >= maxQueueTime {
		o.queuedSince = time.Time{}
		r.setOutage(domain, o)
		return ""
	}

	var ready []string
	for _, addr := range slices.Concat([]string{c.first, c.avoid}, r.standbys, c.members) {
		if !slices.Contains(ready, addr) && c.canReopenAt(addr, o) {
			ready = append(ready, addr)
		}
	}
	if len(ready) > 0 {
		return ready[o.waits%len(ready)]
	}
	return c.redialAddr(o)
}

// canReopenAt reports whether addr is connected, and worth asking during o. The caller must hold mu.
func (c *Conn) canReopenAt(addr string, o outage) bool {
	r := &c.reconnect
	l := c.links[addr]
	recent := addr == c.first || addr == c.avoid
	switch {
	case !c.connected(addr) || c.unreachableError(addr) != nil:
		return false
	case !recent && l.abandoned() && !slices.Contains(r.standbys, addr):
		return false // it failed before the last session, and may still be behind a partition
	case !recent && !o.broken() && !c.standbyReady(addr):
		return false // this balancer may lead to the silent site
	case addr != r.abandoned && addr != o.abandoned:
		return true
	}
	// Behind a balancer, the client abandoned only one connection. The next may be too slow for a search.
	return r.estimate > 0 && c.dependsOnBalancer(addr) && o.waits < maxSlowWaits &&
		(l.timeouts.Load() > 0 || l != o.link && l.rejected.Load())
}

// redialAddr returns the one address to dial during o if none is connected, or "". The caller must hold mu.
func (c *Conn) redialAddr(o outage) string {
	r := &c.reconnect
	for _, addr := range r.standbys {
		if !c.isAdvertised(addr) && addr != r.twin && (o.broken() || !c.isBalancer(addr)) &&
			c.unreachableError(addr) == nil {
			return addr
		}
	}
	if l := c.links[c.avoid]; l != nil && l.cc.GetState() == connectivity.Idle {
		r.stopped = c.avoid // the connection has closed since the session ended
	}
	// After a timeout, a balancer may lead to a silent site again, which only a search leaves quickly.
	if addr := r.stopped; !r.timedOut(o) && c.isBalancer(addr) && c.unreachableError(addr) == nil {
		if time.Since(r.redialed) > retryAfterTimeout {
			r.redialed = time.Now()
		}
		return addr
	}
	return ""
}

// mayBeSlow reports whether to keep waiting for a connection that was accepted but is silent. A load
// balancer accepts connections even for a lost member.
func (c *Conn) mayBeSlow(l *link) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	limit := maxHandshakeWait
	if c.cfg.TLS != nil && c.isBalancer(l.addr) {
		limit = tryTimeout
	}
	return l.accepted.Load() && l.silence() > 0 && l.silence() < limit
}

// reopen asks one member for a session. If many clients do so, the member holds the request until a node
// serves, and forwards the session. reopen returns nil and no error if the caller should search instead.
func (c *Conn) reopen(ctx context.Context, id leases.ID, domain string, on func(leases.Event)) (*session, error) {
	addr := c.reopenAddr(id, domain)
	if addr == "" || !c.enter() {
		return nil, nil
	}
	defer c.running.Done()
	l, err := c.acquireLink(addr)
	if err != nil {
		return nil, nil
	}

	try := reopenTry{start: time.Now()}
	reads := l.reads.Load()
	ctx = metadata.AppendToOutgoingContext(ctx, wire.ForwardHeader, wire.ForwardIfBusy)
	s, pending, err := c.openOrResume(ctx, pendingKey{l, id, domain}, on)
	try.err, try.timedOut = err, err != nil && contextDone(ctx)
	// A member that queues the request or the handshake says so at once.
	try.received = l.reads.Load() != reads
	try.alive = pending || try.received || l.queued() || c.mayBeSlow(l)
	try.silent = try.timedOut && !try.alive && ctx.Err() != context.Canceled
	c.releaseLink(l, err != nil && l.needsRedial(try.silent))

	c.mu.Lock()
	defer c.mu.Unlock()
	if pending || err == nil {
		delete(c.unreachable, addr) // an earlier failure would count again while the link is in use
	}
	if err != nil {
		return nil, c.reopenFailed(l, domain, try)
	} else if domain == "" {
		c.first = addr
	}
	return s, nil
}

// reopenTry describes one request of reopen.
type reopenTry struct {
	start    time.Time
	err      error
	timedOut bool
	received bool // the member sent data meanwhile
	alive    bool // it did so, or may only be busy
	silent   bool // the request timed out, and the member may be lost
}

// reopenFailed steers the next try, and returns nil if the caller should search first. The caller must hold mu.
func (c *Conn) reopenFailed(l *link, domain string, try reopenTry) error {
	addr := l.addr
	switch r := &c.reconnect; {
	case try.silent:
		r.redialed = time.Time{} // a balancer may have another backend
		c.unreachable[addr] = unreachable{try.err, time.Now().Add(retryAfterTimeout)}
	case try.timedOut:
		o := r.outages[domain]
		o.waits, o.queuedSince = o.waits+1, cmp.Or(o.queuedSince, try.start)
		if domain == "" && r.refused && !try.received {
			r.abandoned = ""
			r.refused = false
			o.waits = 0 // that member may have been about to lead
		}
		r.setOutage(domain, o)
	case !try.alive: // the connection failed, and the next try uses another standby
		c.unreachable[addr] = unreachable{try.err, time.Now().Add(retryAfterRefusal)}
	case r.estimate > 0 && domain == "" && addr == r.stopped && addr != r.abandoned && !c.dependsOnBalancer(addr) &&
		errors.Is(try.err, leases.ErrUnavailable):
		// It is probably still stopping, so the next try asks the standby instead of dialing the others.
		r.abandoned = addr
		r.refused = true
		return try.err
	default:
		r.redialed = time.Time{} // the member is not busy, but may be cut off from the others
		l.rejected.Store(true)
	}
	if try.timedOut {
		return errs.Errorf(leases.ErrUnavailable, "no serving node at %s (timed out); "+seeStatus, dialAddr(addr))
	}
	return nil
}
