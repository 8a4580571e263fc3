package lessor

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// renew extends lease deadlines in memory. Without an arbiter it first runs a quorum check, so that
// a deposed leader neither renews a lease nor rejects a valid holder (N4, V1). With an arbiter, an
// open window is enough to renew, and only rejections need the check (W3).
func (r *raftReplicator) renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	if r.lessor.authority != nil {
		return r.renewInWindow(ctx, session, held)
	}
	start, err := r.quorum.wait(ctx)
	if err != nil {
		return nil, err
	}
	return r.extend(session, held, start)
}

func (r *raftReplicator) renewInWindow(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	results, err := r.extend(session, held, r.lessor.cfg.Clock.Now())
	if err != nil {
		return nil, err
	}

	var rejected []leases.Ref
	for i, err := range results {
		if err != nil {
			rejected = append(rejected, held[i])
		}
	}
	if len(rejected) == 0 {
		return results, nil
	}

	confirmed, err := r.confirmRejections(ctx, session, rejected)
	for i, rejection := range results {
		switch {
		case rejection == nil:
		case err != nil:
			results[i] = err
		default:
			results[i], confirmed = confirmed[0], confirmed[1:]
		}
	}
	return results, nil
}

// confirmRejections retries rejected renewals after a quorum check.
func (r *raftReplicator) confirmRejections(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	if err := r.confirmRead(ctx, ""); err != nil {
		return nil, err
	}
	return r.extend(session, held, r.lessor.cfg.Clock.Now())
}

// extend checks and extends deadlines under the lock that also decides expiry (S23). The new TTLs
// count from start, which must not precede the request's arrival.
func (r *raftReplicator) extend(session leases.ID, held []leases.Ref, start clock.Instant) ([]error, error) {
	le := r.lessor
	le.mu.Lock()
	defer le.mu.Unlock()
	if err := le.checkServing(); err != nil {
		return nil, err
	}
	if err := r.checkWindow(); err != nil {
		return nil, err
	}

	now := le.cfg.Clock.Now()
	results := make([]error, len(held))
	for i, h := range held {
		results[i] = r.extendOne(session, h, start, now)
	}
	return results, nil
}

// extendOne must be called with mu held.
func (r *ownedTable) extendOne(session leases.ID, h leases.Ref, start, now clock.Instant) error {
	w := r.deadlines.byName[h.Name]
	l := r.find(h.Name)
	switch {
	case l == nil || l.Token != h.Token || l.Session != session:
		return notHeld(h, r.endRecord(h))
	case w == nil || w.Token != h.Token: // applied, but not tracked yet
		return &leases.UnavailableError{Reason: fmt.Sprintf("lease %q is still being granted", h.Name)}
	case l.Broken:
		return notHeld(h, leases.EndRecord{Reason: leases.ReasonBroken})
	case w.expiring() || !now.Before(w.deadline):
		return notHeld(h, leases.EndRecord{Reason: leases.ReasonExpired})
	}
	if moved := start.Add(leases.AddDrift(l.TTL)); w.deadline.Before(moved) {
		w.deadline = moved
	}

	w.waited = false
	return nil
}

func (r *ownedTable) endRecord(h leases.Ref) (e leases.EndRecord) {
	r.fsm.View(func(table *table.Table) { e, _ = table.Ended(h.Name, h.Token) })
	return e
}

// reclaim renews. There is nothing to reclaim, but a holder may have started to reclaim just before
// the failback.
func (r *ownedTable) reclaim(
	ctx context.Context, s *session, _ uint32, held []leases.ReclaimRequest,
) ([]error, error) {
	refs := make([]leases.Ref, len(held))
	for i, c := range held {
		refs[i] = c.Ref
	}
	return r.lessor.replicator.renew(ctx, s.id, refs)
}
