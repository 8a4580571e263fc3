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
// first, the remaining leases are left to expire. The error lists up to ten and wraps ctx's cause.
//
// All of the client's goroutines have exited when Close returns, except one that is still in the
// log handler. Later calls wait for the first and return its result.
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
	c.cancelCalls(errClosed)
	all := c.activeLeases() // register rejects new leases from now on
	for _, l := range all {
		l.notifyClosing()
	}
	c.closeErr = drain(ctx, all)
	c.shutdown()
	c.flushLog(ctx)
	return c.closeErr
}

// notifyClosing wakes a pending acquire, and cancels the lease's context so that the application
// releases it.
func (l *Lease) notifyClosing() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.end(fmt.Errorf("%w: release the lease", errClosed))
	signal(l.wake)
}

// maxListedLeases limits the size of Close's error, since a client may hold many thousands of leases.
const maxListedLeases = 10

// drain waits until the leases have settled or ctx ends.
func drain(ctx context.Context, all []*Lease) error {
	var unsettled error
	count := 0
	for _, l := range all {
		select {
		case <-l.whenSettled():
			continue
		default:
		}
		select {
		case <-l.whenSettled():
		case <-ctx.Done():
			if count++; count == 1 {
				unsettled = l.unsettledError()
			} else if count <= maxListedLeases {
				unsettled = fmt.Errorf("%w; %w", unsettled, l.unsettledError())
			}
		}
	}
	if unsettled == nil {
		return nil
	}
	if count > maxListedLeases {
		unsettled = fmt.Errorf("%w; and %d more", unsettled, count-maxListedLeases)
	}
	return fmt.Errorf("close: %w: %w", unsettled, context.Cause(ctx))
}

// unsettledError describes a lease that Close leaves to expire.
func (l *Lease) unsettledError() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	reason := "no response to its release"
	switch {
	case (l.holder.Stage() == holder.Held || l.holder.NeedsRelease()) && !l.releasing:
		reason = "the application has not released it"
	case l.holder.Deadline() == 0:
		reason = "no response to its withdrawal"
	}
	return fmt.Errorf("lease %q (token %v) expires within %v: %s", l.Name(), l.holder.Token(), leases.AddDrift(l.req.TTL), reason)
}

// shutdown abandons the remaining leases and stops all goroutines and timers.
func (c *Client) shutdown() {
	for _, l := range c.activeLeases() {
		l.step(func(h *holder.Holder, _ clock.Instant) holder.Action { return h.Abandon(errClosed) })
	}
	c.mu.Lock()
	c.stopped = true
	c.mu.Unlock()
	c.stop(errClosed)
	c.running.Wait()
	c.deadlines.stop()
	c.timeouts.stop()
	c.renewer.stop()
	c.sessions.close()
	for _, k := range c.domains { // no lease can register any more
		k.close()
	}
	if c.conn != nil {
		if err := c.conn.Close(); err != nil {
			c.log.Warn("failed to close connection", "err", err)
		}
	}
}
