package lessor

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/tokens"
)

// Authority limits what a Raft leader may do in a cluster with an arbiter. Methods without a context
// may be called with the lessor's mutex held, so they must not block or call the lessor.
type Authority interface {
	// CheckWindow returns an error matching leases.ErrUnavailable unless the window is open (W1).
	CheckWindow() error
	// WaitToAcknowledge waits until the ops committed so far may be acknowledged (A1, A4). It fails
	// only if ctx ends, so a running lessor never misses the result of an applied op.
	WaitToAcknowledge(ctx context.Context) error
	// InitialDeadline returns when a lease from before this lessor may expire (W4).
	InitialDeadline(ttl time.Duration) clock.Instant
	// TTLAllowed reports whether the TTL ceiling covers ttl (W5).
	TTLAllowed(ttl time.Duration) bool
	// WaitForTTL waits until the TTL ceiling covers ttl.
	WaitForTTL(ctx context.Context, ttl time.Duration) error
}

// RaftConfig connects a lessor to a Raft leader.
type RaftConfig struct {
	FSM       *fsm.FSM
	Proposer  *fsm.Proposer // owned and run by the lessor
	Authority Authority     // nil without an arbiter
	// CheckQuorum returns nil once a majority of voters, contacted after the call, confirm the term.
	CheckQuorum   func(context.Context) error
	QuorumTimeout time.Duration
}

// raftReplicator replicates ops through the Raft log.
type raftReplicator struct {
	ownedTable
	proposer *fsm.Proposer
	quorum   *quorumChecker
	bumped   uint32 // the last epoch for which a bump was proposed, or 0; guarded by Lessor.mu

	layout leases.Shards    // zero without an arbiter; guarded by Lessor.mu
	costs  []map[string]int // by shard and name; nil until checkQuota needs it; guarded by Lessor.mu
}

var _ replicator = (*raftReplicator)(nil)

// NewRaft returns a lessor for a leader whose table is up to date. With an arbiter, each window gets
// a new lessor. Before creating it, wait for the previous one's goroutines and then for a barrier,
// so that none of its ops can be applied later. Then wait until ops may be acknowledged, because
// renewals acknowledge the leases that are already in the table.
func NewRaft(c Config, r RaftConfig) *Lessor {
	if c.Rules.On(rules.WindowPropose) && r.Authority != nil {
		r.Proposer.SetPrecheck(r.Authority.CheckWindow)
	}
	if r.Authority != nil {
		r.Proposer.SetPostcheck(r.Authority.WaitToAcknowledge)
	}
	le := &Lessor{cfg: c, authority: r.Authority}
	le.replicator = &raftReplicator{
		ownedTable: ownedTable{lessor: le, fsm: r.FSM}, proposer: r.Proposer,
		quorum: newQuorumChecker(c.Clock, c.Rules, r.QuorumTimeout, r.CheckQuorum),
	}
	return le
}

func (r *raftReplicator) run(ctx context.Context, running *sync.WaitGroup) {
	running.Go(func() { r.proposer.Run(ctx) })
	running.Go(func() { r.quorum.run(ctx, r.stoppedError()) })
	running.Go(func() { r.expireLoop(ctx) })
}

func (r *raftReplicator) stoppedError() error {
	if r.lessor.authority != nil {
		return &leases.UnavailableError{
			Reason: fmt.Sprintf("%s is no longer serving in term %d", r.lessor.cfg.Node, r.lessor.cfg.Term),
		}
	}
	return &leases.UnavailableError{
		Reason: fmt.Sprintf("%s is no longer the leader of term %d", r.lessor.cfg.Node, r.lessor.cfg.Term),
	}
}

func (r *raftReplicator) propose(op table.Op, callback fsm.Callback) error {
	r.fsm.View(func(table *table.Table) { op.Epoch, r.layout = table.Epoch(), table.Shards() })
	if err := r.checkQuota(op); err != nil {
		if op.Kind != table.KindTransfer {
			return err
		}
		op.Kind = table.KindRelease // a transfer that cannot grant only releases (W8)
	}

	kind := op.Kind
	name := op.Name // avoids capturing all of op
	err := r.proposer.Propose(op, func(result table.Result, err error) {
		le := r.lessor
		le.mu.Lock()
		defer le.mu.Unlock()
		defer r.recount(name)
		if err == nil {
			r.applied(kind, &result)
		}
		if result.Outcome == table.Reserved {
			r.maybeBumpEpoch()
		}
		callback(result, err)
	})
	if err == nil {
		r.recount(name)
	}
	return err
}

