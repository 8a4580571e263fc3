package lessor

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// This file turns the first request in a waitQueue into a lease. When the name looks free, advance
// takes the request out of the queue, and submit proposes an acquire op for it. Only the lease table
// decides whether the name really is free, so a proposal is never unsafe. finishAcquire gets the
// result, responds or puts the request back, and advances the queue again.
//
// An attempt is the random ID of one acquire, which its retries repeat. The grace period follows a
// takeover from Raft by the arbiter, and nothing is granted during it (see grace.go).

// advance proposes the first waiter if the name can be granted. It is called whenever that may have
// become true. It leaves the waiters of a stopped lessor alone, because their sessions fail them.
// The caller must hold mu.
func (le *Lessor) advance(name string) {
	defer le.deleteIfEmpty(name)

	q := le.queues[name]
	if q == nil || len(q.waiting) == 0 {
		return
	}

	// A waiter may be the retry of an attempt that was granted before a takeover. If that lease has
	// since been copied into the arbiter (A7), the waiter would otherwise wait for itself.
	if held := le.find(name); held != nil {
		if retry := q.byAttempt[attemptKey{held.Session, held.Attempt}]; retry != nil {
			le.removeAt(q, slices.Index(q.waiting, retry))
			go le.repeatGrant(retry, held)
		}
	}

	// A proposal can complete before submit returns, and leave the name free.
	for le.maySubmit(q) && le.find(name) == nil {
		yielded := le.yield(q, name)
		if yielded {
			return
		}

		le.submit(q, le.removeAt(q, 0))
	}
}

// advanceEarly proposes the first waiter right behind the release of ref, so that passing the name
// on takes one commit instead of two. If the release fails, the table rejects the grant and the
// waiter regains its position. The caller must hold mu.
func (le *Lessor) advanceEarly(session leases.ID, ref leases.Ref) {
	if _, inFallback := le.replicator.(*fallbackReplicator); inFallback {
		return // the waiters at other nodes would never find the name free
	}

	q := le.queues[ref.Name]
	if q == nil || !le.maySubmit(q) {
		return
	}

	if heldBy(le.find(ref.Name), session, ref) {
		le.submit(q, le.removeAt(q, 0))
	}
}

// maySubmit reports whether q has a waiter that can be proposed once the name is free. The caller
// must hold mu.
func (le *Lessor) maySubmit(q *waitQueue) bool {
	ready := q.proposed == nil && !q.backingOff && len(q.waiting) > 0
	return ready && le.checkServing() == nil && le.graceError() == nil
}

// yield pauses q and returns true if the free name must be left to the waiters at another node. That
// happens only in fallback mode (see turns.go). The caller must hold mu.
func (le *Lessor) yield(q *waitQueue, name string) bool {
	r, inFallback := le.replicator.(*fallbackReplicator)
	if !inFallback {
		return false
	}

	yielded := r.turnsFor(name).yield(name)
	if yielded {
		le.backOff(q, name, minTurnPause)
	}
	return yielded
}

// backOff pauses a queue for delay, and then advances it. The caller must hold mu.
func (le *Lessor) backOff(q *waitQueue, name string, delay time.Duration) {
	q.backingOff = true

	clock.AfterFunc(le.cfg.Clock, le.cfg.Clock.Now().Add(delay), func() {
		le.mu.Lock()
		defer le.mu.Unlock()

		q.backingOff = false
		le.advance(name)
	})
}

// submit proposes a request as q's one request in flight. It must not be in q.waiting. The caller
// must hold mu.
func (le *Lessor) submit(q *waitQueue, pending *pendingAcquire) {
	q.proposed = pending
	le.proposeGrant(pending.op(table.KindAcquire), func(result table.Result, err error) {
		le.finishAcquire(q, result, err)
	})
}

// op returns an op of the given kind that grants the request.
func (p *pendingAcquire) op(kind table.Kind) table.Op {
	return table.Op{
		Kind:       kind,
		Name:       p.Name,
		Session:    p.session.id,
		Attempt:    p.Attempt,
		TTL:        p.TTL,
		Owner:      p.Owner,
		Attributes: p.Attributes,
		AcquiredAt: time.Now(),
		Quota:      p.quota,
	}
}

// proposeGrant proposes an op that grants a lease, and counts it as in flight until its result. The
// caller must hold mu.
func (le *Lessor) proposeGrant(op table.Op, callback fsm.Callback) {
	// The callback uses these copies, so that it does not capture all of op.
	ttl := op.TTL
	quota := op.Quota

	le.inflight++
	le.ttls.add(ttl)
	quota.Add(quotas.CountInflight, 1)

	le.propose(op, func(result table.Result, err error) {
		le.inflight--
		quota.Add(quotas.CountInflight, -1)
		le.ttls.remove(ttl)

		callback(result, err)
	})
}

