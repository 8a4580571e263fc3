package transport

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// A session is the gRPC stream over which a client acquires, renews and releases leases (session.go).
// This file opens one, and records in the Conn how it began and ended. Leases outlive the stream, so
// a client whose session ends calls Open again, and must succeed before they expire. What was
// recorded then decides which member it asks first (reopen.go).
//
// An empty domain stands for the serving node, which grants all names that are not delegated.

type sessionStream = grpc.BidiStreamingClient[coorddv1.SessionRequest, coorddv1.SessionResponse]

// Open opens a session at the serving node, or at the delegate of domain if that is not empty. The
// session passes its events to on.
//
// Open tries each address for about a second and follows redirects. An address that is slow to
// connect loses its turn. If the serving node or delegate is unreachable, another member forwards the
// session. So does a member to which many clients reconnect at once.
//
// If the domain has no delegate, the first configured address that responds becomes it. However, if
// the domain's session has just ended, the member to which the client reconnects may take it.
func (c *Conn) Open(ctx context.Context, id leases.ID, domain string, on func(leases.Event)) (leases.Session, error) {
	if id.IsZero() {
		return nil, &leases.InvalidError{Field: "session", Value: "zeros", Want: "16 random bytes"}
	}
	if domain != "" {
		if err := leases.ValidateDomain(domain); err != nil {
			return nil, err
		}
	}

	// Try to avoid a search, which may need a handshake with every member.
	opened, err := c.reopen(ctx, id, domain, on)
	if err != nil {
		return nil, err
	}
	if opened != nil {
		return opened, nil
	}

	if err := c.awaitBackoff(ctx, waitAlways); err != nil {
		return nil, err
	}

	err = c.searchFor(ctx, domain, func(ctx context.Context, l *link, _ *search) error {
		var err error
		opened, err = c.open(ctx, l, id, domain, on)
		return err
	})
	if err != nil {
		c.recordFailedOpen(err)
		return nil, err
	}
	return opened, nil
}

// open opens a session at the address of l.
func (c *Conn) open(
	ctx context.Context, l *link, id leases.ID, domain string, on func(leases.Event),
) (*session, error) {
	return c.openFor(ctx, l, id, domain, func() func(leases.Event) { return on })
}

// openFor is like open, for a caller that does not have the event handler yet (see pendingOpen). Once
// the node has responded, it calls claim for the handler. claim may block until ctx ends.
func (c *Conn) openFor(
	ctx context.Context, l *link, id leases.ID, domain string, claim func() func(leases.Event),
) (*session, error) {
	second := c.acquireSessionLink(l)
	if second == nil {
		return c.openOnLink(ctx, l, id, domain, claim)
	}

	s, err := c.openOnLink(ctx, second, id, domain, claim)
	discard := err != nil && second.needsRedial(c.suspect(second))
	c.releaseLink(second, discard)
	return s, err
}

// openOnLink is openFor once the link has been chosen.
func (c *Conn) openOnLink(
	ctx context.Context, l *link, id leases.ID, domain string, claim func() func(leases.Event),
) (*session, error) {
	// The stream outlives ctx, which can cancel it only until stop is called.
	streamCtx, cancel := context.WithCancelCause(c.ctx)
	stop := context.AfterFunc(ctx, func() { cancel(context.Cause(ctx)) })

	// Read the token before the stream does, so that refreshToken cannot miss a change.
	token := c.cfg.TLS.token()
	stream, opened, err := c.openStream(withHeaders(streamCtx, ctx), l, id, domain)
	if err != nil {
		stop()
		cancel(nil)
		return nil, l.openError(ctx, err)
	}

	on := claim()
	inTime := stop()
	if !inTime || ctx.Err() != nil {
		cancel(nil)
		return nil, l.openError(ctx, nil)
	}

	info, err := wire.FromOpened(opened)
	if err != nil {
		cancel(nil)
		return nil, err
	}
	if err := c.pinCluster(info.Cluster); err != nil {
		cancel(nil)
		return nil, err
	}

	s := &session{
		conn:     c,
		link:     l,
		domain:   domain,
		stream:   stream,
		cancel:   cancel,
		info:     info,
		on:       on,
		wake:     make(chan struct{}, 1),
		done:     make(chan struct{}),
		inFlight: make(map[uint64]*call),
	}
	s.renewInterval.Store(opened.RenewIntervalMs)

	c.learnMembers(opened.Members)

	// A ticket gives the client's later handshakes priority at a busy member. A new client, which has
	// had no session so far, yields to those (admission.go).
	if opened.ReconnectTicket != "" || c.isNew() { // even without a ticket, the client is no longer new
		c.ticket.Store(&opened.ReconnectTicket)
	}

	if !c.startSession(s, token, opened.Standbys) {
		cancel(nil)
		return nil, errConnClosed
	}
	return s, nil
}

// openStream opens the stream and reads the first response.
func (c *Conn) openStream(
	ctx context.Context, l *link, id leases.ID, domain string,
) (sessionStream, *coorddv1.Opened, error) {
	if c.isNew() {
		ctx = metadata.AppendToOutgoingContext(ctx, wire.NewClientHeader, "true")
	}

	stream, err := coorddv1.NewCoorddClient(l.cc).Session(ctx)
	if err != nil {
		return nil, nil, err
	}

	// A failed Send returns only EOF. Recv returns the real error.
	stream.Send(&coorddv1.SessionRequest{
		Open: &coorddv1.Open{Session: id[:], Cluster: c.pinnedCluster(), Domain: domain},
	})

	first, err := stream.Recv()
	if err != nil {
		return nil, nil, err
	}
	if first.GetStatus().GetCode() != coorddv1.Code_CODE_UNSPECIFIED {
		return nil, nil, wire.FromStatus(first.Status)
	}
	if first.Opened == nil {
		return nil, nil, &leases.UnavailableError{Reason: "malformed response: session was not opened"}
	}
	return stream, first.Opened, nil
}

