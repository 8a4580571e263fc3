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
	_, err := l.giveBack(ctx, leases.ID{})
	return err
}

// Transfer is like Release, but passes the lease to the waiter whose attempt ID is to (see
// Client.Queue), ahead of the queue. It reports whether that waiter is known to have received it.
// If the waiter has left, the lease is simply released. Only the first call to Transfer or Release
// takes effect.
//
// If to is zero, Transfer returns leases.ErrInvalid and the lease remains held. In all other cases
// the lease ends immediately, and the errors are those of Release.
func (l *Lease) Transfer(ctx context.Context, to leases.ID) (bool, error) {
	if to.IsZero() {
		return false, &leases.InvalidError{Field: "to", Value: "none", Want: "a waiter's attempt ID"}
	}
	return l.giveBack(ctx, to)
}

func (l *Lease) giveBack(ctx context.Context, to leases.ID) (passedOn bool, err error) {
	request, err := l.release(to)
	if err != nil {
		return false, fmt.Errorf("release: %w", err)
	}
	if request != nil {
		l.client.partNow(ctx, l, request, l.released)
	}
	select {
	case <-l.settled:
		return l.passedOn, l.outcome
	default:
	}
	select {
	case <-l.settled:
		return l.passedOn, l.outcome
	case <-ctx.Done():
		return false, l.ifBroken(fmt.Errorf("release lease %q: %w: no response yet; retrying until it expires within %v (%w)",
			l.Name(), leases.ErrUnknownOutcome, leases.AddDrift(l.claim.TTL), context.Cause(ctx)))
	}
}

// release ends the lease locally and returns the request to send, or nil if a release has already
// started. successor is zero for a plain release.
func (l *Lease) release(heir leases.ID) (request, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.releasing {
		return nil, nil
	}
	before := l.holder.Stage()
	l.releasing = l.holder.Release(l.client.clock.Now())
	if l.holder.Stage() == holder.Over {
		if before != holder.Over {
			l.finish()
		} else {
			l.settle()
		}
	}
	if !l.releasing {
		err := l.holder.Why()
		if errors.Is(err, leases.ErrExpired) {
			err = fmt.Errorf("%w: %w", &leases.NotHeldError{Name: l.Name(), Token: l.holder.Token(), Reason: leases.ReasonExpired}, err)
		}
		return nil, err
	}
	if hooks := l.client.hooks; hooks != nil {
		hooks.Releasing(l.Name(), l.claim.Attempt)
	}
	return l.sendRelease(heir), nil
}

// released records the result of the release.
func (l *Lease) released(err error) {
	if hooks := l.client.hooks; hooks != nil {
		hooks.Released(l.Name())
		l.step(func(h *holder.Holder, _ clock.Instant) holder.Verdict { return h.Released() })
	}
	switch {
	case errors.Is(err, leases.ErrNotHeld):
		err = fmt.Errorf("release: %w: %w", leases.ErrLost, err)
	case !final(err):
		err = fmt.Errorf("release lease %q: %w: the lease is left to expire: %w", l.Name(), leases.ErrUnknownOutcome, err)
	}
	l.client.settle(l, l.ifBroken(err))
}

// withBreakError adds ErrLost to the result of a release if the lease had been broken.
func (l *Lease) ifBroken(err error) error {
	l.mu.Lock()
	why := l.holder.Why()
	l.mu.Unlock()
	switch {
	case !errors.Is(why, leases.ErrLost):
		return err
	case err == nil || errors.Is(err, leases.ErrNotHeld):
		return fmt.Errorf("release: %w", why)
	default:
		return fmt.Errorf("%w; earlier: %w", err, why)
	}
}

// releaseRequest returns the request that releases or transfers the lease. An unresolved acquire
// request could still arrive and be granted again, so in that case it also withdraws the attempt.
// The caller must hold mu.
func (l *Lease) sendRelease(heir leases.ID) request {
	h, loose := l.holder.Held(), l.loose
	maybe, done := false, false
	return func(ctx context.Context, s leases.Session) error {
		if !done {
			var err error
			if heir.IsZero() {
				err = s.Release(ctx, h)
			} else {
				l.passedOn, err = s.Transfer(ctx, h, heir)
			}
			var gone *leases.NotHeldError
			switch {
			case err == nil:
				done = true
			case errors.As(err, &gone) && (gone.Reason == leases.ReasonReleased || gone.Reason == leases.ReasonTransferred):
				done, l.passedOn = true, gone.Reason == leases.ReasonTransferred
			case errors.Is(err, leases.ErrNotHeld) && maybe:
				done = true
			default:
				maybe = maybe || !harmless(err)
				return err
			}
		}
		if loose {
			return s.Withdraw(ctx, l.Name(), l.claim.Attempt)
		}
		return nil
	}
}

// withdraw ends the attempt, unless the lease is already held. It sends a Withdraw in the
// background if the cluster may have granted the lease. unresolved means that an acquire request
// has an unknown outcome.
func (l *Lease) withdraw(loose bool) (held, sent bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	before, owed := l.holder.Stage(), l.holder.Owed()
	if !l.holder.Withdraw(errWithdrawn) {
		return true, false
	}
	if before != l.holder.Stage() {
		l.finish()
	}
	if !loose && before != holder.Confirming && !owed {
		l.client.settle(l, nil)
		return false, false
	}
	l.client.part(l, func(ctx context.Context, s leases.Session) error {
		return s.Withdraw(ctx, l.Name(), l.claim.Attempt)
	}, func(err error) { l.client.settle(l, err) })
	return false, true
}
