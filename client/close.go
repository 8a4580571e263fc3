package client

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/internal/holder"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Close shuts the client down. It cancels pending calls and all lease contexts with
// leases.ErrClosed. Held leases are still renewed until Release is called or Run's function
// returns.
//
// Close waits until every lease is released and every pending attempt is withdrawn. If ctx ends
// first, the remaining leases are left to expire, and the error lists them and wraps ctx's cause.
//
// All of the client's goroutines have exited when Close returns. Later calls wait for the first and
// return its result.
func (c *Client) Close(ctx context.Context) error {
	c.mu.Lock()
	first := !c.closing
	c.closing = true
	c.mu.Unlock()
	if !first {
		select {
		case <-c.closed:
			return c.closeErr
		case <-ctx.Done():
			return fmt.Errorf("client is still closing: %w", context.Cause(ctx))
		}
	}
	defer close(c.closed)
	c.endWait(errClosed)
	all := c.all() // register rejects new leases from now on
	for _, l := range all {
		l.endWait(errClosed)
		l.closing()
	}
	c.closeErr = drain(ctx, all)
	c.shut()
	return c.closeErr
}

// notifyClosing cancels the lease's context so that the application releases it.
func (l *Lease) closing() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.end(fmt.Errorf("%w: release the lease", errClosed))
}

// drain waits until the leases have settled or ctx ends.
func drain(ctx context.Context, all []*Lease) error {
	var left error
	for _, l := range all {
		select {
		case <-l.settled:
			continue
		default:
		}
		select {
		case <-l.settled:
		case <-ctx.Done():
			if left == nil {
				left = l.left()
			} else {
				left = fmt.Errorf("%w; %w", left, l.left())
			}
		}
	}
	if left == nil {
		return nil
	}
	return fmt.Errorf("close: %w (%w)", left, context.Cause(ctx))
}

// unsettledError describes a lease that Close leaves to expire.
func (l *Lease) left() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	why := "no response to its release"
	switch {
	case (l.holder.Stage() == holder.Held || l.holder.Owed()) && !l.releasing:
		why = "the application has not released it"
	case l.holder.Deadline() == 0:
		why = "no response to its withdrawal"
	}
	return fmt.Errorf("lease %q (token %v) expires within %v: %s", l.Name(), l.holder.Token(), leases.AddDrift(l.claim.TTL), why)
}

// shutdown abandons the remaining leases and stops all goroutines and timers.
func (c *Client) shut() {
	for _, l := range c.all() {
		l.step(func(h *holder.Holder, _ clock.Instant) holder.Verdict { return h.Abandon(errClosed) })
	}
	c.mu.Lock()
	c.stopped = true
	c.mu.Unlock()
	c.stop(errClosed)
	c.running.Wait()
	c.deadlines.stop()
	c.silences.stop()
	c.renewer.stop()
	c.conversation.close()
	if c.conn != nil {
		if err := c.conn.Close(); err != nil {
			c.log.Warn("failed to close connection", "error", err)
		}
	}
}