// finishAcquire handles the result of q's in-flight request. The caller must hold mu.
func (le *Lessor) finishAcquire(q *waitQueue, result table.Result, err error) {
	pending := q.proposed
	q.proposed = nil

	granted := err == nil && (result.Outcome == table.Granted || result.Outcome == table.Repeated)
	taken := err == nil && result.Outcome == table.Rejected // another grant came first
	transient := le.isTransient(pending, err)
	retryable := taken || transient

	// A waiter is notified of a problem that delays it. Waiting for a domain's next block of fencing
	// tokens, or for the end of a grace period, is normal and does not count.
	if transient && err != errAwaitingTokens && !errors.Is(err, leases.ErrGrace) {
		pending.setFailure(err)
	} else {
		pending.setFailure(nil)
	}

	// A request that could try again returns to its place in the queue, unless its client has
	// canceled (withdrawn) the attempt or does not wait.
	switch {
	case granted:
		pending.reply(le.completeGrant(result, pending.waited), nil)
	case retryable && le.isWithdrawn(pending):
		pending.fail(attemptWithdrawn(pending.Name))
	case retryable && pending.mayWait():
		le.insert(q, pending)
	case taken:
		pending.fail(le.heldError(pending.Name))
	default:
		pending.fail(le.acquireError(pending.Name, result, err))
	}

	if transient {
		le.backOff(q, pending.Name, retryDelay)
	}
	le.advance(pending.Name)
}

// isTransient reports whether a proposal failed for a temporary reason, such as a busy Raft leader
// or shard. The queue then pauses, because otherwise each waiter in turn would be proposed and fail.
// The caller must hold mu.
func (le *Lessor) isTransient(pending *pendingAcquire, err error) bool {
	_, overQuota := errors.AsType[*quotas.Error](err)

	switch {
	case le.stopped():
		return false
	case overQuota: // one policy rule's limit must not hold up the waiters of other rules
		return false
	case errors.Is(err, leases.ErrGrace): // the grace period has ended here but not yet in the shard
		return true
	case errors.Is(err, fallback.ErrOverloaded), err == errAwaitingTokens:
		return true
	case !pending.waited: // it has no position to lose, so its client can retry
		return false
	}

	return errors.Is(err, leases.ErrUnavailable) || errors.Is(err, leases.ErrExhausted)
}

// epochTokens is the number of values in the part of a fencing token that follows its epoch.
const epochTokens = 1 << 32

// acquireError returns the error for an acquire that failed although the name was not taken.
func (le *Lessor) acquireError(name string, result table.Result, err error) error {
	if err != nil {
		return err
	}

	switch result.Outcome {
	case table.Mismatch:
		return &leases.InvalidError{Field: result.Field, Value: "changed", Want: "the attempt's original value"}

	case table.TokensExhausted:
		return &leases.ExhaustedError{Resource: "fencing tokens of this epoch", Limit: epochTokens}

	case table.ShardFull:
		layout, _ := le.replicator.shards()
		full := &leases.ExhaustedError{
			Resource: fmt.Sprintf("bytes of leases in arbiter shard %d", layout.Of(name)),
			Limit:    uint64(layout.Bytes),
		}
		return errs.Advise(full,
			"release leases or shorten their attributes, because --shard-bytes is fixed at bootstrap")

	default:
		return &leases.UnavailableError{Reason: "unexpected lease table outcome: " + result.Outcome.String()}
	}
}

// completeGrant records a new lease and returns the response for its client. waited says whether
// the request was queued. The retry of a granted attempt (table.Repeated) records nothing, so it
// gets the same token and no extra time (S40). The caller must hold mu.
func (le *Lessor) completeGrant(result table.Result, waited bool) leases.Grant {
	lease := result.Lease
	if result.Outcome == table.Granted || result.Outcome == table.Transferred {
		le.recordGrant(lease, waited)
	}

	// A grant that waited may have a short first deadline, in case the waiter has died. So its
	// client must renew before using it. That also holds for a retry that did not wait itself, as
	// the first response may be lost (S45).
	mustConfirm := waited || le.replicator.unconfirmed(lease)

	return leases.Grant{
		Token:      lease.Token,
		Proof:      le.signer.Sign(lease.Ref()),
		AcquiredAt: lease.AcquiredAt,
		Waited:     mustConfirm,
	}
}

// recordGrant starts the deadline of a new lease and counts it. The caller must hold mu.
func (le *Lessor) recordGrant(l *leases.Lease, waited bool) {
	le.replicator.granted(l, waited)
	le.counts.grants.Add(1)
}
