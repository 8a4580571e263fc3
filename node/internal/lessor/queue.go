package lessor

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// waitQueue holds the acquires for one name that have no response yet, so that they are granted in
// order of arrival. This file adds and removes them, and grant.go proposes them.
//
// A plain FIFO list would do if a grant took effect at once. But it must be replicated, and can
// fail. So the first request moves from waiting to proposed while its op is in flight, and returns
// to its place if it may try again. Also, a client that loses its connection sends the same attempt
// (the random ID of one acquire) again. Such a retry takes the place of the earlier request.
// Nothing is granted during the grace period that follows a takeover from Raft (see grace.go), so a
// request may wait although its name looks free.
//
// An attempt is in the queue at most once, and byAttempt has exactly the requests in waiting.
// Lessor.mu guards all fields.
type waitQueue struct {
	proposed   *pendingAcquire                // the request whose op is in flight, or nil
	waiting    []*pendingAcquire              // in order of seq
	byAttempt  map[attemptKey]*pendingAcquire // index of waiting; nil until a request waits
	backingOff bool                           // until backOff's delay ends, only a transfer takes a waiter
}

// empty reports whether no request waits or is in flight.
func (q *waitQueue) empty() bool { return q.proposed == nil && len(q.waiting) == 0 }

// find returns the proposed or waiting request for an attempt, or nil.
func (q *waitQueue) find(key attemptKey) *pendingAcquire {
	if q.proposed != nil && q.proposed.key() == key {
		return q.proposed
	}
	return q.byAttempt[key]
}

// seqRange returns the sequence numbers of the first and last requests, counting one in flight as
// the first. ok is false if q is nil or empty.
func (q *waitQueue) seqRange() (first, last uint64, ok bool) {
	if q == nil || q.empty() {
		return 0, 0, false
	}

	if len(q.waiting) > 0 {
		first = q.waiting[0].seq
		last = q.waiting[len(q.waiting)-1].seq
	}
	if q.proposed != nil {
		first = q.proposed.seq
		last = max(last, q.proposed.seq)
	}
	return first, last, true
}

// pendingAcquire is an acquire request that has no response yet. Once it is admitted, Lessor.mu
// guards the fields that change.
type pendingAcquire struct {
	leases.AcquireRequest // see stopWaiting for the only change to it
	request

	quota     *quotas.Quota // of the client's policy rule, or nil
	seq       uint64        // arrival order within this lessor
	waitUntil time.Time     // when its wait ends; unused if Wait is leases.Forever

	// These fields are set when the attempt is first queued.
	waited   bool          // it has been queued, although it may be in flight now
	waiterID leases.ID     // the public ID by which a holder can transfer its lease to it
	queuedAt clock.Instant // for Lessor.Queue

	position int   // the queue position last sent to the client, from 1, or positionUnsent
	failure  error // why its last proposal failed, if it waits for that problem to end; otherwise nil
}

// newAcquire creates a pending acquire. done receives the response, and must not block.
func (s *session) newAcquire(req leases.AcquireRequest, done func(leases.Grant, error)) *pendingAcquire {
	pending := &pendingAcquire{
		AcquireRequest: req,
		request:        request{session: s, done: done},
		quota:          s.quota(req.Name),
	}
	if req.Wait != leases.Forever {
		pending.waitUntil = time.Now().Add(req.Wait)
	}
	return pending
}

func (p *pendingAcquire) key() attemptKey { return attemptKey{p.session.id, p.Attempt} }

// mayWait reports whether the client asked to wait for the name, and that wait has not been stopped.
func (p *pendingAcquire) mayWait() bool { return p.Wait != 0 }

// stopWaiting keeps a request from returning to the queue if its op in flight fails.
func (p *pendingAcquire) stopWaiting() { p.Wait = 0 }

