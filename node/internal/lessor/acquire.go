package lessor

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// This file takes an acquire from its session to the queue for its name. It has two stages, because
// nothing may block while it holds Lessor.mu: precheck does whatever can block, and start then
// admits the request under the lock. From there on, the response arrives through a callback.
//
// Each acquire has a random ID, its attempt, which a retry repeats. Lessor.authority is set only on
// a Raft leader that has an arbiter.

// acquireResult is the response to an acquire.
type acquireResult struct {
	grant leases.Grant
	err   error
}

// acquire blocks until the request is granted or rejected, its wait times out, or ctx ends.
func (le *Lessor) acquire(ctx context.Context, s *session, req leases.AcquireRequest) (leases.Grant, error) {
	if err := s.validate(req); err != nil {
		return leases.Grant{}, err
	}

	done := make(chan acquireResult, 1)
	pending := s.newAcquire(req, func(grant leases.Grant, err error) { done <- acquireResult{grant, err} })

	if err := le.precheck(ctx, pending); err != nil {
		return leases.Grant{}, err
	}
	if err := le.start(pending); err != nil {
		return leases.Grant{}, err
	}

	select {
	case result := <-done:
		return result.grant, result.err
	case <-ctx.Done():
	}

	// The request's op may be in flight, so the outcome is unknown. If the request has just completed,
	// fail does nothing and done has the real response.
	le.mu.Lock()
	le.cancelWait(pending)
	pending.fail(await.Unknown(ctx))
	le.mu.Unlock()

	result := <-done
	return result.grant, result.err
}

// precheck runs the checks that may block before a request is admitted.
func (le *Lessor) precheck(ctx context.Context, pending *pendingAcquire) error {
	if le.authority == nil && pending.mayWait() {
		return nil // neither check applies, so save the cost of a context
	}

	ctx, cancel := pending.session.callContext(ctx)
	defer cancel()

	// The arbiter records a ceiling on all TTLs, from which a takeover knows how long old leases
	// can last. It may need raising first (W5).
	if le.authority != nil {
		if err := le.authority.WaitForTTL(ctx, pending.TTL); err != nil {
			return err
		}
	}

	if pending.mayWait() {
		return nil
	}
	return le.failIfTaken(ctx, pending)
}

// start admits a request. If it returns nil, the request gets a response no later than the end of
// its session. Otherwise its callback is never called.
func (le *Lessor) start(pending *pendingAcquire) error {
	le.mu.Lock()
	defer le.mu.Unlock()

	if err := le.admit(&pending.request, pending); err != nil {
		return err
	}

	if err := le.checkCeiling(pending.TTL); err != nil {
		pending.forget()
		return err
	}
	if err := le.enqueue(pending); err != nil {
		pending.forget()
		return err
	}
	return nil
}

// checkCeiling checks a TTL against the ceiling again, because that may have been lowered since the
// first check (W5). The caller must hold mu until the request is counted in Lessor.ttls, so that
// LongestTTL, which says how far the ceiling can be lowered, cannot miss it.
func (le *Lessor) checkCeiling(ttl time.Duration) error {
	if le.authority != nil && !le.authority.TTLAllowed(ttl) {
		return &leases.UnavailableError{Reason: "the TTL ceiling was just lowered"}
	}
	return nil
}

// failIfTaken rejects a request that does not wait if its name is taken. This node's view may be out
// of date, so it confirms the view and looks again before it gives that definite response (N5).
func (le *Lessor) failIfTaken(ctx context.Context, pending *pendingAcquire) error {
	if !le.taken(pending) {
		return nil
	}

	if err := le.replicator.confirmRead(ctx, pending.Name); err != nil {
		return err
	}

	le.mu.Lock()
	defer le.mu.Unlock()

	if !le.takenLocked(pending) {
		return nil
	}
	return le.heldError(pending.Name)
}

// taken reports whether a request would have to wait, as far as this node knows.
func (le *Lessor) taken(pending *pendingAcquire) bool {
	le.mu.Lock()
	defer le.mu.Unlock()

	return le.takenLocked(pending)
}

// takenLocked is taken for a caller that holds mu. A retry does not have to wait for its own
// attempt, whether that is granted or in flight.
func (le *Lessor) takenLocked(pending *pendingAcquire) bool {
	if held := le.find(pending.Name); held != nil {
		return !pending.holds(held)
	}

	q := le.queues[pending.Name]
	if q == nil {
		return false
	}

	ownAttemptInFlight := q.proposed != nil && q.proposed.Attempt == pending.Attempt
	return !ownAttemptInFlight
}

// holds reports whether l, which may be nil, was granted to this request's attempt.
func (p *pendingAcquire) holds(l *leases.Lease) bool {
	return l != nil && l.Attempt == p.Attempt && l.Session == p.session.id
}

// confirmedHeldError confirms the state of a name and returns its heldError. It never returns nil.
// The caller must not hold mu.
func (le *Lessor) confirmedHeldError(ctx context.Context, name string) error {
	if err := le.replicator.confirmRead(ctx, name); err != nil {
		return err
	}

	le.mu.Lock()
	defer le.mu.Unlock()

	return le.heldError(name)
}

// heldError explains why a name was not granted. The caller must hold mu and must have confirmed
// the name's state.
func (le *Lessor) heldError(name string) error {
	heldErr := &leases.HeldError{Name: name}

	q := le.queues[name]
	if q != nil {
		heldErr.Waiters = len(q.waiting)
	}

	if held := le.find(name); held != nil {
		heldErr.Holder = held.Owner
		heldErr.Since = held.AcquiredAt
		heldErr.MaxRemaining = le.replicator.maxRemaining(held)
		return heldErr
	}

	// The name is free, but another request may be about to get it.
	if q != nil && q.proposed != nil {
		heldErr.Holder = q.proposed.Owner
		return heldErr
	}

	// In the grace period after a takeover, even a name that looks free is not granted.
	if err := le.graceError(); err != nil {
		return err
	}
	return heldErr
}
