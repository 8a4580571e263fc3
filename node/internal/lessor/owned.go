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

// ownedTable is a table that only this node changes, with deadlines that exist only in its memory.
// It is the part of a replicator that a Raft leader and a delegate have in common.
type ownedTable struct {
	lessor    *Lessor
	fsm       *fsm.FSM        // its lock is acquired after Lessor.mu
	deadlines deadlineTracker // guarded by Lessor.mu
}

// init gives every lease in the table a full TTL, because the previous leader or delegate may have
// just renewed it (N3, D5). With an arbiter a leader's deadline can be later still (W4).
func (r *ownedTable) init() {
	began := r.lessor.cfg.Clock.Now() // τ in the protocol
	r.deadlines.reset()
	for _, l := range r.all() {
		deadline := began.Add(leases.AddDrift(l.TTL))
		if r.lessor.authority != nil {
			deadline = max(deadline, r.lessor.authority.InitialDeadline(l.TTL))
		}
		if !r.lessor.cfg.Rules.On(rules.NewTermDeadlines) {
			deadline = began
		}
		r.deadlines.track(l, deadline, false)
	}
}

func (r *ownedTable) all() (held []*leases.Lease) {
	r.fsm.View(func(table *table.Table) { held = slices.Collect(table.All()) })
	return held
}

// applied updates the deadlines and notifies the holder after an op. The caller must hold mu.
func (r *ownedTable) applied(kind table.Kind, result *table.Result) {
	switch {
	case result.Outcome == table.Freed:
		r.deadlines.forget(result.Lease.Ref())
		r.lessor.ended(result.Lease, result.End)
	case result.Outcome == table.Broken, kind == table.KindBreak && result.Outcome == table.Repeated:
		r.lessor.breaking(result.Lease)
	}
}

// memoryFlag names what sets Limits.Leases.
const memoryFlag = "the members' memory limit"

// checkMemory rejects a new lease beyond Limits.Leases, or quota's part of it. The caller must hold mu.
func (r *ownedTable) checkMemory(op *table.Op, quota *quotas.Quota) error {
	t := &r.deadlines
	limit := r.lessor.cfg.Limits.Leases
	switch {
	case limit == 0 || op.Kind != table.KindAcquire || t.byName[op.Name] != nil:
		return nil
	case len(t.byName)+max(r.lessor.inflight, 1) > limit: // inflight includes op, unless it is direct
		resource := "leases in " + cmp.Or(r.lessor.domain, "the cluster")
		return &leases.ExhaustedError{Resource: resource, Limit: uint64(limit), Flag: memoryFlag}
	case !quota.Partial():
		return nil
	}
	return quota.Check(quotas.Leases, t.matching(quota)+quota.Used(quotas.CountInflight), limit)
}

func countMatching(q *quotas.Quota, held []*leases.Lease) int {
	return len(slices.DeleteFunc(slices.Clone(held), func(l *leases.Lease) bool { return !q.Match(l.Name) }))
}

func (r *ownedTable) setHasWaiters(string, bool) {}

func (r *ownedTable) find(name string) (l *leases.Lease) {
	r.fsm.View(func(table *table.Table) { l, _ = table.Get(name) })
	return l
}

func (r *ownedTable) lookup(name string) (l *leases.Lease, last leases.EndRecord) {
	r.fsm.View(func(table *table.Table) {
		l, _ = table.Get(name)
		last, _ = table.Last(name)
	})
	return l, last
}

func (r *ownedTable) list(ctx context.Context, prefix, after string, limit int) (p page, err error) {
	if err := r.lessor.replicator.confirmRead(ctx, prefix); err != nil {
		return page{}, err
	}

	r.fsm.View(func(table *table.Table) {
		p.at = leases.Position{Epoch: table.Epoch(), Revision: table.Revision()}
		for l := range table.From(prefix, after) {
			p.more = len(p.leases) == limit
			if p.more {
				return
			}
			p.leases = append(p.leases, l)
		}
	})
	return p, nil
}

// check fails if the lessor stops during the call, because the table may then be another group's.
func (r *ownedTable) check(ctx context.Context, h leases.Ref) (c leases.CheckResult, err error) {
	if err := r.lessor.replicator.confirmRead(ctx, h.Name); err != nil {
		return c, err
	}
	r.fsm.View(func(table *table.Table) { c = table.Check(h.Name, h.Token) })
	if r.lessor.ctx.Err() != nil {
		return leases.CheckResult{}, r.lessor.stoppedError()
	}
	return c, nil
}

func (r *ownedTable) longestTTL() (ttl time.Duration) {
	r.fsm.View(func(table *table.Table) { ttl = table.MaxTTL() })
	return ttl
}

func (r *ownedTable) count() (n int) {
	r.fsm.View(func(t *table.Table) { n = t.Len() })
	return n
}

func (r *ownedTable) shards() (s leases.Shards, fill []uint32) {
	r.fsm.View(func(table *table.Table) { s, fill = table.Shards(), slices.Clone(table.Fill()) })
	return s, fill
}
