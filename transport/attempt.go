package transport

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/connectivity"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

const (
	// probeAfter is how long a call runs before its node is probed.
	probeAfter = 250 * time.Millisecond
	// rebalanceAfter limits how often a client dials a load balancer again while calls fail. Half of
	// the dials may reach a site that cannot serve, so a holder needs many before its lease runs out.
	rebalanceAfter = 250 * time.Millisecond
)

// errFrozen is the cause of a call that was canceled because its node failed a probe.
var errFrozen = fmt.Errorf("timed out after %v", probeAfter+tryTimeout)

// attempt is the part of a search at one address. A search (search.go) goes through the addresses
// until it finds a node that can serve a call.
//
// An attempt has three steps. connect waits for the link, which is the gRPC connection to the
// address. call makes the call. finish records the outcome, and decides whether to keep the link.
// A context named try ends with the attempt's own timeout, and ctx with the whole search.
//
// The search has a queue of addresses to try first. Its spare addresses come after those: the ones
// that only the members have named, and the frozen ones, whose node failed a health check in call.
//
// These timeouts apply, and all end with ctx at the latest:
//   - search.timeoutFor covers connect and call together. By default it is tryTimeout (1s), or 3s
//     for the last address.
//   - directTimeout (500ms) ends connect early at a silent address that is not configured.
//   - arbiterTimeout (12s) replaces the first for a slow call, once it is connected.
//   - queuedTimeout replaces the first while a busy member has queued a new client's handshake.
//   - Each health check gets a tryTimeout of its own.
type attempt struct {
	conn   *Conn
	search *search
	link   *link // the attempt owns one reference, and releases it on every path
}

// searchResult ends a search. The next search starts at addr, unless that is empty.
type searchResult struct {
	addr string
	err  error
}

// run connects, makes the call and releases the link. It returns nil if the search should go on.
func (a attempt) run(ctx context.Context, visit visitor) *searchResult {
	c := a.conn
	s := a.search
	l := a.link

	try, cancel := withTimeout(ctx, s.timeoutFor(ctx, l.addr))
	defer cancel()

	// The wait for the link can end without a call in three ways: a busy member holds back the
	// handshake, another address connects first, or this one has been silent for too long.
	dial := a.connect(try)
	if a.isHeldBack() {
		return a.awaitAdmission(ctx)
	}
	if dial.faster != "" {
		s.postpone(l.addr, dial.faster)
		c.releaseLink(l, keepLink)
		return nil
	}
	if dial.gaveUpAfter > 0 {
		err := &leases.UnavailableError{Reason: fmt.Sprintf("timed out after %v", dial.gaveUpAfter)}
		if dial.gaveUpAfter >= directTimeout { // a shorter wait says nothing about the address
			c.markUnreachable(s, l.addr, err, retryAfterTimeout)
		}
		return a.finish(try, failure{err: err, timedOut: true})
	}

	// A call that is expected to be slow gets more time once it is connected, because the health
	// checks in call detect a frozen node.
	if s.slow && l.ready() && !s.isFrozen(l.addr) {
		try, cancel = withTimeout(ctx, arbiterTimeout)
		defer cancel()
	}

	try, err := a.call(try, visit)
	return a.finish(try, failure{err: err})
}

// withTimeout is context.WithTimeout with a cause that names the timeout.
func withTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, d, fmt.Errorf("timed out after %v", d.Round(time.Millisecond)))
}

// isHeldBack reports whether a busy member has queued or refused the handshake of a new client, which
// is one that has had no session. It holds no lease, so it does not go on to other members (see
// admission.go).
func (a attempt) isHeldBack() bool {
	if !a.conn.isNew() {
		return false
	}
	return a.link.queued() || a.link.refused()
}

// awaitAdmission waits for a new client's queued handshake, and ends the search unless that completes.
func (a attempt) awaitAdmission(ctx context.Context) *searchResult {
	ctx, cancel := context.WithTimeout(ctx, queuedTimeout)
	defer cancel()

	l := a.link
	l.cc.WaitForStateChange(ctx, connectivity.Connecting)
	admitted := l.ready()
	refused := l.refused()
	a.conn.releaseLink(l, refused) // discard the link only if it was refused

	switch {
	case admitted: // put this address back at the front of the queue, to get a fresh timeout
		a.search.postpone(l.addr, l.addr)
		return nil
	case refused:
		return &searchResult{err: busyError(l.addr)}
	default: // the next search returns to the handshake, which may still be queued
		return &searchResult{addr: l.addr, err: busyError(l.addr)}
	}
}

