package lessor

import (
	"context"
	"slices"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// This file has the lessor's reads. Get, List, Queue and Check are confirmed: this node's view may be
// out of date, so the replicator first makes sure that it reflects all earlier changes (N5). The
// other reads report local state as it is.
//
// When the arbiter takes over from Raft, holders get a grace period to restore (reclaim) their
// leases there. During it, even a confirmed view may lack a valid lease, so no read may report a
// lease as absent. Reads test for the grace period before they confirm. A test afterwards could
// pass although the read missed a reclaim just before its end.

// Get returns the confirmed state of a name. It reports a name as free only if the grace period
// ended before the read began.
func (le *Lessor) Get(ctx context.Context, name string) (leases.State, error) {
	graceErr := le.checkGraceEnded()

	if err := le.replicator.confirmRead(ctx, name); err != nil {
		return leases.State{}, err
	}

	le.mu.Lock()
	defer le.mu.Unlock()

	state := leases.State{Name: name}
	held, last := le.replicator.lookup(name)
	if held != nil {
		state = le.heldState(held)
	} else {
		if graceErr != nil {
			return leases.State{}, graceErr
		}
		if le.stopped() { // the table may be empty only because it was reset
			return leases.State{}, le.stoppedError()
		}
	}

	state.Last = last
	state.Waiters = le.queueLength(name)
	return state, nil
}

// queueLength returns how many requests wait for a name on this node. The caller must hold mu.
func (le *Lessor) queueLength(name string) int {
	if q := le.queues[name]; q != nil {
		return len(q.waiting)
	}
	return 0
}

// heldState describes a held lease. The caller must hold mu.
func (le *Lessor) heldState(l *leases.Lease) leases.State {
	return leases.State{
		Name:         l.Name,
		Held:         true,
		Token:        l.Token,
		Owner:        l.Owner,
		Attributes:   l.Attributes,
		TTL:          l.TTL,
		AcquiredAt:   l.AcquiredAt,
		MaxRemaining: le.replicator.maxRemaining(l),
		Broken:       l.Broken,
	}
}

// List returns up to limit held leases whose names start with prefix and sort after the name after.
// limit must be positive. It fails during a grace period.
func (le *Lessor) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	if err := le.checkGraceEnded(); err != nil {
		return leases.Page{}, err
	}

	found, err := le.replicator.list(ctx, prefix, after, limit)
	if err != nil {
		return leases.Page{}, err
	}

	result := leases.Page{At: found.at}
	for _, l := range found.leases {
		// Lock for one lease at a time, so that grants do not wait for the whole page.
		le.mu.Lock()
		state := le.heldState(l)
		state.Waiters = le.queueLength(l.Name)
		le.mu.Unlock()

		result.Leases = append(result.Leases, state)
	}

	if found.more {
		result.Next = found.leases[limit-1].Name
	}
	return result, nil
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
	for i, pending := range q.waiting {
		waiters[i] = leases.Waiter{
			Position: i + 1,
			ID:       pending.waiterID,
			Owner:    pending.Owner,
			Waiting:  now.Sub(pending.queuedAt),
		}
	}
	return waiters, nil
}

// Check returns the confirmed state of a token. It reports a token as ended only if the grace period
// ended before the read began.
func (le *Lessor) Check(ctx context.Context, ref leases.Ref) (leases.CheckResult, error) {
	graceErr := le.checkGraceEnded()

	result, err := le.replicator.check(ctx, ref)
	if err != nil {
		return leases.CheckResult{}, err
	}

	if graceErr != nil && result.TokenState == leases.TokenEnded {
		return leases.CheckResult{}, graceErr
	}
	return result, nil
}

// CachedLease returns the lease last read from the arbiter. It returns nil unless the lessor serves
// a fallback epoch of at least minEpoch.
func (le *Lessor) CachedLease(name string, minEpoch uint32) *leases.Lease {
	r, inFallback := le.replicator.(*fallbackReplicator)
	if !inFallback || r.epochConfig.Epoch < minEpoch {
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

// QuotaUse returns how much of its quota each policy rule uses, from local state that may be stale.
// In fallback mode, that includes each rule's wait for the arbiter.
func (le *Lessor) QuotaUse(ruleQuotas []*quotas.Quota) []quotas.Use {
	uses := le.leaseUse(ruleQuotas)
	if r, inFallback := le.replicator.(*fallbackReplicator); inFallback {
		uses = append(uses, r.driver.QuotaUse()...)
	}
	return uses
}

// leaseUse returns the room that each quota's leases take. An arbiter stores leases in shards of
// limited size, so with one, that is their size in the shard where it is greatest. Otherwise it is
// their number, if that is limited.
func (le *Lessor) leaseUse(ruleQuotas []*quotas.Quota) []quotas.Use {
	layout, _ := le.replicator.shards()
	sharded := layout.Count != 0
	limited := sharded || le.cfg.Limits.Leases != 0
	if len(ruleQuotas) == 0 || !limited {
		return nil
	}

	held := le.replicator.all()

	var uses []quotas.Use
	for _, quota := range ruleQuotas {
		if sharded {
			uses = append(uses, quota.Use(quotas.ShardBytes, fullestShard(quota, held, layout), int(layout.Bytes)))
		} else {
			uses = append(uses, quota.Use(quotas.Leases, countMatching(quota, held), le.cfg.Limits.Leases))
		}
	}
	return uses
}

// fullestShard returns the most bytes that quota's leases take in any one shard.
func fullestShard(quota *quotas.Quota, held []*leases.Lease, layout leases.Shards) int {
	used := make([]int, layout.Count)
	for _, l := range held {
		if quota.Match(l.Name) {
			used[layout.Of(l.Name)] += table.Cost(l.Name, l.Owner, l.Attributes)
		}
	}
	return slices.Max(used)
}

// countMatching returns how many of the leases count against quota.
func countMatching(quota *quotas.Quota, held []*leases.Lease) int {
	n := 0
	for _, l := range held {
		if quota.Match(l.Name) {
			n++
		}
	}
	return n
}
