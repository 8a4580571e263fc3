package client

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// closeTimeout limits Close if its context has no deadline.
const closeTimeout = 10 * time.Second

// Close releases the client's leases and shuts it down. It cancels pending calls and all lease
// contexts with [leases.ErrClosed].
//
// A lease from Acquire or TryAcquire is released at once, so stop its work first, or acquire it with
// [WithManualRelease]. A lease under Run or Elect is renewed until the function or loop body returns,
// and released then. The same holds for a part of Share, and for a run of Cron, which Close
// interrupts. To let that run finish, first cancel the context of Cron and wait for it to return.
//
// Close waits for the releases until ctx ends, or for 10s if ctx has no deadline. It starts none if
// ctx has already ended. The error lists up to ten remaining leases and wraps the cause of the
// timeout. Those leases expire, unless work is still running under Run or Elect: then the client
// keeps renewing, and finishes closing in the background when the work has stopped.
//
// In all other cases the client's goroutines have exited when Close returns, except one that is
// still in the log handler. Later calls wait for the first and return its result.
func (c *Client) Close(ctx context.Context) error {
	c.mu.Lock()
	first := !c.closing
	c.closing = true
	domains := slices.Collect(maps.Values(c.domains))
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

	if _, ok := ctx.Deadline(); !ok {
		cause := fmt.Errorf("%w after %v", context.DeadlineExceeded, closeTimeout)
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, closeTimeout, cause)
		defer cancel()
	}

	// End the application's calls. Leases that a member in this process has granted (direct.go) are
	// missing from the active leases until they are tracked. So stop such grants, and then track
	// those that exist. That bypasses register, which would reject them now.
	c.cancelCalls(errClosed)
	for _, k := range domains {
		k.closeDirect(closeAlways)
		k.direct.trackAll()
	}

	// Tell all work to stop, and release the leases that nobody else will. releaseOnClose is false
	// for a lease with WithManualRelease, and for one that Run, Elect or Cron releases after its
	// work (forWork).
	all := c.activeLeases() // register rejects new leases from now on
	for _, l := range all {
		l.notifyClosing()
		if l.releaseOnClose.Load() && ctx.Err() == nil {
			_ = l.Release(c.callsCtx) // continues in the background, because callsCtx has ended
		}
	}

	c.closeErr = drain(ctx, all)

	// Work that is still running keeps its lease, or it could overlap with the next holder's.
	if slices.ContainsFunc(all, (*Lease).inUse) {
		go func() {
			working := slices.DeleteFunc(all, func(l *Lease) bool { return !l.forWork })
			_ = drain(context.Background(), working)
			c.shutdown()
		}()
	} else {
		c.shutdown()
	}

	c.flushLog(ctx)
	return c.closeErr
}

// notifyClosing wakes a pending acquire, and cancels the lease's context so that the work stops.
func (l *Lease) notifyClosing() {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.end(errClosed)
	signal(l.wake)
}

// inUse reports whether Close must keep renewing the lease, because the work of Run, Elect or Cron
// may be running under it.
func (l *Lease) inUse() bool {
	stage, _ := l.stage()
	return l.forWork && stage == holder.Held
}

// maxListedLeases limits the size of Close's error, since a client may hold many thousands of leases.
const maxListedLeases = 10

// drain waits until the leases have settled, which means that the client has no more requests to send
// for them, or until ctx ends. Its error lists those that have not.
func drain(ctx context.Context, all []*Lease) error {
	var unsettled error
	count := 0
	for _, l := range all {
		// Once ctx has ended, a single select could report a lease that has settled.
		select {
		case <-l.whenSettled():
			continue
		default:
		}

		select {
		case <-l.whenSettled():
		case <-ctx.Done():
			count++
			if count == 1 {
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

// unsettledError describes a lease that Close could not release.
func (l *Lease) unsettledError() error {
	if l.inUse() {
		return fmt.Errorf("lease %q (token %v) is held until its work stops", l.Name(), l.Token())
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	// The name is still reserved if the lease is valid, or has ended only on this side, as after an
	// operator broke it. A lease that was never held belongs to an acquire that is being withdrawn,
	// or canceled.
	reserved := l.holder.Stage() == holder.Held || l.holder.NeedsRelease()
	reason := "no response to its release"
	switch {
	case reserved && !l.releasing:
		reason = "the application has not released it"
	case !l.wasHeld():
		reason = "no response to its withdrawal"
	}
	return fmt.Errorf("lease %q (token %v) expires within %v: %s",
		l.Name(), l.holder.Token(), leases.AddDrift(l.req.TTL), reason)
}

// shutdown abandons the remaining leases and stops all goroutines and timers.
func (c *Client) shutdown() {
	for _, l := range c.activeLeases() {
		l.step(func(h *holder.Holder, _ clock.Instant) holder.Action { return h.Abandon(errClosed) })
	}

	c.mu.Lock()
	c.stopped = true
	c.mu.Unlock()

	// The order matters. With stopped set, no goroutine starts during Wait, and canceling ctx ends
	// those that run. Until then they may still use the timers and sessions, which in turn need the
	// connection.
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