// checkQuota applies op's quota to the held and the proposed leases. It indexes them on first use, so
// that a cluster without quotas pays nothing. The caller must hold mu.
func (r *raftReplicator) checkQuota(op table.Op) error {
	if r.layout.Count == 0 {
		return r.checkMemory(&op, op.Quota)
	}
	if !op.Quota.Partial() {
		return nil
	}
	if r.costs == nil {
		for range r.layout.Count {
			r.costs = append(r.costs, map[string]int{})
		}
		for _, l := range r.all() {
			r.recount(l.Name)
		}
		for name := range r.lessor.queues { //arch:any-order each name has its own entry
			r.recount(name)
		}
	}
	return op.CheckQuota(r.layout, maps.All(r.costs[r.layout.Of(op.Name)])) //arch:any-order it sums them
}

// recount updates the index after an op on name was proposed or completed. The caller must hold mu.
func (r *raftReplicator) recount(name string) {
	if r.costs == nil {
		return
	}
	costs := r.costs[r.layout.Of(name)]
	delete(costs, name)
	if l := r.find(name); l != nil {
		costs[name] = table.Cost(name, l.Owner, l.Attributes)
	}
	if q := r.lessor.queues[name]; q != nil && q.proposed != nil {
		costs[name] = max(costs[name], table.Cost(name, q.proposed.Owner, q.proposed.Attributes))
	}
}

func (r *raftReplicator) granted(l *leases.Lease, waited bool) {
	r.track(l, r.lessor.cfg.Clock.Now(), waited)
	r.maybeBumpEpoch()
}

// checkWindow returns an error if the cluster has an arbiter and the window is closed.
func (r *raftReplicator) checkWindow() error {
	switch {
	case r.lessor.authority == nil:
		return nil
	case r.lessor.ctx.Err() != nil:
		return r.stoppedError()
	}
	return r.lessor.authority.CheckWindow()
}

// confirmRead runs a quorum check, because a deposed leader's table may be stale.
func (r *raftReplicator) confirmRead(ctx context.Context, _ string) error {
	if _, err := r.quorum.wait(ctx); err != nil {
		return err
	}
	return r.checkWindow()
}

// maybeBumpEpoch starts a new epoch once half of the token counter is used (N6). With an arbiter
// the authority driver does this, because the root register must change first. The caller must hold
// mu.
func (r *raftReplicator) maybeBumpEpoch() {
	if r.lessor.authority != nil {
		return
	}

	var epoch, counter uint32
	r.fsm.View(func(table *table.Table) { epoch, counter = table.Epoch(), table.Counter() })
	if counter < tokens.MaxCounter/2 || r.bumped == epoch {
		return
	}

	r.bumped = epoch
	le := r.lessor
	le.cfg.Log.Info("half of the epoch's tokens are used; starting a new epoch", "epoch", epoch+1)
	failed := func(err error) {
		r.bumped = 0 // the next grant tries again
		le.cfg.Log.Warn("failed to raise the epoch", "err", err)
	}

	err := r.proposer.Propose(table.Op{Kind: table.KindBump, Epoch: epoch + 1}, func(_ table.Result, err error) {
		if err != nil {
			le.mu.Lock()
			defer le.mu.Unlock()
			failed(err)
		}
	})
	if err != nil {
		failed(err)
	}
}

// RaiseEpoch raises the table's epoch to at least to. It is for clusters without an arbiter.
func (le *Lessor) RaiseEpoch(ctx context.Context, to uint32) error {
	r, ok := le.replicator.(*raftReplicator)
	if !ok {
		return &leases.UnavailableError{Reason: "the cluster has just switched to fallback mode"}
	}

	var epoch uint32
	r.fsm.View(func(t *table.Table) { epoch = t.Epoch() })
	if epoch >= to {
		return nil
	}

	result, err := await.Propose(ctx, r.proposer, table.Op{Kind: table.KindBump, Epoch: to})
	// StaleEpoch means that a concurrent bump got there first.
	if err == nil && result.Outcome != table.Bumped && result.Outcome != table.StaleEpoch {
		return &leases.UnavailableError{Reason: "unexpected lease table outcome: " + result.Outcome.String()}
	}
	return err
}
