package lessor

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// This file keeps leases alive. A renewal gives a lease another TTL. A reclaim is what a holder sends
// instead after a takeover, when the arbiter does not know its lease yet.
// A Raft leader, or a delegate that serves a domain of names, renews by moving a deadline in its
// memory, without an op. The danger is that it has been replaced without noticing: it could then
// extend a lease that its successor is about to expire, or reject one that its successor has
// granted. So it must first make sure that it still has authority. The leader's checks are here,
// and the delegate's are in domain.go. For fallback mode, see fallback.go.

// renew renews session's leases. It returns one error for each, or an error for the whole request.
func (le *Lessor) renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	for _, ref := range held {
		if err := le.validateRef(ref); err != nil {
			return nil, err
		}
	}

	return le.replicator.renew(ctx, session, held)
}

// reclaim is like renew, for reclaims in the given epoch. It passes on only the requests with a
// valid proof, the signature that came with their grant, because the replicator may have no record
// to check them against (S80).
func (le *Lessor) reclaim(
	ctx context.Context, s *session, epoch uint32, held []leases.ReclaimRequest,
) ([]error, error) {
	results := make([]error, len(held))

	var proven []leases.ReclaimRequest
	for i, req := range held {
		if err := req.Validate(); err != nil {
			return nil, err
		}
		if err := le.checkDomain(req.Name); err != nil {
			return nil, err
		}

		if le.cfg.Rules.On(rules.ReclaimProof) { // always true outside tests
			results[i] = le.cfg.ProofKey.Verify(req.Ref, req.Proof)
		}
		if results[i] == nil {
			proven = append(proven, req)
		}
	}
	if len(proven) == 0 {
		return results, nil
	}

	reclaimed, err := le.replicator.reclaim(ctx, s, epoch, proven)
	if err != nil {
		return nil, err
	}

	// reclaimed has one result for each request that has no error yet, in the same order.
	next := 0
	for i := range results {
		if results[i] == nil {
			results[i] = reclaimed[next]
			next++
		}
	}
	return results, nil
}

// renew extends lease deadlines in the leader's memory.
func (r *raftReplicator) renew(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	if r.lessor.authority != nil {
		return r.renewInWindow(ctx, session, held)
	}

	// Without an arbiter, only a quorum check, in which a majority confirms the term, shows that
	// this node is the leader. Any successor is elected after the check started, so the new TTLs
	// count from then (N4, V1).
	start, err := r.quorum.wait(ctx)
	if err != nil {
		return nil, err
	}
	return r.extend(session, held, start)
}

// renewInWindow renews in a cluster with an arbiter. The leader has a window there, a short time in
// which no takeover can happen (see Authority). An open window is enough to extend a lease, because
// a new leader adds the length of a window to its first deadlines. But a rejection makes a holder
// stop, and may come from a table that is out of date, so that still needs a quorum check (W3).
func (r *raftReplicator) renewInWindow(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	results, err := r.extend(session, held, r.lessor.cfg.Clock.Now())
	if err != nil {
		return nil, err
	}

	var rejected []leases.Ref
	for i, result := range results {
		if result != nil {
			rejected = append(rejected, held[i])
		}
	}
	if len(rejected) == 0 {
		return results, nil
	}

	// Replace each rejection with its confirmed result, or with the reason why there is none. The
	// successful renewals stand either way.
	confirmed, confirmErr := r.confirmRejections(ctx, session, rejected)
	next := 0
	for i, result := range results {
		if result == nil {
			continue
		}

		if confirmErr != nil {
			results[i] = confirmErr
		} else {
			results[i] = confirmed[next]
			next++
		}
	}
	return results, nil
}

// confirmRejections retries rejected renewals after a quorum check.
func (r *raftReplicator) confirmRejections(ctx context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	const anyName = "" // a quorum check confirms the whole table
	if err := r.confirmRead(ctx, anyName); err != nil {
		return nil, err
	}

	return r.extend(session, held, r.lessor.cfg.Clock.Now())
}

// extend checks and extends deadlines under the lock that also decides expiry, so that a lease cannot
// expire in between (S23). The new TTLs count from start, which must not precede the request's
// arrival.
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
	for i, ref := range held {
		results[i] = r.extendOne(session, ref, start, now)
	}
	return results, nil
}

// extendOne gives a lease a full TTL from start, provided that session still holds it at now. The
// caller must hold mu.
func (r *ownedTable) extendOne(session leases.ID, ref leases.Ref, start, now clock.Instant) error {
	entry := r.deadlines.byName[ref.Name]

	l := r.find(ref.Name)
	if !heldBy(l, session, ref) {
		return notHeld(ref, r.endRecord(ref))
	}
	if entry == nil || entry.Token != ref.Token { // the grant is applied, but its callback has not run yet
		return &leases.UnavailableError{Reason: fmt.Sprintf("lease %q is still being granted", ref.Name)}
	}
	if l.Broken {
		return notHeld(ref, leases.EndRecord{Reason: leases.ReasonBroken})
	}
	if entry.expiring() || !now.Before(entry.deadline) { // its expiry is proposed or due
		return notHeld(ref, leases.EndRecord{Reason: leases.ReasonExpired})
	}

	// A deadline never moves back, because the holder may rely on the later one.
	extended := start.Add(leases.AddDrift(l.TTL))
	if entry.deadline.Before(extended) {
		entry.deadline = extended
	}

	entry.waited = false // the first renewal confirms a grant from the queue
	return nil
}

// endRecord returns how a lease ended, as far as the table remembers.
func (r *ownedTable) endRecord(ref leases.Ref) leases.EndRecord {
	var end leases.EndRecord
	r.fsm.View(func(t *table.Table) { end, _ = t.Ended(ref.Name, ref.Token) })
	return end
}

// reclaim only renews, because an owned table already has every valid lease. A holder can still send
// one, if it started to reclaim just before the cluster returned from fallback mode to Raft.
func (r *ownedTable) reclaim(
	ctx context.Context, s *session, _ uint32, held []leases.ReclaimRequest,
) ([]error, error) {
	refs := make([]leases.Ref, len(held))
	for i, req := range held {
		refs[i] = req.Ref
	}

	return r.lessor.replicator.renew(ctx, s.id, refs)
}
