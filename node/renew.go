package node

import (
	"context"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
)

// renew extends lease deadlines in memory. Without an arbiter it first runs a quorum check, so that
// a deposed leader neither renews a lease nor rejects a valid holder (W3, V1). With an arbiter, an
// open window is enough to renew, and only rejections need the check.
func (r *raftReplicator) renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	if r.window != nil {
		return r.renewInWindow(ctx, session, held)
	}
	began, err := r.rounds.join(ctx)
	if err != nil {
		return nil, err
	}
	return r.move(session, held, began)
}

func (r *raftReplicator) renewInWindow(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	answers, err := r.move(session, held, r.tenure.clock.Now())
	if err != nil {
		return nil, err
	}
	var refused []leases.Ref
	for i, err := range answers {
		if err != nil {
			refused = append(refused, held[i])
		}
	}
	if len(refused) == 0 {
		return answers, nil
	}
	again, err := r.refuse(ctx, session, refused)
	for i, refusal := range answers {
		switch {
		case refusal == nil:
		case err != nil:
			answers[i] = err
		default:
			answers[i], again = again[0], again[1:]
		}
	}
	return answers, nil
}

// confirmRejections retries rejected renewals after a quorum check.
func (r *raftReplicator) refuse(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	if err := r.certain(ctx, ""); err != nil {
		return nil, err
	}
	return r.move(session, held, r.tenure.clock.Now())
}

// extend checks and extends deadlines under the lock that also decides expiry (S23). The new TTLs
// count from start, which must not precede the request's arrival.
func (r *raftReplicator) move(session leases.ID, held []leases.Ref, began clock.Instant) ([]error, error) {
	t := r.tenure
	t.mu.Lock()
	defer t.mu.Unlock()
	if err := t.serves(); err != nil {
		return nil, err
	}
	if err := r.open(); err != nil {
		return nil, err
	}
	now := t.clock.Now()
	answers := make([]error, len(held))
	for i, h := range held {
		answers[i] = r.moveOne(session, h, began, now)
	}
	return answers, nil
}

// extendOne must be called with mu held.
func (r *raftReplicator) moveOne(session leases.ID, h leases.Ref, began, now clock.Instant) error {
	w, l := r.leases[h.Name], r.find(h.Name)
	switch {
	case l == nil || l.Token != h.Token || l.Session != session:
		return notHeld(h, r.ending(h))
	case w == nil || w.token != h.Token: // applied, but not tracked yet
		return r.over()
	case l.Broken:
		return notHeld(h, leases.EndRecord{Reason: leases.ReasonBroken})
	case w.expiring || !now.Before(w.deadline):
		return notHeld(h, leases.EndRecord{Reason: leases.ReasonExpired})
	}
	if moved := began.Add(leases.AddDrift(l.TTL)); w.deadline.Before(moved) {
		w.deadline = moved
	}
	w.waited = false
	return nil
}

func (r *raftReplicator) ending(h leases.Ref) (e leases.EndRecord) {
	r.fsm.View(func(table *table.Table) { e, _ = table.Ended(h.Name, h.Token) })
	return e
}

// reclaim renews. Raft mode has nothing to reclaim, but a holder may have been told to reclaim just
// before the failback.
func (r *raftReplicator) reclaim(ctx context.Context, session leases.ID, _ uint32, held []leases.ReclaimRequest) ([]error, error) {
	named := make([]leases.Ref, len(held))
	for i, c := range held {
		named[i] = c.Ref
	}
	return r.renew(ctx, session, named)
}
