package lessor

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// ownedTable is a lease table that only this node changes. That is true for a Raft leader and for a
// delegate, which serves a domain of names from its memory, but not in fallback mode, where all
// members write the table. raftReplicator and domainReplicator embed it, and it implements the
// methods of replicator that they have in common.
//
// Because there is one owner, a renewal need not be stored in the table. It only moves a deadline in
// the owner's memory (renew.go), and the owner proposes an op when one passes (expiry.go). The price
// is that a new owner does not know the deadlines, and must assume the latest possible ones.
//
// Every lease in the table has an entry in deadlines, except between the time that its op is applied
// and the time that the op's callback runs.
type ownedTable struct {
	lessor    *Lessor
	fsm       *fsm.FSM        // holds the table; its lock is acquired after Lessor.mu
	deadlines deadlineTracker // guarded by Lessor.mu
}

// init gives every lease in the table a full TTL, because the previous leader or delegate may have
// just renewed it (N3, D5).
func (r *ownedTable) init() {
	le := r.lessor
	began := le.cfg.Clock.Now() // τ in docs/design/protocol.md

	r.deadlines.reset()
	for _, l := range r.all() {
		deadline := began.Add(leases.AddDrift(l.TTL))

		// With an arbiter, a leader renews without asking a quorum for a limited time, its window.
		// The previous leader may thus go on renewing until that ends (W4).
		if le.authority != nil {
			deadline = max(deadline, le.authority.InitialDeadline(l.TTL))
		}
		if !le.cfg.Rules.On(rules.NewTermDeadlines) { // Rules.On is always true outside tests
			deadline = began
		}

		const waited = false
		r.deadlines.track(l, deadline, waited)
	}
}

// applied tells the lessor about a lease that an op has ended or broken. The proposer of a grant
// handles that itself. The caller must hold mu.
func (r *ownedTable) applied(kind table.Kind, result *table.Result) {
	switch result.Outcome {
	case table.Freed:
		r.deadlines.forget(result.Lease.Ref())
		r.lessor.ended(result.Lease, result.End)

	case table.Broken:
		r.lessor.breaking(result.Lease)

	case table.Repeated:
		if kind == table.KindBreak { // the holder may have missed the first notification
			r.lessor.breaking(result.Lease)
		}
	}
}

// memoryFlag tells an operator what sets Limits.Leases.
const memoryFlag = "the members' memory limit"

// addsLease reports whether op is an acquire of a name that has no lease. The caller must hold mu.
func (r *ownedTable) addsLease(op *table.Op) bool {
	return op.Kind == table.KindAcquire && r.deadlines.byName[op.Name] == nil
}

// checkMemory rejects a new lease beyond Limits.Leases, or beyond quota's part of it. Grants in
// flight count as leases. quota may be nil. The caller must hold mu.
func (r *ownedTable) checkMemory(op *table.Op, quota *quotas.Quota) error {
	limit := r.lessor.cfg.Limits.Leases
	if limit == 0 || !r.addsLease(op) {
		return nil
	}

	// inflight includes op, unless a client in this process applies it directly (direct.go). Then
	// op counts as the one.
	needed := len(r.deadlines.byName) + max(r.lessor.inflight, 1)
	if needed > limit {
		resource := "leases in " + cmp.Or(r.lessor.domain, "the cluster")
		return &leases.ExhaustedError{Resource: resource, Limit: uint64(limit), Flag: memoryFlag}
	}

	if !quota.Partial() {
		return nil
	}

	neededByRule := r.deadlines.matching(quota) + quota.Used(quotas.CountInflight)
	return quota.Check(quotas.Leases, neededByRule, limit)
}

// setHasWaiters does nothing, because the owner sees the end of every lease at once.
func (r *ownedTable) setHasWaiters(string, bool) {}

func (r *ownedTable) find(name string) *leases.Lease {
	var l *leases.Lease
	r.fsm.View(func(t *table.Table) { l, _ = t.Get(name) })
	return l
}

func (r *ownedTable) lookup(name string) (l *leases.Lease, last leases.EndRecord) {
	r.fsm.View(func(t *table.Table) {
		l, _ = t.Get(name)
		last, _ = t.Last(name)
	})
	return l, last
}

// list confirms that this node still owns the table, and then reads a page from it. A leader and a
// delegate confirm that differently, so the call goes through the replicator that embeds r.
func (r *ownedTable) list(ctx context.Context, prefix, after string, limit int) (page, error) {
	if err := r.lessor.replicator.confirmRead(ctx, prefix); err != nil {
		return page{}, err
	}

	var found page
	r.fsm.View(func(t *table.Table) {
		found.at = leases.Position{Epoch: t.Epoch(), Revision: t.Revision()}

		for l := range t.From(prefix, after) {
			if len(found.leases) == limit {
				found.more = true
				return
			}
			found.leases = append(found.leases, l)
		}
	})
	return found, nil
}

// check returns the confirmed state of a token.
func (r *ownedTable) check(ctx context.Context, ref leases.Ref) (leases.CheckResult, error) {
	if err := r.lessor.replicator.confirmRead(ctx, ref.Name); err != nil {
		return leases.CheckResult{}, err
	}

	var result leases.CheckResult
	r.fsm.View(func(t *table.Table) { result = t.Check(ref.Name, ref.Token) })

	// After the lessor has stopped, the node may reset the table for another Raft group.
	if r.lessor.stopped() {
		return leases.CheckResult{}, r.lessor.stoppedError()
	}
	return result, nil
}

func (r *ownedTable) all() []*leases.Lease {
	var held []*leases.Lease
	r.fsm.View(func(t *table.Table) { held = slices.Collect(t.All()) })
	return held
}

func (r *ownedTable) longestTTL() time.Duration {
	var ttl time.Duration
	r.fsm.View(func(t *table.Table) { ttl = t.MaxTTL() })
	return ttl
}

func (r *ownedTable) count() int {
	var n int
	r.fsm.View(func(t *table.Table) { n = t.Len() })
	return n
}

func (r *ownedTable) shards() (layout leases.Shards, usedBytes []uint32) {
	r.fsm.View(func(t *table.Table) {
		layout = t.Shards()
		usedBytes = slices.Clone(t.Fill())
	})
	return layout, usedBytes
}
