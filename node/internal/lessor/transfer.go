package lessor

import (
	"context"
	"errors"
	"slices"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// A transfer lets a holder choose which waiter gets its lease next, for example its replacement in a
// deploy. One op ends the lease and grants the name to that waiter, the successor, with a new token.
// The name is never free in between, so nobody else can take it (W8).

// transfer releases session's lease and grants the name to the waiter with the ID to, ahead of the
// queue. If that is not possible, it only releases. It reports whether the waiter got the name.
func (le *Lessor) transfer(ctx context.Context, session leases.ID, ref leases.Ref, to leases.ID) (bool, error) {
	if err := le.validateRef(ref); err != nil {
		return false, err
	}
	if to.IsZero() {
		return false, &leases.InvalidError{Field: "to", Value: "none", Want: "the ID of a waiter for the lease"}
	}

	callback, wait := await.Result()
	proposed := le.proposeTransfer(session, ref, to, callback)
	if !proposed {
		return false, le.release(ctx, session, ref)
	}

	result, err := wait(ctx)
	if err == nil && result.Outcome == table.Transferred {
		return true, nil
	}

	// An op that could not grant the name acts as a release.
	return false, releaseError(ref, result, err)
}

// proposeTransfer proposes a transfer if it looks possible, and reports whether it did. If so,
// callback gets the result, with mu held.
func (le *Lessor) proposeTransfer(session leases.ID, ref leases.Ref, to leases.ID, callback fsm.Callback) bool {
	le.mu.Lock()
	defer le.mu.Unlock()

	q := le.queues[ref.Name]
	held := le.find(ref.Name)
	if q == nil || q.proposed != nil {
		return false // nobody waits, or another grant of the name is in flight
	}
	if !heldBy(held, session, ref) {
		return false // a delayed duplicate must not disturb the queue
	}

	i := slices.IndexFunc(q.waiting, func(waiter *pendingAcquire) bool { return waiter.waiterID == to })
	if i < 0 {
		return false
	}

	// A queue has at most one request whose op awaits its result, q.proposed. The successor becomes
	// that, so no other waiter is proposed meanwhile.
	successor := le.removeAt(q, i)
	q.proposed = successor

	// The op has the successor's request, but its session and token name the lease to end.
	op := successor.op(table.KindTransfer)
	op.Session = session
	op.Token = ref.Token
	op.Successor = successor.session.id

	le.proposeGrant(op, func(result table.Result, err error) {
		le.finishTransfer(q, result, err)
		callback(result, err)
	})
	return true
}

// finishTransfer handles the result of a transfer for the successor. If it was certainly not granted
// the name and still wants it, it regains its position. The caller must hold mu.
func (le *Lessor) finishTransfer(q *waitQueue, result table.Result, err error) {
	successor := q.proposed
	q.proposed = nil

	transferred := err == nil && result.Outcome == table.Transferred

	switch {
	case transferred:
		le.counts.ended[leases.ReasonTransferred].Add(1)
		successor.reply(le.completeGrant(result, successor.waited), nil)
	case errors.Is(err, leases.ErrUnknownOutcome): // it may hold the lease, which its retry will show
		successor.fail(err)
	case le.isWithdrawn(successor): // its client has canceled the acquire
		successor.fail(attemptWithdrawn(successor.Name))
	case !successor.mayWait(): // its wait ended in the meantime
		successor.fail(&leases.UnavailableError{Reason: "the lease transfer failed"})
	default:
		le.insert(q, successor)
	}

	le.advance(successor.Name)
}
