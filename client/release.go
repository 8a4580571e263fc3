package client

import (
	"context"
	"errors"
	"fmt"

	"github.com/coordd/coordd/internal/holder"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Release ends the lease immediately and notifies the cluster. ctx limits only the wait for the
// response: the client keeps retrying in the background until the lease would have expired. Do not
// pass the lease's own context. Repeated calls wait for the same result.
//
// If the lease had already ended, the error matches leases.ErrNotHeld and either ErrLost or
// ErrExpired. If ctx ends first, it matches ErrUnknownOutcome and ctx's cause. A broken lease is
// released normally, but the error still matches ErrLost.
func (l *Lease) Release(ctx context.Context) error {
	_, err := l.releaseAndWait(ctx, leases.ID{})
	return err
}

// Transfer is like Release, but passes the lease to the waiter whose ID is to (see
// Client.Queue), ahead of the queue. It reports whether that waiter is known to have received it.
// If the waiter has left, the lease is simply released. Only the first call to Transfer or Release
// takes effect.
//
// If to is zero, Transfer returns leases.ErrInvalid and the lease remains held. In all other cases
// the lease ends immediately, and the errors are those of Release.
func (l *Lease) Transfer(ctx context.Context, to leases.ID) (bool, error) {
	if to.IsZero() {
		return false, &leases.InvalidError{Field: "to", Value: "none", Want: "a waiter's ID"}
	}
	return l.releaseAndWait(ctx, to)
}

func (l *Lease) releaseAndWait(ctx context.Context, to leases.ID) (transferred bool, err error) {
	request, err := l.release(to)
	if err != nil {
		return false, fmt.Errorf("release: %w", err)
	}
	if request != nil {
		l.client.finalizeInline(ctx, l, request, l.released)
	}
	select {
	case <-l.settled:
		return l.transferred, l.outcome
	default:
	}
	select {
	case <-l.settled:
		return l.transferred, l.outcome
	case <-ctx.Done():
		return false, l.withBreakError(fmt.Errorf("release lease %q: %w: no response yet; retrying until it expires within %v: %w",
			l.Name(), leases.ErrUnknownOutcome, leases.AddDrift(l.req.TTL), context.Cause(ctx)))
	}
}

// release ends the lease locally and returns the request to send, or nil if a release has already
// started. successor is zero for a plain release.
func (l *Lease) release(successor leases.ID) (request, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.releasing {
		return nil, nil
	}
	before := l.holder.Stage()
	l.releasing = l.holder.Release(l.client.clock.Now())
	if l.holder.Stage() == holder.Ended {
		if before != holder.Ended {
			l.finish()
		} else {
			l.settle()
		}
	}
	if !l.releasing {
		err := l.holder.Err()
		if errors.Is(err, leases.ErrExpired) {
			err = fmt.Errorf("%w: %w", &leases.NotHeldError{Name: l.Name(), Token: l.holder.Token(), Reason: leases.ReasonExpired}, err)
		}
		return nil, err
	}
	if hooks := l.client.hooks; hooks != nil {
		hooks.Releasing(l.Name(), l.req.Attempt)
	}
	return l.releaseRequest(successor), nil
}

// released records the result of the release.
func (l *Lease) released(err error) {
	if hooks := l.client.hooks; hooks != nil {
		hooks.Released(l.Name())
		l.step(func(h *holder.Holder, _ clock.Instant) holder.Action { return h.Released() })
	}
	switch {
	case errors.Is(err, leases.ErrNotHeld):
		err = fmt.Errorf("release: %w: %w", leases.ErrLost, err)
	case !isFinal(err):
		err = fmt.Errorf("release lease %q: %w: the lease is left to expire: %w", l.Name(), leases.ErrUnknownOutcome, err)
	}
	l.client.settle(l, l.withBreakError(err))
}

// withBreakError adds ErrLost to the result of a release if the lease had been broken.
func (l *Lease) withBreakError(err error) error {
	l.mu.Lock()
	reason := l.holder.Err()
	l.mu.Unlock()
	switch {
	case !errors.Is(reason, leases.ErrLost):
		return err
	case err == nil || errors.Is(err, leases.ErrNotHeld):
		return fmt.Errorf("release: %w", reason)
	default:
		return fmt.Errorf("%w; earlier: %w", err, reason)
	}
}

// releaseRequest returns the request that releases or transfers the lease. An unresolved acquire
// request could still arrive and be granted again, so in that case it also withdraws the attempt.
// The caller must hold mu.
func (l *Lease) releaseRequest(successor leases.ID) request {
	h, unresolved := l.holder.Ref(), l.unresolved
	maybeApplied, done := false, false
	return func(ctx context.Context, s leases.Session) error {
		if !done {
			var err error
			if successor.IsZero() {
				err = s.Release(ctx, h)
			} else {
				l.transferred, err = s.Transfer(ctx, h, successor)
			}
			var notHeld *leases.NotHeldError
			switch {
			case err == nil:
				done = true
			case errors.As(err, &notHeld) && (notHeld.Reason == leases.ReasonReleased || notHeld.Reason == leases.ReasonTransferred):
				done, l.transferred = true, notHeld.Reason == leases.ReasonTransferred
			case errors.Is(err, leases.ErrNotHeld) && maybeApplied:
				done = true
			default:
				maybeApplied = maybeApplied || !hadNoEffect(err)
				return err
			}
		}
		if unresolved {
			return s.Withdraw(ctx, l.Name(), l.req.Attempt)
		}
		return nil
	}
}

// withdraw ends the attempt, unless the lease is already held. It sends a Withdraw in the
// background if the cluster may have granted the lease. unresolved means that an acquire request
// has an unknown outcome.
func (l *Lease) withdraw(unresolved bool) (held, sent bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	before, needsRelease := l.holder.Stage(), l.holder.NeedsRelease()
	if !l.holder.Withdraw(errWithdrawn) {
		return true, false
	}
	if before != l.holder.Stage() {
		l.finish()
	}
	if !unresolved && before != holder.Confirming && !needsRelease {
		l.client.settle(l, nil)
		return false, false
	}
	l.client.finalize(l, func(ctx context.Context, s leases.Session) error {
		return s.Withdraw(ctx, l.Name(), l.req.Attempt)
	}, func(err error) { l.client.settle(l, err) })
	return false, true
}