// openError converts an error from opening a stream. A nil err means that ctx was done first.
func (l *link) openError(ctx context.Context, err error) error {
	if errors.Is(err, leases.ErrClosed) || errors.Is(err, leases.ErrUnknownOutcome) {
		// It is the node that closed, not this client, and opening has no side effects.
		return errs.Errorf(leases.ErrUnavailable, "%v", err)
	}
	if _, fromGRPC := status.FromError(err); err != nil && !fromGRPC {
		return err // already decoded
	}
	return l.connectError(ctx, err)
}

// startSession records that s is open, and starts its goroutines. token is the OIDC token that opened
// it, if any, and standbys are the members that the node offers for a second connection. It returns
// false if c is closed.
func (c *Conn) startSession(s *session, token string, standbys []string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.ctx.Err() != nil {
		return false
	}

	l := s.link
	l.timeouts.Store(0)
	s.balanced = c.isBalancer(l.addr)

	// The outage, which is the time since the previous session ended, is over. Forget which member to
	// avoid.
	r := &c.reconnect
	if s.domain == "" {
		c.avoid = ""
		r.abandoned = ""
		r.refused = false
	}
	delete(r.outages, s.domain)
	r.cancelPending(s.domain)
	r.estimate = s.info.ReconnectTime

	// Prepare for the next one with a standby, a spare connection to another member. After a
	// failover, it is connected at once only if that takes a single handshake from each of a few
	// clients.
	if !c.cfg.Direct && len(standbys) > 0 {
		firstSession := r.standbys == nil
		affordable := !r.manyClients() && !s.balanced
		c.chooseStandby(s, standbys)
		c.running.Go(func() { s.keepStandby(firstSession || affordable) })

		if s.inFallbackMode() && s.domain == "" {
			s.sent = make(chan struct{}, 1)
			c.running.Go(s.leaveIfStalled)
		}
	}

	// Under overload, a member guarantees only a few sessions to each connection of a client. Once
	// the link has that many, take it out of the pool, so that later calls get a new one.
	l.refs++
	l.sessions++
	full := !c.cfg.Direct && l.sessions >= admission.OwnCalls
	if full && c.links[l.key] == l {
		delete(c.links, l.key)
	}

	c.running.Go(s.send)
	c.running.Go(s.receive)
	if token != "" {
		c.running.Go(func() { s.refreshToken(token) })
	}

	c.cfg.Log.Debug("session opened", "node", s.info.Node, "addr", l.addr)
	return true
}

// policyChanged reports whether a member ended a stream only to apply a new policy. The client must
// return to that member. If all clients dialed the others at once, the handshakes could outlast leases.
func policyChanged(err error) bool { return errors.Is(err, leases.CausePolicyChanged) }

// gaveUp reports whether the client itself has ended a session with err.
func gaveUp(err error) bool { return errs.IsAny(err, leases.ErrClosed, errStalled) }

// sessionEnded records why s ended, for the next Open, and releases its link.
func (c *Conn) sessionEnded(s *session, err error) {
	l := s.link

	// A client closes its session after a timeout. If the node is only busy, a new connection would
	// queue behind all other handshakes. So the link stays until it times out again without any data.
	closed := gaveUp(err)
	if closed {
		l.markAbandoned()
	}

	c.mu.Lock()
	l.sessions--
	if s.choosesStandby() {
		c.reconnect.disturbed = time.Now()
	}

	// The exception is a client that can reach another member only by dialing its balancer again.
	balanced := s.dependsOnBalancer()
	redial := closed && balanced && c.mayBalance(l.addr)

	switch {
	// The member is healthy, so no outage begins and the client returns to it.
	case policyChanged(err):
		if s.domain == "" {
			c.first = l.addr
		}
	case s.domain != "":
		c.delegateLost(s, closed)
	default:
		c.servingNodeLost(l, err, balanced)
	}
	c.mu.Unlock()

	c.cfg.Log.Debug("session ended", "node", s.info.Node, "addr", l.addr, "err", err)

	// A member knows the client by the certificate of the connection. If that has a new name by now,
	// the new policy may be meant for it, which needs a new connection.
	discard := l.needsRedial(redial)
	if !discard && policyChanged(err) {
		discard = c.hasOldName(l)
	}
	c.releaseLink(l, discard)
}

// delegateLost begins an outage for the domain of s. closed says that the client itself closed s.
// The caller must hold mu.
func (c *Conn) delegateLost(s *session, closed bool) {
	delete(c.delegates, s.domain)

	o := outage{began: time.Now(), link: s.link}
	if closed {
		o.abandoned = s.link.addr
	}
	c.reconnect.setOutage(s.domain, o)
}

// servingNodeLost begins an outage for the serving node, whose session on l ended with err, and
// steers the next search away from l. The caller must hold mu.
func (c *Conn) servingNodeLost(l *link, err error, dependsOnBalancer bool) {
	c.avoid = l.addr
	c.first = ""
	c.reconnect.setOutage("", outage{began: time.Now(), link: l})

	// A leader hands over before it stops, so a loss of leadership also suggests a restart.
	handedOver := errors.Is(err, leases.ErrNotLeader) && !dependsOnBalancer
	switch {
	case gaveUp(err):
		c.reconnect.abandoned = l.addr
	case errors.Is(err, leases.ErrUnavailable), handedOver:
		c.reconnect.stopped = l.addr
	}

	if redirect, ok := errors.AsType[*leases.NotLeaderError](err); ok {
		c.first = redirect.Leader
	}
}
