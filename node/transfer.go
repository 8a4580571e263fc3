package node

import (
	"context"
	"errors"
	"slices"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
)

// transfer releases a lease and grants it to the chosen waiter, ahead of the queue (W8). If there
// is no such waiter, it only releases.
func (t *tenure) transfer(ctx context.Context, session leases.ID, h leases.Ref, to leases.ID) (bool, error) {
	if err := h.Validate(); err != nil {
		return false, err
	}
	if to.IsZero() {
		return false, &leases.InvalidError{Field: "to", Value: "none", Want: "the attempt ID of a waiter for the lease"}
	}
	answer, wait := awaited()
	if !t.bequeath(session, h, to, answer) {
		return false, t.release(ctx, session, h)
	}
	r, err := wait(ctx)
	if err == nil && r.Outcome == table.Transferred {
		return true, nil
	}
	return false, released(h, r, err)
}

// proposeTransfer proposes a transfer and returns true if the attempt is queued. The successor
// leaves the queue while the op is in flight. callback runs with mu held.
func (t *tenure) bequeath(session leases.ID, h leases.Ref, to leases.ID, answer fsm.Callback) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	q, l := t.lines[h.Name], t.find(h.Name)
	if q == nil || q.proposed != nil || l == nil || l.Token != h.Token || l.Session != session {
		return false // a delayed duplicate must not disturb the queue
	}
	place := slices.IndexFunc(q.waiting, func(c *claim) bool { return c.Attempt == to })
	if place < 0 {
		return false
	}
	heir := t.take(q, place)
	q.proposed = heir
	op := heir.op(table.KindTransfer)
	op.Session, op.Successor, op.Token = session, heir.session.id, h.Token
	t.ask(op, func(r table.Result, err error) {
		t.inherited(q, r, err)
		answer(r, err)
	})
	return true
}

// finishTransfer handles the result of a transfer. If it failed, the successor regains its
// position. The caller must hold mu.
func (t *tenure) inherited(q *line, r table.Result, err error) {
	heir := q.proposed
	q.proposed = nil
	switch {
	case err == nil && r.Outcome == table.Transferred:
		t.metrics.endings[leases.ReasonTransferred].Inc()
		heir.reply(t.grant(heir, r), nil)
	case errors.Is(err, leases.ErrUnknownOutcome):
		heir.reply(leases.Grant{}, err)
	case t.withdrawn(heir) != nil:
		heir.reply(leases.Grant{}, t.withdrawn(heir))
	case heir.Wait == 0: // its wait ended in the meantime
		heir.reply(leases.Grant{}, &leases.UnavailableError{Reason: "the lease transfer failed"})
	default:
		t.put(q, heir)
	}
	t.advance(heir.Name)
}
