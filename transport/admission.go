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
// dialing them all, and stays away for a while if that member refuses its handshake.

// admission is the backoff of a new client. Conn.mu guards it.
type admission struct {
	refusals int
	retryAt  time.Time
	addr     string // of the latest refusal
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

// awaitBackoff returns the latest refusal if ctx ends before c may dial again.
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
			return busyError(a.addr)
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
	if refused {
		for _, idle := range c.backOff(l.addr) {
			idle.close()
		}
	}
	return busyError(l.addr)
}

// backOff starts a backoff. It returns the links to close, which gRPC would otherwise keep dialing.
func (c *Conn) backOff(addr string) (idle []*link) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := c.admission.refusals; !time.Now().Before(c.admission.retryAt) { // concurrent calls count once
		c.admission = admission{n + 1, time.Now().Add(retry.Refused(n, leases.Forever)), addr}
	}
	for key, l := range c.links {
		if l.refs == 0 && l.cc.GetState() != connectivity.Ready {
			idle = append(idle, l)
			delete(c.links, key)
		}
	}
	return idle
}

// refused reports whether the member was too busy for l's latest handshake.
func (l *link) refused() bool {
	err := l.lastErr.Load()
	return err != nil && errors.Is(*err, mux.ErrBusy)
}
