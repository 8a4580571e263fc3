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

// When a leader or site fails, all clients need a new session at once, and their TLS handshakes could
// outlast their leases. So each client keeps a second connection, the standby, and asks for its next
// session there (reopen.go).
//
// The node that opens a session offers the members that suit a standby: those at other sites, if
// there are any. The client can reach one at its own address, or through a configured load balancer.
// If the session already uses the only balancer, the client dials that again under a second name, its
// twin. A balancer may pick a member that was not offered, so the client checks where it has landed.
//
// chooseStandby orders the candidates. keepStandby runs beside each session, and checks them in turn.
//
// For example, a client has only the balancer lb:7420, and its session is at site A. The node offers
// b1 and b2 at site B, so the candidates are b1, b2 and the twin, lb:7420#2. If the client cannot
// reach b1 or b2 itself, it dials the twin until the balancer picks one of them, and keeps that
// connection.

const (
	// standbyDelay spares short commands the second connection.
	standbyDelay = time.Second
	// The standby is checked, and replaced if necessary, at random intervals between these limits. That
	// spreads the handshakes after a failure, and keeps the link from reaching idleTimeout.
	minStandbyCheck = 5 * time.Second
	maxStandbyCheck = 25 * time.Second
	// A standby whose connection was closed is replaced between these limits, or within twice the upper
	// one if there are many clients. In a rolling restart, that is before the next member stops, so the
	// leader's clients need no handshakes when it stops last.
	minStandbyRedial = 500 * time.Millisecond
	maxStandbyRedial = 4 * time.Second
	// maxStandbyDials is the number of failed checks in a row after which a balancer is assumed to
	// lead to no other site. It is then dialed only in one of redialEvery checks.
	maxStandbyDials = 10
	redialEvery     = 20
	// twinDials is how often one check dials the session's own balancer. That gets past the two members
	// of a site, if the balancer picks members in turn.
	twinDials = 3
	// twinDelay is how long those dials are postponed after a failure, if there are many clients. Each
	// standby costs two handshakes on average, which is too much for every step of a rolling restart.
	twinDelay = time.Minute
	// refreshEvery is the number of checks, about a minute, after which the members are read again. A
	// site that has returned then gets its standbys.
	refreshEvery = 4
)

// chooseStandby sets the candidates for the standby of s. They are the offered members, and the
// balancers that s does not use, or else the twin of the one that it does. The caller must hold mu.
func (c *Conn) chooseStandby(s *session, offered []string) {
	if !s.choosesStandby() {
		return
	}

	r := &c.reconnect
	r.forServingNode = s.domain == ""
	r.offered = offered[:min(len(offered), maxMembers)]

	// If the session is on a twin, searches must use that name too, to share its connection.
	candidates := slices.Clone(r.offered)
	c.addrs = slices.Clone(c.cfg.Addrs)
	for i, addr := range c.addrs {
		if addr == dialAddr(s.link.addr) {
			c.addrs[i] = s.link.addr
		} else if c.isBalancer(addr) {
			candidates = append(candidates, addr)
		}
	}

	r.twin = ""
	if noOtherBalancer := len(candidates) == len(r.offered); s.balanced && noOtherBalancer {
		r.twin = twin(s.link.addr)
		candidates = append(candidates, r.twin)
	}

	// The shuffle spreads the clients over equally good members.
	rand.Shuffle(len(candidates), func(i, j int) { candidates[i], candidates[j] = candidates[j], candidates[i] })
	slices.SortStableFunc(candidates, func(a, b string) int { return c.standbyRank(s, a) - c.standbyRank(s, b) })
	r.standbys = candidates
}

// standbyRank orders the candidates for the standby of s, lowest first. The caller must hold mu.
func (c *Conn) standbyRank(s *session, addr string) int {
	const (
		connected = iota
		restarted // a rolling restart has already passed it
		sameKind  // it is a balancer if s uses one, so the client can probably reach it too
		otherKind
		unsuitable
	)

	switch {
	case !c.reconnect.suits(addr):
		return unsuitable
	case c.connected(addr):
		return connected
	case addr == c.reconnect.stopped:
		return restarted
	case c.isBalancer(addr) == s.balanced:
		return sameKind
	default:
		return otherKind
	}
}

