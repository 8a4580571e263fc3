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

// When its session ends, a client needs the next before its leases do. It could search all addresses,
// but if every client did so at once, the TLS handshakes would cost more than the members can afford.
// So Open first asks a single member, preferably one that is connected already, such as the standby
// (standby.go). If many clients do so, that member holds the request until a node serves, and then
// forwards the session. Open searches only if this fails.
//
// The client calls Open repeatedly, with short timeouts. Each call makes one try. reconnectState
// carries what it has learned to the next, and an outage is the part for one lost session.
//
// A link is the gRPC connection to one address. The empty domain stands for the session at the
// serving node, and any other for one at the member that grants that domain's names. The way in which
// a session ended matters throughout. If its connection broke, the member has probably restarted, and
// its site is alive. If the client abandoned it after a timeout, a whole site may be silent, and a
// load balancer may lead there again.

const (
	// maxQueueTime is how long a client waits in members' queues before it searches, in case those
	// members are cut off. With the last wait, it covers a takeover, in which the surviving members
	// replace a lost quorum, at the default settings.
	maxQueueTime = 8 * time.Second
	// maxSlowWaits limits those waits behind a load balancer, if a timeout has already used part of
	// the lease.
	maxSlowWaits = 2
	// maxHandshakeWait is like maxQueueTime for a member that has only accepted the connection, and may
	// be frozen.
	maxHandshakeWait = 5 * time.Second
)

// reopenTry describes one request of reopen.
type reopenTry struct {
	start    time.Time
	err      error
	timedOut bool // the caller's context ended first
	received bool // the member sent data meanwhile
	alive    bool // it did so, or may only be busy
	silent   bool // the request timed out, and the member may be lost
}

// reopen asks one member for a session. It returns nil and no error if the caller should search instead.
func (c *Conn) reopen(ctx context.Context, id leases.ID, domain string, on func(leases.Event)) (*session, error) {
	addr := c.reopenAddr(id, domain)
	if addr == "" {
		return nil, nil
	}

	// The search reports these two failures.
	if !c.enter() {
		return nil, nil
	}
	defer c.running.Done()

	l, err := c.acquireLink(addr)
	if err != nil {
		return nil, nil
	}

	try := reopenTry{start: time.Now()}
	readsBefore := l.reads.Load()
	ctx = metadata.AppendToOutgoingContext(ctx, wire.ForwardHeader, wire.ForwardIfBusy)
	s, pending, err := c.openOrResume(ctx, pendingKey{link: l, id: id, domain: domain}, on)

	// Tell a busy member from a lost one. A member that queues the request or the handshake says so at once.
	try.err = err
	try.timedOut = err != nil && contextDone(ctx)
	try.received = l.reads.Load() != readsBefore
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
	}

	if domain == "" {
		c.first = addr // the next search starts here
	}
	return s, nil
}

// reopenAddr returns the member to ask for a new session, or "" if the client should search.
func (c *Conn) reopenAddr(id leases.ID, domain string) string {
	c.mu.Lock()
	defer c.mu.Unlock()

	r := &c.reconnect
	o := r.outages[domain]
	if domain != "" && time.Since(o.began) > leases.DefaultTTL {
		return "" // no lease is at risk, and the search decides which member takes a free domain
	}

	// A member may have opened the session after the previous try had timed out.
	for key, p := range r.pending {
		sameSession := key.domain == domain && key.id == id
		if sameSession && p.opened.Load() && c.links[key.link.addr] == key.link {
			return key.link.addr
		}
	}

	// Search if there is no standby, or if waiting in members' queues has not helped. The limit on
	// that wait then starts again.
	if len(r.standbys) == 0 || o.queuedTooLong() {
		o.queuedSince = time.Time{}
		r.setOutage(domain, o)
		return ""
	}

	// Ask the connected members in turn, since that needs no handshake. c.first is where the serving
	// node was last found or said to be, and c.avoid is where the last session ended. Each wait that
	// times out moves on to the next member.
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
	if !c.connected(addr) || c.unreachableError(addr) != nil {
		return false
	}

	r := &c.reconnect
	l := c.links[addr]

	// An address other than those of the latest session or redirect must give no reason for doubt.
	if recent := addr == c.first || addr == c.avoid; !recent {
		if l.abandoned() && !slices.Contains(r.standbys, addr) {
			return false // it failed before the last session, and may still be behind a partition
		}
		if !o.broken() && !c.standbyReady(addr) {
			return false // this balancer may lead to the silent site
		}
	}

	if addr != r.abandoned && addr != o.abandoned {
		return true
	}

	// The client gave up its session here. Behind a balancer, however, it gave up only one connection.
	// With many clients, the next may be too slow for a search, so it is worth a few waits once a search
	// has tried it.
	worthWaiting := r.manyClients() && c.dependsOnBalancer(addr) && o.waits < maxSlowWaits
	rejectedOnNewLink := l != o.link && l.rejected.Load()
	tried := l.timeouts.Load() > 0 || rejectedOnNewLink
	return worthWaiting && tried
}