// enqueue proposes a new request if nothing is ahead of it, and otherwise queues it. If it returns
// an error, the caller must respond with that. The caller must hold mu.
func (le *Lessor) enqueue(pending *pendingAcquire) error {
	if le.isWithdrawn(pending) { // its client has canceled it, and this is a delayed copy
		return attemptWithdrawn(pending.Name)
	}

	q := le.queues[pending.Name]
	if q == nil {
		q = &waitQueue{}
		le.queues[pending.Name] = q
	}
	defer le.deleteIfEmpty(pending.Name)

	// A retry of an attempt that is still pending keeps its position.
	if original := q.find(pending.key()); original != nil {
		if err := checkRetry(&original.AcquireRequest, &pending.AcquireRequest); err != nil {
			return err
		}

		le.replace(q, original, pending)
		return nil
	}

	le.lastSeq++
	pending.seq = le.lastSeq

	held := le.find(pending.Name)
	graceErr := le.graceError()

	switch {
	case pending.holds(held): // a retry of an attempt that was granted
		go le.repeatGrant(pending, held)
		return nil
	case held != nil:
		return le.addWaiter(q, pending)
	case graceErr != nil && !pending.mayWait():
		return graceErr
	case graceErr != nil || !q.empty():
		return le.addWaiter(q, pending)
	}

	// The name is free and nobody waits here, but in fallback mode another node's waiters may be first.
	if pending.mayWait() {
		yielded := le.yield(q, pending.Name)
		if yielded {
			return le.addWaiter(q, pending)
		}
	}

	if err := le.checkInflightLimit(pending); err != nil {
		return err
	}

	le.submit(q, pending)
	return nil
}

// checkInflightLimit returns an error if the lessor or the client's policy rule has too many grants
// in flight. The caller must hold mu.
func (le *Lessor) checkInflightLimit(pending *pendingAcquire) error {
	limit := le.cfg.Limits.Inflight
	if le.inflight >= limit {
		return &leases.ExhaustedError{
			Resource: "in-flight acquires", Limit: uint64(limit), Flag: "--max-inflight-acquires",
		}
	}

	return pending.quota.CheckRoom(quotas.CountInflight, limit)
}

// addWaiter queues a new request if the limits on waiters allow it. The caller must hold mu.
func (le *Lessor) addWaiter(q *waitQueue, pending *pendingAcquire) error {
	limits := &le.cfg.Limits
	if len(q.waiting) >= limits.WaitersPerName {
		return &leases.ExhaustedError{
			Resource: "waiters for one name", Limit: uint64(limits.WaitersPerName), Flag: "--max-waiters-per-name",
		}
	}
	if le.waiters >= limits.Waiters {
		return &leases.ExhaustedError{Resource: "total waiters", Limit: uint64(limits.Waiters), Flag: "--max-waiters"}
	}
	if err := pending.quota.CheckRoom(quotas.CountWaiters, limits.Waiters); err != nil {
		return err
	}

	le.insert(q, pending)
	return nil
}

// insert queues a request in arrival order, so one whose op failed regains its position. The caller
// must hold mu.
func (le *Lessor) insert(q *waitQueue, pending *pendingAcquire) {
	i, _ := slices.BinarySearchFunc(q.waiting, pending.seq, func(other *pendingAcquire, seq uint64) int {
		return cmp.Compare(other.seq, seq)
	})
	if !le.cfg.Rules.On(rules.FIFO) { // Rules.On is always true outside tests
		i = 0
	}

	q.waiting = slices.Insert(q.waiting, i, pending)
	if q.byAttempt == nil {
		q.byAttempt = map[attemptKey]*pendingAcquire{}
	}
	q.byAttempt[pending.key()] = pending

	// removeAt undoes this accounting.
	le.waiters++
	pending.quota.Add(quotas.CountWaiters, 1)
	le.ttls.add(pending.TTL) // the cluster's limit on TTLs must not be lowered below this
	if len(q.waiting) == 1 {
		le.replicator.setHasWaiters(pending.Name, true)
	}

	if !pending.waited {
		pending.waited = true
		pending.queuedAt = le.cfg.Clock.Now()
		pending.waiterID = proof.WaiterID(pending.session.id, pending.Attempt)
	}
	le.startWaitTimer(pending)

	// This client learns its position now, and those behind it with the next batch of updates.
	pending.notifyPosition(i + 1)
	if i < len(q.waiting)-1 {
		le.positions.moved(pending.Name)
	}
}

// removeAt removes and returns the waiter at index i, without responding to it. The caller must hold
// mu.
func (le *Lessor) removeAt(q *waitQueue, i int) *pendingAcquire {
	pending := q.waiting[i]
	if i == 0 {
		// Every grant from the queue removes its head, so that must not copy the other waiters.
		q.waiting[0] = nil
		q.waiting = q.waiting[1:]
	} else {
		q.waiting = slices.Delete(q.waiting, i, i+1)
	}
	delete(q.byAttempt, pending.key())

	le.waiters--
	pending.quota.Add(quotas.CountWaiters, -1)
	le.ttls.remove(pending.TTL)
	if len(q.waiting) == 0 {
		le.replicator.setHasWaiters(pending.Name, false)
	}

	if i < len(q.waiting) {
		le.positions.moved(pending.Name)
	}
	return pending
}

