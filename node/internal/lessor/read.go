package lessor

import (
	"context"
	"slices"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// Get returns the confirmed state of a name (N5). It reports a name as free only if the grace
// period ended before the read began.
func (le *Lessor) Get(ctx context.Context, name string) (leases.State, error) {
	graceErr := le.checkGraceEnded()
	if err := le.replicator.confirmRead(ctx, name); err != nil {
		return leases.State{}, err
	}

	le.mu.Lock()
	defer le.mu.Unlock()
	s := leases.State{Name: name}
	l, last := le.replicator.lookup(name)
	switch {
	case l != nil:
		s = le.state(l)
	case graceErr != nil:
		return leases.State{}, graceErr
	case le.ctx.Err() != nil: // the table may have been reset
		return leases.State{}, le.stoppedError()
	}

	s.Last, s.Waiters = last, le.queueLength(name)
	return s, nil
}

// queueLength returns how many requests wait for a name on this node. The caller must hold mu.
func (le *Lessor) queueLength(name string) int {
	if q := le.queues[name]; q != nil {
		return len(q.waiting)
	}
	return 0
}

// state describes a held lease. The caller must hold mu.
func (le *Lessor) state(l *leases.Lease) leases.State {
	return leases.State{
		Name: l.Name, Held: true, Token: l.Token, Owner: l.Owner, Attributes: l.Attributes, TTL: l.TTL,
		AcquiredAt: l.AcquiredAt, MaxRemaining: le.replicator.maxRemaining(l), Broken: l.Broken,
	}
}

// List returns a page of held leases. It fails during a grace period.
func (le *Lessor) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	if err := le.checkGraceEnded(); err != nil {
		return leases.Page{}, err
	}

	found, err := le.replicator.list(ctx, prefix, after, limit)
	if err != nil {
		return leases.Page{}, err
	}

	p := leases.Page{At: found.at}
	for _, l := range found.leases {
		le.mu.Lock() // for one lease at a time, so that grants do not wait for the whole page
		s := le.state(l)
		s.Waiters = le.queueLength(l.Name)
		le.mu.Unlock()
		p.Leases = append(p.Leases, s)
	}
	if found.more {
		p.Next = found.leases[limit-1].Name
	}
	return p, nil
}

// Queue returns the requests that wait for a name on this node.
func (le *Lessor) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	if err := le.replicator.confirmRead(ctx, name); err != nil {
		return nil, err
	}

	le.mu.Lock()
	defer le.mu.Unlock()
	q := le.queues[name]
	if q == nil {
		return nil, nil
	}

	now := le.cfg.Clock.Now()
	waiters := make([]leases.Waiter, len(q.waiting))
	for i, c := range q.waiting {
		waiters[i] = leases.Waiter{Position: i + 1, ID: c.id, Owner: c.Owner, Waiting: now.Sub(c.since)}
	}
	return waiters, nil
}

// Check returns the confirmed state of a token (N5). During a grace period it cannot report a token
// as ended, because the holder may still reclaim it. It tests for a grace period before the read,
// which is safe because a grace period never restarts within an epoch.
func (le *Lessor) Check(ctx context.Context, h leases.Ref) (leases.CheckResult, error) {
	graceErr := le.checkGraceEnded()
	c, err := le.replicator.check(ctx, h)
	switch {
	case err != nil:
		return leases.CheckResult{}, err
	case graceErr != nil && c.TokenState == leases.TokenEnded:
		return leases.CheckResult{}, graceErr
	}
	return c, nil
}

// CachedLease returns the lease last read from the arbiter. It returns nil unless the lessor serves
// a fallback epoch of at least minEpoch.
func (le *Lessor) CachedLease(name string, minEpoch uint32) *leases.Lease {
	r, ok := le.replicator.(*fallbackReplicator)
	if !ok || r.epoch.Epoch < minEpoch {
		return nil
	}
	return r.find(name)
}

// Stats describes a lessor's local state, which may be stale.
type Stats struct {
	Leases, Waiters int
	ShardUsage      []uint32 // bytes per shard; nil without an arbiter
}

// Stats returns the current statistics.
func (le *Lessor) Stats() Stats {
	le.mu.Lock()
	waiters := le.waiters
	le.mu.Unlock()
	_, usage := le.replicator.shards()
	return Stats{Leases: le.replicator.count(), Waiters: waiters, ShardUsage: usage}
}

// QuotaUse returns the use of each quota, in its fullest shard if any, from local state that may be stale.
// In fallback mode, that includes each rule's wait for the arbiter.
func (le *Lessor) QuotaUse(ruleQuotas []*quotas.Quota) []quotas.Use {
	all := le.leaseUse(ruleQuotas)
	if r, ok := le.replicator.(*fallbackReplicator); ok {
		all = append(all, r.replicator.QuotaUse()...)
	}
	return all
}

func (le *Lessor) leaseUse(ruleQuotas []*quotas.Quota) (all []quotas.Use) {
	shards, _ := le.replicator.shards()
	if len(ruleQuotas) == 0 || shards.Count == 0 && le.cfg.Limits.Leases == 0 {
		return nil
	}

	held := le.replicator.all()
	for _, q := range ruleQuotas {
		if shards.Count == 0 {
			all = append(all, q.Use(quotas.Leases, countMatching(q, held), le.cfg.Limits.Leases))
			continue
		}
		used := make([]int, shards.Count)
		for _, l := range held {
			if q.Match(l.Name) {
				used[shards.Of(l.Name)] += table.Cost(l.Name, l.Owner, l.Attributes)
			}
		}
		all = append(all, q.Use(quotas.ShardBytes, slices.Max(used), int(shards.Bytes)))
	}
	return all
}
