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

// A release ends the lease locally first, and only then tells the cluster. In the other order, the
// next holder could start while this one still believes that it holds the lease (S47, S48). The
// request is therefore not needed for safety. It only frees the name before the TTL does. (S47 and
// S48 are counterexamples in docs/design/protocol-rationale.md.)
//
// A lease settles once the client has no more requests to send for it. Its outcome is then the result
// of every call of Release. A withdrawal cancels an acquire, and releases the lease if that was
// granted. A broken lease is one that an operator has revoked. Its name stays reserved until it is
// released or expires.

// Release ends the lease immediately and notifies the cluster. ctx limits only the wait for the
// response: the client keeps retrying in the background until the lease would have expired. Do not
// pass the lease's own context. Repeated calls wait for the same result.
//
// If the lease had already ended, the error matches [leases.ErrLost]. If ctx ends first, it matches
// ErrUnknownOutcome and ctx's cause. A broken lease is released normally, but the error still matches
// ErrLost.
func (l *Lease) Release(ctx context.Context) error {
	var noSuccessor leases.ID
	_, err := l.releaseAndWait(ctx, noSuccessor)
	return err
}

// Transfer is like Release, but passes the lease to the waiter whose ID is to (see [Client.Queue]),
// ahead of the queue. It reports whether that waiter is known to have received it. If the waiter has
// left, the lease is simply released. Only the first call to Transfer or Release takes effect.
//
// If to is zero, Transfer returns [leases.ErrInvalid] and the lease remains held. In all other cases
// the lease ends immediately, and the errors are those of Release.
func (l *Lease) Transfer(ctx context.Context, to leases.ID) (bool, error) {
	if to.IsZero() {
		return false, &leases.InvalidError{Field: "to", Value: "none", Want: "a waiter's ID"}
	}
	return l.releaseAndWait(ctx, to)
}