// replace gives the place of a pending request to its retry. The replaced request fails as
// unavailable. Requests can be reordered, so it may in fact be the one that the client is waiting
// for. The client then tries again instead of waiting forever (S53). The caller must hold mu.
func (le *Lessor) replace(q *waitQueue, original, retry *pendingAcquire) {
	original.fail(&leases.UnavailableError{Reason: "a retry of this request is waiting in its place"})

	retry.queuedAt = original.queuedAt
	retry.seq = original.seq
	retry.waited = original.waited
	retry.waiterID = original.waiterID
	retry.quota = original.quota // the quota in which the attempt is counted

	if q.proposed == original {
		q.proposed = retry // the retry gets the result of the op in flight
		return
	}

	i := slices.Index(q.waiting, original)
	q.waiting[i] = retry
	q.byAttempt[retry.key()] = retry

	le.startWaitTimer(retry)
	retry.notifyPosition(i + 1)
}

// startWaitTimer enforces a request's wait limit, unless it has none or a timer was started before.
// Safety does not depend on it, so it uses a cheap runtime timer that stops during suspend. The
// caller must hold mu.
func (le *Lessor) startWaitTimer(pending *pendingAcquire) {
	if pending.timer != nil || pending.Wait == leases.Forever {
		return
	}

	pending.timer = time.AfterFunc(time.Until(pending.waitUntil), func() { le.waitTimedOut(pending) })
}

// errFreeTooLate ends a wait for a name that has no holder to report. In fallback mode, the name may
// have been free throughout: a waiter can queue behind a stale cache, or while the name is left to
// a waiter at another node that has since gone (see turns.go).
var errFreeTooLate = &leases.UnavailableError{Reason: "the name is free, but the wait ended before it was granted"}

// waitTimedOut removes a request whose wait limit has passed, and tells its client why it was not
// granted. The caller must not hold mu.
func (le *Lessor) waitTimedOut(pending *pendingAcquire) {
	le.mu.Lock()
	removed := le.cancelWait(pending)
	le.mu.Unlock()

	if !removed {
		return // it has its response, or will get the result of its op in flight
	}

	err := le.confirmedHeldError(pending.session.ctx, pending.Name)

	le.mu.Lock()
	defer le.mu.Unlock()

	// The attempt may turn out to hold the name already, if it was granted before a takeover and
	// its lease has only now been restored.
	if held := le.find(pending.Name); pending.holds(held) {
		go le.repeatGrant(pending, held)
		return
	}

	// If nobody holds the name, "held" would be a misleading reason. Report why the request's last
	// proposal failed, if it did. Otherwise, unless other requests are queued for the name, say
	// that it was free.
	if le.find(pending.Name) == nil {
		if pending.failure != nil {
			err = pending.failure
		} else if le.queues[pending.Name] == nil && errors.Is(err, leases.ErrHeld) {
			err = errFreeTooLate
		}
	}

	pending.fail(err)
}

// cancelWait removes a request from its queue and reports whether it was waiting there. It also
// keeps an in-flight request from being requeued. The caller must hold mu.
func (le *Lessor) cancelWait(pending *pendingAcquire) bool {
	pending.stopWaiting()

	q := le.queues[pending.Name]
	if q == nil {
		return false
	}
	return le.removeWaiter(q, pending)
}

// removeWaiter removes a request from q without responding to it, and reports whether it was waiting
// there. The caller must hold mu.
func (le *Lessor) removeWaiter(q *waitQueue, pending *pendingAcquire) bool {
	i := slices.Index(q.waiting, pending)
	if i < 0 {
		return false
	}

	le.removeAt(q, i)
	le.deleteIfEmpty(pending.Name)
	return true
}

// deleteIfEmpty discards a name's queue if it has no requests. The caller must hold mu.
func (le *Lessor) deleteIfEmpty(name string) {
	if q := le.queues[name]; q != nil && q.empty() {
		delete(le.queues, name)
	}
}
