package transport

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
)

// When a leader or site fails, all clients need a new session at once. To need no handshake then, each
// keeps a standby connection to a member at another site, at its own address or at a configured one.
const (
	// standbyDelay spares short commands the second connection.
	standbyDelay = time.Second
	// The standby is checked, and replaced if necessary, at random intervals between these limits. That
	// spreads the handshakes after a failure, and keeps the link from reaching idleTimeout.
	minStandbyCheck = 5 * time.Second
	maxStandbyCheck = 25 * time.Second
	// A standby whose connection was closed is replaced between these limits, or within twice the upper one if
	// there are many clients. In a rolling restart, that is before the next member stops, so the leader's clients
	// need no handshakes when it stops last.
	minStandbyRedial = 500 * time.Millisecond
	maxStandbyRedial = 4 * time.Second
	// maxStandbyDials is the number of failed checks in a row after which a balancer is assumed to
	// lead to no other site. It is then dialed only in one of redialEvery checks.
	maxStandbyDials = 10
	redialEvery     = 20
	// twinDials is how often one check dials the session's own balancer. That gets past two members in turn.
	twinDials = 3
	// twinDelay is how long many clients wait with those dials after a failure. Each standby costs them two
	// handshakes on average, which is too much for every step of a rolling restart.
	twinDelay = time.Minute
	// refreshEvery is the number of checks, about a minute, after which the members are read again. A site
	// that has returned then gets its standbys.
	refreshEvery = 4
)

// reconnectState is what a Conn needs to replace its session. Conn.mu guards it.
type reconnectState struct {
	standbys       []string  // the addresses that may be the standby, which is the first; nil before any session
	offered        []string  // the members that suit a standby, by their own addresses
	twin           string    // of the session's address, if that is the only balancer
	disturbed      time.Time // when the standby, or the session that chose it, last ended
	abandoned      string    // where the client itself closed its last session, or was refused the next
	refused        bool      // it was refused there
	stopped        string    // where a session last broke or lost its leader; later sessions keep it
	redialed       time.Time // when the client replaced a broken connection to a balancer; kept too
	forServingNode bool      // that node's session chose the standbys, so a domain's session keeps them

	membersFailed bool // the latest check of an advertised address failed

	estimate time.Duration // the latest leases.Info.ReconnectTime

	backends map[string]string           // by configured address, the member that its latest check reached
	outages  map[string]outage           // by domain, or "" for the serving node
	pending  map[pendingKey]*pendingOpen // those that no try waits for
}

// chooseStandby orders the offered members, and the balancers that s does not use, or else a twin. It prefers an
// address that is connected, then one that a rolling restart has already passed, and then one of the kind that s
// could reach. The caller must hold mu.
func (c *Conn) chooseStandby(s *session, offered []string) {
	r := &c.reconnect
	if !s.choosesStandby() {
		return
	}

	r.forServingNode, r.offered = s.domain == "", offered[:min(len(offered), maxMembers)]
	addrs := slices.Clone(r.offered)
	c.addrs = slices.Clone(c.cfg.Addrs)
	r.twin = ""
	for i, addr := range c.addrs {
		if addr == dialAddr(s.link.addr) {
			c.addrs[i] = s.link.addr
		} else if c.isBalancer(addr) {
			addrs = append(addrs, addr)
		}
	}
	if s.balanced && len(addrs) == len(r.offered) {
		r.twin = twin(s.link.addr)
		addrs = append(addrs, r.twin)
	}

	rank := func(addr string) int {
		switch {
		case !r.suits(addr):
			return 4
		case c.connected(addr):
			return 0
		case addr == r.stopped:
			return 1
		case c.isBalancer(addr) == s.balanced:
			return 2
		}
		return 3
	}

	rand.Shuffle(len(addrs), func(i, j int) { addrs[i], addrs[j] = addrs[j], addrs[i] })
	slices.SortStableFunc(addrs, func(a, b string) int { return rank(a) - rank(b) })
	r.standbys = addrs
}

// choosesStandby reports whether the standby must suit s. The caller must hold Conn.mu.
func (s *session) choosesStandby() bool { return s.domain == "" || !s.conn.reconnect.forServingNode }

// suits reports false for a balancer that has led to a member that was not offered.
func (r *reconnectState) suits(addr string) bool {
	member, checked := r.backends[addr]
	return !checked || slices.Contains(r.offered, member)
}

// dependsOnBalancer reports whether the client has no quicker way to leave the member at addr than to dial addr
// again. The caller must hold mu.
func (c *Conn) dependsOnBalancer(addr string) bool {
	r := &c.reconnect
	return c.isBalancer(addr) && (len(r.standbys) == 0 || r.standbys[0] == addr || !c.standbyReady(r.standbys[0]))
}

// dependsOnBalancer is like that of Conn. A domain's session does not count on the standby, which
// another session may have chosen at its own site. The caller must hold Conn.mu.
func (s *session) dependsOnBalancer() bool {
	return s.balanced && (!s.choosesStandby() || s.conn.dependsOnBalancer(s.link.addr))
}

// standbyReady reports whether addr is connected and, if it is a balancer, known to lead to an offered member. The
// caller must hold mu.
func (c *Conn) standbyReady(addr string) bool {
	if connected := c.connected(addr); !connected || !c.isBalancer(addr) {
		return connected
	}
	l := c.links[addr]
	return !l.abandoned() && l.verifiedDial.Load() == l.dials.Load() && c.reconnect.suits(addr)
}