// redialAddr returns the one address to dial during o if none is connected, or "". The caller must
// hold mu.
func (c *Conn) redialAddr(o outage) string {
	r := &c.reconnect

	// Prefer a configured standby. Unless the member closed the connection, a site may have gone silent,
	// and a balancer may lead there. Only a search leaves such a connection quickly.
	for _, addr := range r.standbys {
		if c.isAdvertised(addr) || addr == r.twin {
			continue
		}

		mayBeSilent := !o.broken() && c.isBalancer(addr)
		if !mayBeSilent && c.unreachableError(addr) == nil {
			return addr
		}
	}

	// Otherwise, dial the balancer whose connection has broken again, but likewise not after a timeout.
	if l := c.links[c.avoid]; l != nil && l.cc.GetState() == connectivity.Idle {
		r.stopped = c.avoid // the connection has closed since the session ended
	}

	addr := r.stopped
	if r.timedOut(o) || !c.isBalancer(addr) || c.unreachableError(addr) != nil {
		return ""
	}

	// This keeps mayBalance from dialing yet again while the handshake waits. The tries that follow
	// soon after do not move the time, or they would put that off indefinitely.
	if time.Since(r.redialed) > retryAfterTimeout {
		r.redialed = time.Now()
	}
	return addr
}

// mayBeSlow reports whether to keep waiting for a connection that was accepted but is silent.
func (c *Conn) mayBeSlow(l *link) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	// A load balancer accepts connections even for a lost member. With TLS, a busy one would have
	// reported that the handshake is queued.
	limit := maxHandshakeWait
	if c.cfg.TLS != nil && c.isBalancer(l.addr) {
		limit = tryTimeout
	}
	return l.accepted.Load() && l.silence() > 0 && l.silence() < limit
}

// reopenFailed records a failed try for the next one. It returns the error for Open, or nil if Open
// should search first. The caller must hold mu.
func (c *Conn) reopenFailed(l *link, domain string, try reopenTry) error {
	r := &c.reconnect
	addr := l.addr

	switch {
	case try.silent: // the member may be lost
		r.redialed = time.Time{} // a balancer may have another backend
		c.unreachable[addr] = unreachable{err: try.err, until: time.Now().Add(retryAfterTimeout)}

	case try.timedOut: // the member seems to be only busy
		r.recordWait(domain, try)

	case !try.alive: // the connection failed, and the next try uses another standby
		c.unreachable[addr] = unreachable{err: try.err, until: time.Now().Add(retryAfterRefusal)}

	case domain == "" && c.mayBeStopping(addr, try.err):
		// The next try asks the standby, which is cheaper than a search that dials all other members.
		r.abandoned = addr
		r.refused = true
		return try.err

	default: // the member is not busy, but may be cut off from the others
		r.redialed = time.Time{}
		l.rejected.Store(true)
	}

	if try.timedOut { // no time is left for a search
		return errs.Errorf(leases.ErrUnavailable, "no serving node at %s (timed out); "+seeStatus, dialAddr(addr))
	}
	return nil
}

// recordWait records a try that timed out at a member that seems to be only busy.
func (r *reconnectState) recordWait(domain string, try reopenTry) {
	o := r.outages[domain]
	o.waits++
	o.queuedSince = cmp.Or(o.queuedSince, try.start)

	// If this member has sent nothing, return to the one that refused. It may have been about to lead.
	if domain == "" && r.refused && !try.received {
		r.abandoned = ""
		r.refused = false
		o.waits = 0
	}

	r.setOutage(domain, o)
}

// mayBeStopping reports whether the member that ended the last session has refused the next with err
// because it is still stopping, and is worth leaving without a search. The caller must hold mu.
func (c *Conn) mayBeStopping(addr string, err error) bool {
	r := &c.reconnect
	firstRefusal := addr == r.stopped && addr != r.abandoned
	return r.manyClients() && firstRefusal && !c.dependsOnBalancer(addr) && errors.Is(err, leases.ErrUnavailable)
}