// choosesStandby reports whether the standby must suit s. A Conn has only one, and the session at the
// serving node takes precedence over those at the members that grant a domain's names. The caller
// must hold Conn.mu.
func (s *session) choosesStandby() bool { return s.domain == "" || !s.conn.reconnect.forServingNode }

// suits reports whether addr may be the standby. It is false for a balancer that has led to a member
// that was not offered.
func (r *reconnectState) suits(addr string) bool {
	member, checked := r.backends[addr]
	return !checked || slices.Contains(r.offered, member)
}

// standbyReady reports whether addr is connected and, if it is a balancer, known to lead to an offered
// member. The caller must hold mu.
func (c *Conn) standbyReady(addr string) bool {
	if !c.connected(addr) {
		return false
	}
	if !c.isBalancer(addr) {
		return true
	}

	l := c.links[addr]

	// The balancer may pick another member at each dial, so the last check counts only if no dial has
	// begun since. An abandoned link has been silent since the client gave up a session on it.
	verified := l.verifiedDial.Load() == l.dials.Load()
	return verified && !l.abandoned() && c.reconnect.suits(addr)
}

// dependsOnBalancer reports whether the client has no quicker way to leave the member at addr than to
// dial addr again. The caller must hold mu.
func (c *Conn) dependsOnBalancer(addr string) bool {
	if !c.isBalancer(addr) {
		return false
	}

	standbys := c.reconnect.standbys
	hasStandby := len(standbys) > 0 && standbys[0] != addr && c.standbyReady(standbys[0])
	return !hasStandby
}

// dependsOnBalancer is like that of Conn. A domain's session does not count on the standby, which
// another session may have chosen at its own site. The caller must hold Conn.mu.
func (s *session) dependsOnBalancer() bool {
	if !s.balanced {
		return false
	}
	return !s.choosesStandby() || s.conn.dependsOnBalancer(s.link.addr)
}

// keepStandby keeps the standby connected until the session ends. If soon is set, the first check is
// after standbyDelay.
func (s *session) keepStandby(soon bool) {
	failures := 0 // checks in a row that found no standby
	for checks := 1; ; checks++ {
		delay := minStandbyCheck + rand.N(maxStandbyCheck-minStandbyCheck)
		if soon && checks == 1 {
			delay = standbyDelay
		}
		if !s.awaitStandbyCheck(delay) {
			return
		}

		// A check finds a standby, fails, or is postponed by twinDelay, which leaves the count alone.
		redial := failures < maxStandbyDials || checks%redialEvery == 0
		found, postponed := s.conn.checkStandbys(s.stream.Context(), redial)
		failed := !found && !postponed
		if found {
			failures = 0
		} else if failed {
			failures++
		}

		outOfDials := failures == maxStandbyDials && !postponed
		if outOfDials && s.balanced && s.Err() == nil {
			s.conn.cfg.Log.Warn("no standby connection, so leases can end if this member or its site goes silent: "+
				"turn off the load balancer's session affinity, or add an address at another site",
				"addr", dialAddr(s.link.addr))
		}

		if failed || checks%refreshEvery == 0 {
			s.refreshMembers()
		}
	}
}

// awaitStandbyCheck waits for delay, or until a standby that is lost meanwhile should be replaced. It
// returns false if the session ends.
func (s *session) awaitStandbyCheck(delay time.Duration) bool {
	due := time.Now().Add(delay)
	if lost := s.conn.awaitStandbyLoss(s.stream.Context(), delay); lost {
		limit := min(max(maxStandbyRedial, s.info.ReconnectTime), 2*maxStandbyRedial)
		due = time.Now().Add(minStandbyRedial + rand.N(limit-minStandbyRedial))
	}

	return s.sleep(time.Until(due))
}

