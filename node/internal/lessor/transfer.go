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

// transfer releases a lease and grants it to the chosen waiter, ahead of the queue (W8). If there
// is no such waiter, it only releases.
func (le *Lessor) transfer(ctx context.Context, session leases.ID, h leases.Ref, to leases.ID) (bool, error) {
	if err := le.validateRef(h); err != nil {
		return false, err
	}
	if to.IsZero() {
		return false, &leases.InvalidError{Field: "to", Value: "none", Want: "the ID of a waiter for the lease"}
	}

	callback, wait := await.Result()
	if !le.proposeTransfer(session, h, to, callback) {
		return false, le.release(ctx, session, h)
	}

	r, err := wait(ctx)
	if err == nil && r.Outcome == table.Transferred {
		return true, nil
	}
	return false, releaseError(h, r, err)
}

// proposeTransfer proposes a transfer and returns true if the waiter is queued. The successor
// leaves the queue while the op is in flight. callback runs with mu held.
func (le *Lessor) proposeTransfer(session leases.ID, h leases.Ref, to leases.ID, callback fsm.Callback) bool {
	le.mu.Lock()
	defer le.mu.Unlock()
	q := le.queues[h.Name]
	l := le.find(h.Name)
	if q == nil || q.proposed != nil || l == nil || l.Token != h.Token || l.Session != session {
		return false // a delayed duplicate must not disturb the queue
	}

	i := slices.IndexFunc(q.waiting, func(c *pendingAcquire) bool { return c.id == to })
	if i < 0 {
		return false
	}

	successor := le.removeAt(q, i)
	q.proposed = successor
	op := successor.op(table.KindTransfer)
	op.Session = session
	op.Successor = successor.session.id
	op.Token = h.Token
	le.proposeGrant(op, func(r table.Result, err error) {
		le.finishTransfer(q, r, err)
		callback(r, err)
	})
	return true
}

// finishTransfer handles the result of a transfer. If it failed, the successor regains its
// position. The caller must hold mu.
func (le *Lessor) finishTransfer(q *waitQueue, r table.Result, err error) {
	successor := q.proposed
	q.proposed = nil
	switch {
	case err == nil && r.Outcome == table.Transferred:
		le.counts.ended[leases.ReasonTransferred].Add(1)
		successor.reply(le.grant(successor, r), nil)
	case errors.Is(err, leases.ErrUnknownOutcome):
		successor.reply(leases.Grant{}, err)
	case le.withdrawnError(successor) != nil:
		successor.reply(leases.Grant{}, le.withdrawnError(successor))
	case successor.Wait == 0: // its wait ended in the meantime
		successor.reply(leases.Grant{}, &leases.UnavailableError{Reason: "the lease transfer failed"})
	default:
		le.insert(q, successor)
	}

	le.advance(successor.Name)
}
