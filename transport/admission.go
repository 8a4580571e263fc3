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

// A new client has no lease to lose, so it yields to those that have. It waits for one busy member instead of
// dialing them all, and stays away for a while if that member refuses its handshake. After several refusals,
// it does so whenever it cannot open a session, because a failover has no CPU to spare for a crowd.

// admissionBackoff is the backoff of a new client. Conn.mu guards it.
type admissionBackoff struct {
	failures int // since the first refusal
	retryAt  time.Time
	err      error  // for calls that time out before retryAt
	addr     string // of the latest refused handshake; see also afterClientLimit
}

// crowdRefusals tells a lasting overload from a burst, in which a backoff would only use up the timeout.
const crowdRefusals = 3

// forgetRefusals is longer than any backoff, including the caller's at the client limit.
const forgetRefusals = time.Minute

func (a admissionBackoff) recentFailures() int {
	if time.Since(a.retryAt) > forgetRefusals {
		return 0
	}
	return a.failures
}

// isNew reports whether c has DialConfig.NewClient, and has had no session.
func (c *Conn) isNew() bool {
	ticket := c.ticket.Load()
	return ticket != nil && *ticket == admission.NoTicket
}

func busyError(addr string) error {
	cause := errors.Join(leases.ErrUnavailable, admission.ErrBusy)
	return errs.Advise(errs.Errorf(cause, "the member at %s is too busy for new clients", addr),
		"wait longer, or give the members more CPU")
}

// awaitBackoff returns the latest failure if ctx ends before c may dial again. With unlessConnected, it
// does not wait while c has a connection.
func (c *Conn) awaitBackoff(ctx context.Context, unlessConnected bool) error {
	for c.isNew() {
		c.mu.Lock()
		wait := time.Until(c.admission.retryAt)
		err := c.admission.err
		for _, l := range c.links {
			if wait > 0 && unlessConnected && l.ready() {
				wait = 0
			}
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

// postponeBusy makes s try the member that has refused a handshake last. Another may have time.
func (c *Conn) postponeBusy(s *search) {
	if !c.isNew() {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if a := c.admission; a.recentFailures() > 0 && slices.Contains(s.queue, a.addr) {
		s.add(a.addr, false)
	}
}

// afterClientLimit returns where the next search starts after the member at addr has reached its limit of clients.
// That limit may be the member's own, so after 4, 8, 16 and so on refusals, one search starts elsewhere. If a crowd
// did so sooner, its handshakes would reach a cluster that has just filled.
func (c *Conn) afterClientLimit(addr string) (next string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	a := &c.admission
	if n := a.recentFailures() + 1; n > crowdRefusals && n&(n-1) == 0 {
		a.addr = addr
		return ""
	}
	if a.addr == addr {
		a.addr = ""
	}
	return addr
}

// recordFailedOpen extends the backoff of a client that has been refused.
func (c *Conn) recordFailedOpen(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch a, n := &c.admission, c.admission.recentFailures(); {
	case leases.IsClientLimit(err): // the caller backs off, because it knows how long it can wait
		a.failures, a.retryAt = n+1, time.Now()
	case n >= crowdRefusals && !errors.Is(err, admission.ErrBusy) &&
		errs.IsAny(err, leases.ErrUnavailable, leases.ErrNoQuorum, leases.ErrNotLeader):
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

// backOff starts a backoff if c is new, and closes the unused links that gRPC would keep dialing. The
// caller must hold mu.
func (c *Conn) backOff(err error) {
	if !c.isNew() || c.ctx.Err() != nil {
		return
	}

	a := &c.admission
	n := c.admission.recentFailures()
	if !time.Now().Before(a.retryAt) { // concurrent calls count once
		a.failures, a.retryAt, a.err = n+1, time.Now().Add(retry.Refused(n, leases.Forever)), err
	}

	for key, l := range c.links {
		if next := l.replacement.Load(); next != nil && next.refused() && l.replacement.CompareAndSwap(next, nil) {
			c.running.Go(next.close) // the caller may be its dial
		}
		if l.refs == 0 && l.lastErr.Load() != nil {
			c.running.Go(l.close)
			delete(c.links, key)
		}
	}
}

// refused reports whether the member was too busy for l's latest handshake.
func (l *link) refused() bool {
	err := l.lastErr.Load()
	return err != nil && errors.Is(*err, admission.ErrBusy)
}
