package transport

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/leases"
)

// This file is the client's side of docs/design/admission.md. After a failover, the members need
// their CPU for the TLS handshakes of lease holders. A new client has had no session, the stream over
// which leases are acquired, so it has no lease to lose, and yields to them. A member can turn it
// away in two ways: it refuses the handshake while it is busy, or the session if the cluster has
// reached its limit of clients.
//
// A new client waits for one busy member instead of dialing them all, and stays away for a while if
// that member refuses its handshake. After several refusals, it does so whenever it cannot open a
// session, because it is then probably part of a crowd.

const (
	// crowdRefusals tells a lasting overload from a burst, in which a backoff would only use up the
	// caller's timeout.
	crowdRefusals = 3
	// forgetRefusals is longer than any backoff, including the caller's at the client limit.
	forgetRefusals = time.Minute
)

// admissionBackoff is the backoff of a new client. Conn.mu guards it.
type admissionBackoff struct {
	failures int       // since the first refusal; read it with recentFailures
	retryAt  time.Time // when the client may dial again; zero before the first refusal
	err      error     // for calls that time out before retryAt
	addr     string    // the member that the next search tries last, or empty
}

func (a admissionBackoff) recentFailures() int {
	if time.Since(a.retryAt) > forgetRefusals {
		return 0
	}
	return a.failures
}

// isNew reports whether c has DialConfig.NewClient, and has had no session.
func (c *Conn) isNew() bool {
	// Dial stores NoTicket for a new client, and its first session replaces that.
	ticket := c.ticket.Load()
	return ticket != nil && *ticket == admission.NoTicket
}

func busyError(addr string) error {
	cause := errors.Join(leases.ErrUnavailable, admission.ErrBusy)
	err := errs.Errorf(cause, "the member at %s is too busy for new clients", addr)
	return errs.Advise(err, "wait longer, or give the members more CPU")
}

// backoffScope says whether a backoff applies to a call.
type backoffScope int

const (
	waitAlways          backoffScope = iota // for a session, which adds a client to the cluster
	waitUnlessConnected                     // for other calls, which are cheap without a handshake
)

// awaitBackoff waits until c may dial again. It returns the latest failure if ctx ends first.
func (c *Conn) awaitBackoff(ctx context.Context, scope backoffScope) error {
	for c.isNew() {
		c.mu.Lock()
		wait := time.Until(c.admission.retryAt)
		err := c.admission.err
		if wait > 0 && scope == waitUnlessConnected && c.hasReadyLink() {
			wait = 0
		}
		c.mu.Unlock()

		if wait <= 0 {
			break
		}

		select {
		case <-time.After(min(wait, time.Second)): // another call may be admitted meanwhile
		case <-ctx.Done():
			return err
		case <-c.ctx.Done():
			return errConnClosed
		}
	}
	return nil
}

// hasReadyLink reports whether c is connected to any member. The caller must hold mu.
func (c *Conn) hasReadyLink() bool {
	for _, l := range c.links {
		if l.ready() {
			return true
		}
	}
	return false
}

// postponeBusy makes s try the member that has refused this client last. Another may have time.
func (c *Conn) postponeBusy(s *search) {
	if !c.isNew() {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if a := c.admission; a.recentFailures() > 0 && slices.Contains(s.queue, a.addr) {
		s.moveToBack(a.addr)
	}
}

// afterClientLimit returns where the next search starts after the member at addr has reported the limit
// of clients. That is usually addr again, which needs no handshake.
//
// The limit may be the member's own, however. So after 4, 8, 16 and so on refusals, it returns "", and
// one search starts elsewhere. If a crowd did so sooner, its handshakes would reach a cluster that has
// just filled.
func (c *Conn) afterClientLimit(addr string) (next string) {
	c.mu.Lock()
	defer c.mu.Unlock()

	a := &c.admission
	refusals := a.recentFailures() + 1
	isPowerOfTwo := refusals&(refusals-1) == 0
	if refusals > crowdRefusals && isPowerOfTwo {
		a.addr = addr
		return ""
	}

	if a.addr == addr {
		a.addr = ""
	}
	return addr
}

// recordFailedOpen extends the backoff of a client that has been refused, after a search for a session
// has failed with err.
func (c *Conn) recordFailedOpen(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	a := &c.admission
	failures := a.recentFailures()

	// At the limit of clients, only count. The caller backs off, because it knows how long it can wait.
	if leases.IsClientLimit(err) {
		a.failures = failures + 1
		a.retryAt = time.Now()
		return
	}

	// A crowd must also stay away from a failover. A refused handshake has its backoff from recordRefusal.
	inCrowd := failures >= crowdRefusals
	noServingNode := errs.IsAny(err, leases.ErrUnavailable, leases.ErrNoQuorum, leases.ErrNotLeader)
	if inCrowd && noServingNode && !errors.Is(err, admission.ErrBusy) {
		c.backOff(errs.Errorf(leases.ErrUnavailable, "%v", err))
	}
}

// recordRefusal starts a backoff after a refused handshake, even if no search waits for it any more.
func (c *Conn) recordRefusal(addr string) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.admission.addr = addr
	c.backOff(busyError(addr))
}

// backOff starts a backoff if c is new. The caller must hold mu.
func (c *Conn) backOff(err error) {
	if !c.isNew() || c.ctx.Err() != nil {
		return
	}

	// Failures during a backoff are those of concurrent calls, and do not count again.
	a := &c.admission
	failures := a.recentFailures()
	if !time.Now().Before(a.retryAt) {
		a.failures = failures + 1
		a.retryAt = time.Now().Add(retry.Refused(failures, leases.Forever))
		a.err = err
	}

	// Close the failed links that have no users, or gRPC would keep dialing them. That happens in other
	// goroutines, because the caller may be the dial of one of them.
	for key, l := range c.links {
		// A replacement is a second dial to the same load balancer (balancer.go).
		if next := l.replacement.Load(); next != nil && next.refused() {
			if taken := l.replacement.CompareAndSwap(next, nil); taken {
				c.running.Go(next.close)
			}
		}

		if l.refs == 0 && l.lastErr.Load() != nil {
			c.running.Go(l.close)
			delete(c.links, key)
		}
	}
}
