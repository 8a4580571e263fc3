package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Release ends the lease immediately and notifies the cluster. ctx limits only the wait for the
// response: the client keeps retrying in the background until the lease would have expired. Do not
// pass the lease's own context. Repeated calls wait for the same result.
//
// If the lease had already ended, the error matches leases.ErrLost. If ctx ends first, it matches
// ErrUnknownOutcome and ctx's cause. A broken lease is released normally, but the error still
// matches ErrLost.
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
	r := releaseCall{lease: l, successor: to}
	send, err := r.begin()
	if err != nil {
		return false, fmt.Errorf("release: %w", err)
	}
	if l.tracking == nil { // it was released directly, so it will never be tracked
		return false, nil
	}
	if send {
		r.run(ctx)
	}

	settled := l.whenSettled()
	select {
	case <-settled:
		return l.transferred, l.outcome
	default:
	}

	select {
	case <-settled:
		return l.transferred, l.outcome
	case <-ctx.Done():
		return false,
			l.withBreakError(fmt.Errorf("release lease %q: %w: no response yet; "+
				"retrying until it expires within %v: %w",
				l.Name(), leases.ErrUnknownOutcome, leases.AddDrift(l.req.TTL), context.Cause(ctx)))
	}
}

// releaseCall releases or transfers a lease. It is not safe for concurrent use.
type releaseCall struct {
	lease     *Lease
	successor leases.ID // zero for a plain release

	ref   leases.Ref
	began clock.Instant
	// unresolved means that an acquire request could still arrive and be granted again, so the
	// attempt must be withdrawn too.
	unresolved   bool
	maybeApplied bool // a try had an unknown outcome
	done         bool // the lease has ended in the cluster
}

// begin ends the lease locally. It returns false if a release has already started, or has
// finished on the direct path.
func (r *releaseCall) begin() (send bool, err error) {
	l := r.lease
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.releasing {
		return false, nil
	}

	before := l.holder.Stage()
	r.ref, r.began = l.holder.Ref(), l.client.clock.Now()
	l.releasing = l.holder.Release(r.began)
	if l.direct != nil && l.releaseDirect(r.successor) {
		return false, nil
	}

	r.unresolved = l.unresolved
	if before != holder.Ended {
		l.finish()
	} else {
		l.settle()
	}
	if !l.releasing {
		err := l.holder.Err()
		if errors.Is(err, leases.ErrExpired) {
			err = fmt.Errorf("%w: %w",
				&leases.NotHeldError{Name: l.Name(), Token: l.holder.Token(), Reason: leases.ReasonExpired}, err)
		}
		return false, err
	}

	l.inbox = inbox{responses: l.buffer[:0]} // the attempt has finished with it
	return true, nil
}

// run makes the first try in the calling goroutine, which is usually enough. It continues in the
// background until the response is final or the lease must have expired.
func (r *releaseCall) run(ctx context.Context) {
	l := r.lease
	tries := 0
	if ctx.Err() == nil {
		if err := r.firstTry(ctx); isFinal(err) {
			l.released(err)
			return
		} else if ctx.Err() == nil {
			tries++
		}
	}

	retry := *r
	l.client.finalizeAsync(l, retry.send, l.released, leases.AddDrift(l.req.TTL)-l.client.clock.Now().Sub(r.began),
		tries)
}

// firstTry is sessionKeeper.call for send. In the common case it needs no context or timer.
func (r *releaseCall) firstTry(ctx context.Context) error {
	l := r.lease
	timeout := requestTimeout(r.lease.req.TTL)
	s, _, _ := l.sessions.current()
	async, ok := s.(asyncSession)
	if !ok || r.unresolved || !r.successor.IsZero() || !async.StartRelease(r.ref, func(err error) {
		l.respond(response{err: err})
	}) {
		call := *r
		err := l.sessions.call(ctx, timeout, call.send)
		*r = call
		return err
	}

	var start time.Time
	var limit time.Duration
	for {
		in := l.takeInbox()
		switch i := slices.IndexFunc(in.responses, func(r response) bool { return r.seq == 0 }); {
		case i >= 0:
			if limit != 0 {
				l.client.timeouts.cancel(&l.timeout)
			}
			err := r.record(in.responses[i].err)
			l.sessions.onResponse(s, err, limit == 0 || time.Since(start) <= timeout)
			return err
		case limit == 0:
			start, limit = time.Now(), l.sessions.adjustTimeout(timeout)
			l.client.timeouts.schedule(&l.timeout, r.began.Add(limit))
		case in.timedOut && l.client.clock.Now().Sub(r.began) >= limit:
			l.sessions.onTimeout(s, limit)
			return r.record(leases.ErrUnknownOutcome)
		}
		if !l.wait(ctx) {
			l.client.timeouts.cancel(&l.timeout)
			return r.record(leases.ErrUnknownOutcome)
		}
	}
}

// send is the request for one try.
func (r *releaseCall) send(ctx context.Context, s leases.Session) (err error) {
	switch {
	case r.done:
	case r.successor.IsZero():
		err = r.record(s.Release(ctx, r.ref))
	default:
		r.lease.transferred, err = s.Transfer(ctx, r.ref, r.successor)
		err = r.record(err)
	}
	if err == nil && r.unresolved {
		return s.Withdraw(ctx, r.ref.Name, r.lease.req.Attempt)
	}
	return err
}

// record takes the result of a try, and returns nil if this or an earlier try ended the lease.
func (r *releaseCall) record(err error) error {
	notHeld, _ := errors.AsType[*leases.NotHeldError](err)
	switch {
	case err == nil:
	case notHeld != nil && (notHeld.Reason == leases.ReasonReleased || notHeld.Reason == leases.ReasonTransferred):
		r.lease.transferred = notHeld.Reason == leases.ReasonTransferred
	case errors.Is(err, leases.ErrNotHeld) && r.maybeApplied:
	default:
		r.maybeApplied = r.maybeApplied || !hadNoEffect(err)
		return err
	}
	r.done = true
	return nil
}

// released records the result of the release.
func (l *Lease) released(err error) {
	switch {
	case errors.Is(err, leases.ErrNotHeld):
		err = fmt.Errorf("release: %w: %w", leases.ErrLost, err)
	case !isFinal(err):
		err = fmt.Errorf("release lease %q: %w: the lease is left to expire: %w",
			l.Name(), leases.ErrUnknownOutcome, err)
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

// withdraw ends the attempt, unless the lease is already held. It sends a Withdraw in the
// background if the cluster may have granted the lease. unresolved means that an acquire request
// has an unknown outcome.
func (l *Lease) withdraw(unresolved bool) (held bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	before := l.holder.Stage()
	needsRelease := l.holder.NeedsRelease()
	if !l.holder.Withdraw(errWithdrawn) {
		return true
	}
	if before != l.holder.Stage() {
		l.finish()
	}
	if !unresolved && before != holder.Confirming && !needsRelease {
		l.client.settle(l, nil)
		return false
	}

	l.client.finalize(l, func(ctx context.Context, s leases.Session) error {
		return s.Withdraw(ctx, l.Name(), l.req.Attempt)
	}, func(err error) { l.client.settle(l, err) })
	return false
}