// connected reports whether a call to addr needs no handshake. The caller must hold mu.
func (c *Conn) connected(addr string) bool {
	l := c.links[addr]
	return l != nil && l.ready()
}

// keepStandby keeps the standby connected until the session ends. If soon is set, it starts after standbyDelay.
func (s *session) keepStandby(soon bool) {
	for checks, failures := 1, 0; ; checks++ {
		delay := minStandbyCheck + rand.N(maxStandbyCheck-minStandbyCheck)
		if soon && checks == 1 {
			delay = standbyDelay
		}
		due := time.Now().Add(delay)
		if s.conn.awaitStandbyLoss(s.stream.Context(), delay) {
			limit := min(max(maxStandbyRedial, s.info.ReconnectTime), 2*maxStandbyRedial)
			due = time.Now().Add(minStandbyRedial + rand.N(limit-minStandbyRedial))
		}
		select {
		case <-time.After(time.Until(due)):
		case <-s.done:
			return
		}
		redial := failures < maxStandbyDials || checks%redialEvery == 0
		found, postponed := s.conn.checkStandbys(s.stream.Context(), redial)
		if found {
			failures = 0
		} else if !postponed {
			failures++
		}
		if failures == maxStandbyDials && !postponed && s.balanced && s.Err() == nil {
			s.conn.cfg.Log.Warn("no standby connection, so leases can end if this member or its site goes silent: "+
				"turn off the load balancer's session affinity, or add an address at another site",
				"addr", dialAddr(s.link.addr))
		}

		failed := !found && !postponed
		if failed || checks%refreshEvery == 0 {
			s.refreshMembers()
		}
	}
}

// awaitStandbyLoss reports whether the standby is connected, and loses that connection within limit.
func (c *Conn) awaitStandbyLoss(ctx context.Context, limit time.Duration) bool {
	var l *link
	c.mu.Lock()
	if addrs := c.reconnect.standbys; len(addrs) > 0 && c.connected(addrs[0]) {
		l = c.links[addrs[0]]
	}

	c.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if l == nil || !l.cc.WaitForStateChange(ctx, connectivity.Ready) {
		return false
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.reconnect.disturbed = time.Now()
	return true
}

// refreshMembers opens and closes another session, to learn of members that were added or replaced.
func (s *session) refreshMembers() {
	ctx, cancel := context.WithTimeout(s.stream.Context(), lastTryTimeout)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, wire.ForwardHeader, "true")
	_, opened, err := s.conn.openStream(ctx, s.link, leases.NewID(), "")
	if err != nil || len(opened.Standbys) == 0 {
		return
	}
	s.conn.learnMembers(opened.Members)
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	s.conn.chooseStandby(s, opened.Standbys)
	s.conn.reconnect.estimate = time.Duration(opened.ReconnectTimeMs) * time.Millisecond
}

// checkStandbys reports whether a suitable member responds, and whether twinDelay has postponed a dial. The first
// such member becomes the standby.
func (c *Conn) checkStandbys(session context.Context, redial bool) (found, postponed bool) {
	c.mu.Lock()
	r := &c.reconnect
	addrs := r.standbys
	twin := r.twin
	postponed = twin != "" && !c.connected(twin) && r.estimate > 0 && time.Since(r.disturbed) < twinDelay
	// Members that the client seems to reach only through its balancer are dialed no more often than the twin.
	skipMembers := twin != "" && r.membersFailed && (postponed || !redial)
	c.mu.Unlock()

	for i, addr := range addrs {
		if addr == twin && postponed || skipMembers && c.isAdvertised(addr) {
			continue
		}

		dials := 1
		if addr == twin && redial {
			dials = twinDials
		}
		if !c.findStandbyAt(session, addr, dials, redial) {
			continue
		}

		c.mu.Lock()
		if session.Err() == nil {
			r.standbys = slices.Concat(addrs[i:], addrs[:i])
		}
		c.mu.Unlock()

		return true, postponed
	}

	return false, postponed
}

// findStandbyAt repeats checkStandby, up to the given number of dials, while addr leads to an unsuitable member.
func (c *Conn) findStandbyAt(session context.Context, addr string, dials int, redial bool) bool {
	for i := 0; i < dials && session.Err() == nil; i++ {
		if c.checkStandby(session, addr, redial) {
			return true
		}

		c.mu.Lock()
		suits := c.reconnect.suits(addr)
		c.mu.Unlock()

		if suits {
			break
		}
	}

	return false
}

// checkStandby calls addr, which connects if necessary. If redial is set, it closes a connection that does not suit.
func (c *Conn) checkStandby(session context.Context, addr string, redial bool) bool {
	l, err := c.acquireLink(addr)
	if err != nil {
		return false
	}

	ctx, cancel := context.WithTimeout(session, handshakeTimeout)
	defer cancel()
	c.mu.Lock()
	balanced := c.isBalancer(addr)
	c.mu.Unlock()
	_, err = healthv1.NewHealthClient(l.cc).Check(ctx, &healthv1.HealthCheckRequest{})
	if err == nil && (balanced || c.isAdvertised(addr)) {
		err = c.verifyCluster(ctx, l)
	}

	c.mu.Lock()
	suits := c.reconnect.suits(addr)
	unused := l.refs == 1
	if c.isAdvertised(addr) && session.Err() == nil {
		c.reconnect.membersFailed = err != nil
	}

	c.mu.Unlock()
	c.releaseLink(l, (err != nil || !suits && redial && unused) && session.Err() == nil)
	return err == nil && suits
}