// releaseAndWait implements Transfer, or Release if to is zero.
func (l *Lease) releaseAndWait(ctx context.Context, to leases.ID) (transferred bool, err error) {
	r := releaseCall{lease: l, successor: to}
	send, err := r.begin()
	if err != nil {
		return false, fmt.Errorf("release: %w", err)
	}
	if l.tracking == nil { // a member in this process has released it at once; see directPath
		return false, nil
	}

	if send {
		r.run(ctx)
	}

	// Prefer a result to the end of ctx, if there are both.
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
		err := fmt.Errorf("release lease %q: %w: no response yet; retrying until it expires within %v: %w",
			l.Name(), leases.ErrUnknownOutcome, leases.AddDrift(l.req.TTL), context.Cause(ctx))
		return false, l.withBreakError(err)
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

// begin ends the lease locally, and reports whether the caller must send the request. It need not if a
// release has already started, or has finished on the direct path. If the lease has ended and there is
// nothing to release, the error says why.
func (r *releaseCall) begin() (send bool, err error) {
	l := r.lease
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.releasing {
		return false, nil
	}

	alreadyEnded := l.holder.Stage() == holder.Ended
	r.ref = l.holder.Ref()
	r.began = l.client.clock.Now()
	l.releasing = l.holder.Release(r.began)

	if l.direct != nil {
		released := l.releaseDirect(r.successor)
		if released {
			return false, nil
		}
	}

	// Stop the renewals and the work, unless the lease's end has done so already.
	r.unresolved = l.unresolved
	if alreadyEnded {
		l.settle()
	} else {
		l.finish()
	}

	// There is nothing to release if the lease has ended and its name is no longer reserved.
	if !l.releasing {
		err := l.holder.Err()
		if errors.Is(err, leases.ErrExpired) {
			notHeld := &leases.NotHeldError{Name: l.Name(), Token: l.holder.Token(), Reason: leases.ReasonExpired}
			err = fmt.Errorf("%w: %w", notHeld, err)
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
		err := r.firstTry(ctx)
		if isFinal(err) {
			l.released(err)
			return
		}
		if ctx.Err() == nil { // a try that the caller cut short needs no backoff
			tries++
		}
	}

	background := *r // a copy, so that only this path moves it to the heap
	untilExpiry := leases.AddDrift(l.req.TTL) - l.client.clock.Now().Sub(r.began)
	l.client.finalizeAsync(l, background.send, l.released, untilExpiry, tries)
}

// firstTry sends the request once. A plain release in an asyncSession needs no context of its own.
func (r *releaseCall) firstTry(ctx context.Context) error {
	l := r.lease
	timeout := requestTimeout(l.req.TTL)

	s, _, _ := l.sessions.current()
	plainRelease := !r.unresolved && r.successor.IsZero()
	if async, ok := s.(asyncSession); ok && plainRelease {
		started := async.StartRelease(r.ref, func(err error) { l.respond(response{seq: releaseSeq, err: err}) })
		if started {
			return r.await(ctx, s, timeout)
		}
	}

	call := *r // a copy, so that only this path moves it to the heap
	err := l.sessions.call(ctx, timeout, call.send)
	*r = call
	return err
}

// await waits for the response to StartRelease. It starts a timer only if that is not there at once.
func (r *releaseCall) await(ctx context.Context, s leases.Session, timeout time.Duration) error {
	l := r.lease

	var (
		timerSet bool
		start    time.Time     // valid if timerSet
		limit    time.Duration // likewise
	)
	for {
		in := l.takeInbox()
		if i := slices.IndexFunc(in.responses, response.isRelease); i >= 0 {
			if timerSet {
				l.client.timeouts.cancel(&l.timeout)
			}

			err := r.record(in.responses[i].err)
			inTime := !timerSet || time.Since(start) <= timeout
			l.sessions.onResponse(s, err, inTime)
			return err
		}

		if !timerSet {
			timerSet = true
			start = time.Now()
			limit = l.sessions.adjustTimeout(timeout)
			l.client.timeouts.schedule(&l.timeout, r.began.Add(limit))
		} else if in.timedOut && l.client.clock.Now().Sub(r.began) >= limit {
			l.sessions.onTimeout(s, limit)
			return r.record(leases.ErrUnknownOutcome)
		}

		if !l.wait(ctx) {
			l.client.timeouts.cancel(&l.timeout)
			return r.record(leases.ErrUnknownOutcome)
		}
	}
}

// send makes one try: it ends the lease unless an earlier try has, and then withdraws the attempt if
// needed.
func (r *releaseCall) send(ctx context.Context, s leases.Session) error {
	if !r.done {
		var err error
		if r.successor.IsZero() {
			err = s.Release(ctx, r.ref)
		} else {
			r.lease.transferred, err = s.Transfer(ctx, r.ref, r.successor)
		}
		if err := r.record(err); err != nil {
			return err
		}
	}

	if r.unresolved {
		return s.Withdraw(ctx, r.ref.Name, r.lease.req.Attempt)
	}
	return nil
}

// record takes the result of a try, and returns nil if this or an earlier try ended the lease. A
// retry of a release that has worked is rejected as not held, which must not be reported as a loss.
func (r *releaseCall) record(err error) error {
	notHeld, _ := errors.AsType[*leases.NotHeldError](err)

	switch {
	case err == nil:
	case notHeld != nil && notHeld.Reason == leases.ReasonReleased: // by an earlier try
		r.lease.transferred = false
	case notHeld != nil && notHeld.Reason == leases.ReasonTransferred: // likewise
		r.lease.transferred = true
	case errors.Is(err, leases.ErrNotHeld) && r.maybeApplied: // presumably by a try without a response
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

	// The cluster may have a lease if a request has no response, or if a grant has arrived and either
	// awaits the renewal that confirms it or has ended only on this side.
	mayBeGranted := unresolved || before == holder.Confirming || l.holder.NeedsRelease()

	withdrawn := l.holder.Withdraw(errWithdrawn)
	if !withdrawn {
		return true
	}
	if before != l.holder.Stage() {
		l.finish()
	}

	if !mayBeGranted {
		l.client.settle(l, nil)
		return false
	}

	send := func(ctx context.Context, s leases.Session) error { return s.Withdraw(ctx, l.Name(), l.req.Attempt) }
	l.client.finalize(l, send, func(err error) { l.client.settle(l, err) })
	return false
}
