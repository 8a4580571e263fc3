package client

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// releaseTimeout limits how long Run and Election wait for the response to a release.
const releaseTimeout = 10 * time.Second

// Run acquires the lease, calls f and releases the lease, even if f panics. The context passed to f
// carries ctx's values and the lease (see [FromContext]), and ends when either ends. All work started
// by f must stop at that point.
//
// Run returns the error from Acquire or f. If the lease ended before f returned, the error also
// matches [leases.ErrLost], because f may have overlapped with the next holder. Run waits up to 10s
// for the release. If that fails, it logs a warning and leaves the lease to expire.
func (c *Client) Run(ctx context.Context, name string, f func(context.Context) error, opts ...LeaseOption) (err error) {
	// Unlike a lease from Acquire, this one is not released by Close, but renewed until f returns.
	l, err := c.acquireForWork(ctx, name, opts)
	if err != nil {
		return err
	}

	work, cancel := mergeCancel(l.Context(), ctx)
	defer cancel()

	// The release ends the lease's context before it sends its request, so any work that is left is
	// told to stop before the next holder can start.
	defer func() { // also runs on panic and Goexit
		err = c.releaseAfterWork(ctx, l, err)
	}()
	return f(work)
}

// slowStopTime is how long the application's code may take to stop before the client warns.
const slowStopTime = 15 * time.Second

// invoke calls the application's code for a lease, and turns a panic or runtime.Goexit into an error.
// It cannot stop code that ignores the end of ctx, so it warns about that. what names f in the log.
func (c *Client) invoke(ctx context.Context, lease, what string, f func() error) error {
	done := make(chan error, 1)
	go func() {
		err := errors.New("runtime.Goexit was called")
		defer func() {
			if value := recover(); value != nil {
				err = fmt.Errorf("panic: %v", value)
				c.log.Error(what+" panicked", "lease", lease, "err", err, "stack", string(debug.Stack()))
			}
			done <- err
		}()

		// Keep only the text, so that the caller does not take an error from another lease for its own.
		if failure := f(); failure != nil {
			err = errors.New(failure.Error())
		} else {
			err = nil
		}
	}()

	overdue, cancel := outlast(ctx, slowStopTime)
	defer cancel()

	select {
	case err := <-done:
		return err
	case <-overdue.Done():
		c.log.Warn(fmt.Sprintf("%s is still running %v after its context ended", what, slowStopTime),
			"lease", lease, "cause", context.Cause(ctx))
		return <-done
	}
}

// releaseAfterWork releases l, even if ctx has ended. It returns workErr, to which it adds
// leases.ErrLost if the lease had ended before the release.
func (c *Client) releaseAfterWork(ctx context.Context, l *Lease, workErr error) error {
	// withTimeout gives the context a cause that names the timeout, for the log.
	ctx, cancel := withTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()

	// Release reports a loss that happened at any time before it. If the work has released the lease
	// itself, this call returns the same result as that one. ErrExpired is the loss by a missed
	// deadline.
	releaseErr := l.Release(ctx)
	if releaseErr == nil {
		return workErr
	}

	// If the lease lasted as long as the work, a failed release only delays the next holder.
	lost := errs.IsAny(releaseErr, leases.ErrLost, leases.ErrExpired)
	if !lost {
		c.log.Warn("failed to release lease", "lease", l.Name(), "token", l.Token(), "err", releaseErr)
		return workErr
	}

	if errors.Is(workErr, leases.ErrLost) {
		return workErr
	}
	if workErr == nil {
		return fmt.Errorf("%w before the work finished: %w", leases.ErrLost, releaseErr)
	}
	return fmt.Errorf("%w; %w earlier: %w", workErr, leases.ErrLost, releaseErr)
}
