package transport

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
)

// A new client has no lease to lose, so it yields to those that have. It waits for one busy member instead of
// dialing them all, and stays away for a while if that member refuses its handshake. From then on, it does so
// after any failed search: a failover has no CPU to spare for a crowd that would be refused anyway.

// admission is the backoff of a new client. Conn.mu guards it.
type admission struct {
	failures int // since the first refusal
	retryAt  time.Time
	err      error // the latest failure
}

// isNew reports whether c has DialConfig.NewClient, and has had no session.
func (c *Conn) isNew() bool {
	ticket := c.ticket.Load()
	return ticket != nil && *ticket == mux.NoTicket
}

func busyError(addr string) error {
	return errs.Advise(errs.Errorf(leases.ErrUnavailable, "the member at %s is too busy for new clients", addr),
		"wait, or give the members more CPU")
}

// awaitBackoff returns the latest failure if ctx ends before c may dial again.
func (c *Conn) awaitBackoff(ctx context.Context) error {
	if !c.isNew() {
		return nil
	}
	c.mu.Lock()
	a := c.admission
	c.mu.Unlock()
	if wait := time.Until(a.retryAt); wait > 0 {
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			return a.err
		}
	}
	return nil
}

// awaitAdmission waits for the queued handshake of l, and returns an error unless it has completed. It releases l.
func (c *Conn) awaitAdmission(ctx context.Context, l *link) error {
	wait, cancel := context.WithTimeout(ctx, queuedTimeout)
	defer cancel()
	l.cc.WaitForStateChange(wait, connectivity.Connecting)
	admitted, refused := l.cc.GetState() == connectivity.Ready, l.refused()
	if c.releaseLink(l, refused); admitted {
		return nil
	}
	return busyError(l.addr)
}

// recordSearch updates the backoff of a new client with the result of a search.
func (c *Conn) recordSearch(err error) {
	c.mu.Lock()
	refused := c.admission.failures > 0
	switch {
	case err == nil:
		c.admission = admission{}
	case leases.IsClientLimit(err): // the caller backs off, because it knows how long it can wait
		c.admission.failures++
	}
	c.mu.Unlock()
	if refused && err != nil && !leases.IsClientLimit(err) {
		c.backOff(err)
	}
}

// backOff starts a backoff if c is new, and closes the unused links that gRPC would keep dialing.
func (c *Conn) backOff(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.isNew() || c.ctx.Err() != nil {
		return
	}
	if n := c.admission.failures; !time.Now().Before(c.admission.retryAt) { // concurrent calls count once
		c.admission = admission{n + 1, time.Now().Add(retry.Refused(n, leases.Forever)), err}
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
	return err != nil && errors.Is(*err, mux.ErrBusy)
}