// awaitStandbyLoss reports whether the standby is connected, and loses that connection within limit.
func (c *Conn) awaitStandbyLoss(ctx context.Context, limit time.Duration) bool {
	var l *link
	c.mu.Lock()
	if addrs := c.reconnect.standbys; len(addrs) > 0 && c.connected(addrs[0]) {
		l = c.links[addrs[0]]
	}
	c.mu.Unlock()

	if l == nil {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if changed := l.cc.WaitForStateChange(ctx, connectivity.Ready); !changed {
		return false
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	c.reconnect.disturbed = time.Now()
	return true
}

// refreshMembers learns of members that were added or replaced. Only the first response of a session
// offers standbys, so it opens and closes another session.
func (s *session) refreshMembers() {
	c := s.conn
	ctx, cancel := context.WithTimeout(s.stream.Context(), lastTryTimeout)
	defer cancel()

	ctx = metadata.AppendToOutgoingContext(ctx, wire.ForwardHeader, "true")
	_, opened, err := c.openStream(ctx, s.link, leases.NewID(), noDomain)
	if err != nil {
		return
	}
	if len(opened.Standbys) == 0 {
		return
	}

	c.learnMembers(opened.Members)

	c.mu.Lock()
	defer c.mu.Unlock()

	c.chooseStandby(s, opened.Standbys)
	c.reconnect.estimate = time.Duration(opened.ReconnectTimeMs) * time.Millisecond
}

// checkStandbys makes the first candidate at which a suitable member responds the standby. It reports
// whether it found one, and whether twinDelay has postponed a dial. ctx ends with the session. redial
// allows new connections to a balancer that has led to an unsuitable member.
func (c *Conn) checkStandbys(ctx context.Context, redial bool) (found, postponed bool) {
	r := &c.reconnect

	c.mu.Lock()
	candidates := r.standbys
	twin := r.twin

	// With many clients, the twin is not dialed soon after the loss of a session or standby.
	needsTwin := twin != "" && !c.connected(twin)
	postponed = needsTwin && r.manyClients() && time.Since(r.disturbed) < twinDelay

	// If the client seems to reach the members only through its balancer, it dials their own addresses
	// no more often than the twin.
	mayDialTwin := redial && !postponed
	skipMembers := twin != "" && r.membersFailed && !mayDialTwin
	c.mu.Unlock()

	for i, addr := range candidates {
		if addr == twin && postponed {
			continue
		}
		if skipMembers && c.isAdvertised(addr) {
			continue
		}

		dials := 1
		if addr == twin && redial {
			dials = twinDials
		}
		if !c.findStandbyAt(ctx, addr, dials, redial) {
			continue
		}

		c.mu.Lock()
		if ctx.Err() == nil { // otherwise the next session may have chosen its own candidates
			r.standbys = rotated(candidates, i)
		}
		c.mu.Unlock()

		return true, postponed
	}

	return false, postponed
}

// findStandbyAt repeats checkStandby, up to the given number of dials, while addr leads to an
// unsuitable member.
func (c *Conn) findStandbyAt(ctx context.Context, addr string, dials int, redial bool) bool {
	for i := 0; i < dials && ctx.Err() == nil; i++ {
		if c.checkStandby(ctx, addr, redial) {
			return true
		}

		c.mu.Lock()
		suits := c.reconnect.suits(addr)
		c.mu.Unlock()

		if suits { // the check failed for another reason
			break
		}
	}

	return false
}

// checkStandby reports whether a suitable member responds at addr, and connects if necessary. If redial
// is set, it closes a connection that does not suit, unless another call is using it.
func (c *Conn) checkStandby(ctx context.Context, addr string, redial bool) bool {
	l, err := c.acquireLink(addr)
	if err != nil {
		return false
	}

	check, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()

	// Verifying the cluster also records which member a balancer has picked.
	c.mu.Lock()
	needsVerifying := c.isBalancer(addr) || c.isAdvertised(addr)
	c.mu.Unlock()

	_, err = healthv1.NewHealthClient(l.cc).Check(check, &healthv1.HealthCheckRequest{})
	if err == nil && needsVerifying {
		err = c.verifyCluster(check, l)
	}

	c.mu.Lock()
	suits := c.reconnect.suits(addr)
	unshared := l.refs == 1
	if c.isAdvertised(addr) && ctx.Err() == nil {
		c.reconnect.membersFailed = err != nil
	}
	c.mu.Unlock()

	// If the session has ended meanwhile, keep the link in any case. The next session may need it.
	tryAnother := !suits && redial && unshared
	discard := err != nil || tryAnother
	c.releaseLink(l, discard && ctx.Err() == nil)

	return err == nil && suits
}