// call runs visit, and gives up early if the node fails a health check meanwhile. That tells a frozen
// node from a slow call, however long the call may take. It returns the context of the visit, which
// ends with try.
func (a attempt) call(try context.Context, visit visitor) (context.Context, error) {
	c := a.conn
	s := a.search
	l := a.link

	// Giving up early helps only if there is something else to try, or a long timeout to cut short.
	c.mu.Lock()
	worthProbing := s.slow || len(s.queue)+len(s.spare) > 0 || c.mayBalance(l.addr)
	c.mu.Unlock()

	if !worthProbing || s.isFrozen(l.addr) {
		return try, visit(try, l, s)
	}

	try, abandon := context.WithCancelCause(try)
	probing, stopProbing := context.WithCancel(try)
	timer := time.AfterFunc(probeAfter, func() { l.probe(probing, abandon) })

	err := visit(try, l, s)
	timer.Stop()
	stopProbing()

	// The search returns to a frozen address last, and without a probe, because the network may be
	// slow or a balancer may pick another member.
	if err != nil && context.Cause(try) == errFrozen {
		s.frozen = append(s.frozen, l.addr)
		s.spare = append(s.spare, l.addr)
	}
	return try, err
}

// probe checks the node's health once per tryTimeout until ctx ends. It calls abandon if a check fails.
func (l *link) probe(ctx context.Context, abandon context.CancelCauseFunc) {
	for ctx.Err() == nil {
		check, cancel := context.WithTimeout(ctx, tryTimeout)
		_, err := healthv1.NewHealthClient(l.cc).Check(check, &healthv1.HealthCheckRequest{})

		// Waiting out the timeout spaces the checks. It also holds back a check that fails at once,
		// so the call always gets the time that errFrozen reports.
		<-check.Done()
		cancel()

		// A node that rejects the caller, or lacks the keys to verify its OIDC token, is not
		// frozen.
		responded := err == nil || isAccessError(err) || lacksKeys(err)
		if !responded && !contextDone(ctx) {
			abandon(errFrozen)
		}
	}
}

// finish releases the link, and records f in the search unless f.err is nil.
func (a attempt) finish(try context.Context, f failure) *searchResult {
	c := a.conn
	s := a.search
	l := a.link

	connected := l.ready()
	expired := contextDone(try)
	a.recordOnLink(f.err != nil && connected, expired)

	if f.err == nil {
		c.releaseLink(l, keepLink)
		return &searchResult{addr: l.addr}
	}

	// With redial, releaseLink discards the link, so that the next attempt dials again. A link that
	// has failed is replaced, and one that is still connecting is kept. A connected one is replaced
	// only after a timeout that may be the connection's fault, as opposed to the node's load: the
	// node has sent nothing lately, or a load balancer may pick a better one.
	redial := l.needsRedial(expired && c.suspect(l))

	// Two kinds of rejection may be temporary, so the caller must retry them. If the client's
	// certificate has a new name since the link connected, a new connection will present it. And if
	// an OIDC token has worked before, the next may just be late, or only this member's issuers may
	// be wrong.
	if errors.Is(f.err, leases.ErrDenied) && c.hasOldName(l) {
		f.err = errs.Errorf(leases.ErrUnavailable, "%v", f.err)
		redial = true
	}
	if errors.Is(f.err, leases.ErrUnauthenticated) && c.reached.Load() {
		f.err = errs.Advise(errs.Errorf(leases.ErrUnavailable, "%v", f.err), "check the token and the members' issuers")
	}

	c.releaseLink(l, redial)

	// The cluster has too many clients, and asking other members would only cost handshakes.
	if leases.IsClientLimit(f.err) {
		return &searchResult{addr: c.afterClientLimit(l.addr), err: f.err}
	}

	// Classify the failure for the search's error: the node's own response, or an address that stayed
	// silent without any error from the dial.
	f.addr = l.addr
	f.responded = connected && !expired
	if expired && errors.Is(f.err, leases.ErrUnavailable) && l.lastErr.Load() == nil {
		f.timedOut = true
	}

	// A discovered address that cannot be reached is normal, so it is reported only if nothing else is.
	unreachableSpare := !connected && !isAccessError(f.err) && s.isSpare(l.addr)
	if !unreachableSpare || len(s.failures) == 0 {
		s.recordFailure(f)
	}
	return nil
}

// recordOnLink counts the link's timeouts, and looks for another member behind a balancer if this one
// keeps rejecting calls. failed says that the call failed although the link is connected.
func (a attempt) recordOnLink(failed, expired bool) {
	l := a.link
	if failed && expired {
		l.timeouts.Add(1)
		return
	}

	// The referrer has redirected the call to the leader, and will be asked to forward it if the
	// leader is unreachable. It has neither served nor rejected the call yet, so nothing is
	// recorded.
	if a.search.referrer == l.addr {
		return
	}

	l.timeouts.Store(0)
	if !failed {
		return
	}

	// One rejection is tolerated, because Conn.reopen, which replaces a lost session, then asks the
	// member again, which may hold the request until a node serves. A member that rejects another
	// call may be cut off from the others. rejected is never reset; only a new link starts without
	// it.
	rejectedBefore := l.rejected.Swap(true)
	if rejectedBefore && time.Since(l.created) > rebalanceAfter {
		const noLag = 0 // rebalance allows for late timers, but only connect measures them
		a.conn.rebalance(l, noLag)
	}
}
