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

// This file connects a lessor to a Raft leader. Grants, releases and expiries are ops in the Raft
// log, while renewals stay in the leader's memory (renew.go).
//
// In a cluster with an arbiter, being the leader is not enough, because the other members can take
// over and grant leases through the arbiter. The leader may act only during its window, the time for
// which it knows that no takeover can happen. Authority tells the lessor about that.

// Authority limits what a Raft leader may do in a cluster with an arbiter. Methods without a context
// may be called with the lessor's mutex held, so they must not block or call the lessor.
type Authority interface {
	// CheckWindow returns an error matching leases.ErrUnavailable unless the window is open (W1).
	CheckWindow() error
	// WaitToAcknowledge waits until the ops committed so far may be acknowledged, which is when a
	// takeover is sure to allow for them (A1, A4). It fails only if ctx ends, so a running lessor never
	// misses the result of an applied op.
	WaitToAcknowledge(ctx context.Context) error
	// InitialDeadline returns when a lease from before this lessor may expire. It allows for
	// renewals by the previous leader, whose window may still be open (W4).
	InitialDeadline(ttl time.Duration) clock.Instant
	// TTLAllowed reports whether the TTL ceiling covers ttl. The ceiling is the arbiter's upper bound
	// on all TTLs, from which a takeover knows how long old leases can last (W5).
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
	QuorumTimeout time.Duration // for one call of CheckQuorum
}

// raftReplicator replicates ops through the Raft log.
type raftReplicator struct {
	ownedTable
	proposer *fsm.Proposer
	quorum   *quorumChecker

	// Lessor.mu guards the fields below.

	// bumpedFrom is the epoch whose end maybeBumpEpoch has proposed, or noEpoch.
	bumpedFrom uint32
	// layout describes the arbiter's shards as of the latest proposal. It is zero without an arbiter.
	layout leases.Shards
	// costs has the bytes that each held or proposed lease takes in its shard, by shard and name. It
	// is nil until checkQuota first needs it, so that a cluster without quotas pays nothing.
	costs []map[string]int
}

// noEpoch is below the first epoch of any cluster.
const noEpoch = 0

var _ replicator = (*raftReplicator)(nil)

// NewRaft returns a lessor for a leader whose table is up to date. With an arbiter, each window gets
// a new lessor. Before creating it, wait for the previous one's goroutines and then for a Raft
// barrier, which returns once all earlier entries are applied, so that none of its ops can be
// applied later. Then wait until ops may be acknowledged, because renewals acknowledge the leases
// that are already in the table.
func NewRaft(cfg Config, leader RaftConfig) *Lessor {
	// Ops are proposed only while the window is open, and their results are held back until they
	// may be acknowledged. (Rules.On is always true outside tests.)
	if cfg.Rules.On(rules.WindowPropose) && leader.Authority != nil {
		leader.Proposer.SetPrecheck(leader.Authority.CheckWindow)
	}
	if leader.Authority != nil {
		leader.Proposer.SetPostcheck(leader.Authority.WaitToAcknowledge)
	}

	le := &Lessor{cfg: cfg, authority: leader.Authority}
	le.replicator = &raftReplicator{
		ownedTable: ownedTable{lessor: le, fsm: leader.FSM},
		proposer:   leader.Proposer,
		quorum:     newQuorumChecker(cfg.Clock, cfg.Rules, leader.QuorumTimeout, leader.CheckQuorum),
	}
	return le
}

func (r *raftReplicator) run(ctx context.Context, running *sync.WaitGroup) {
	running.Go(func() { r.proposer.Run(ctx) })
	running.Go(func() { r.quorum.run(ctx, r.stoppedError()) })
	running.Go(func() { r.expireLoop(ctx) })
}

func (r *raftReplicator) stoppedError() error {
	cfg := &r.lessor.cfg

	// With an arbiter, a lessor also stops when its window closes, so the node may still be the leader.
	if r.lessor.authority != nil {
		return &leases.UnavailableError{Reason: fmt.Sprintf("%s is no longer serving in term %d", cfg.Node, cfg.Term)}
	}
	return &leases.UnavailableError{Reason: fmt.Sprintf("%s is no longer the leader of term %d", cfg.Node, cfg.Term)}
}

func (r *raftReplicator) propose(op table.Op, callback fsm.Callback) error {
	r.fsm.View(func(t *table.Table) {
		op.Epoch = t.Epoch()
		r.layout = t.Shards()
	})

	if err := r.checkQuota(op); err != nil {
		if op.Kind != table.KindTransfer {
			return err
		}

		// A transfer is a release plus a grant to a waiter. If it cannot grant, it only releases
		// (W8).
		op.Kind = table.KindRelease
	}

	// The callback uses these copies, so that it does not capture all of op.
	kind := op.Kind
	name := op.Name

	err := r.proposer.Propose(op, func(result table.Result, err error) {
		r.lessor.mu.Lock()
		defer r.lessor.mu.Unlock()
		defer r.updateCost(name) // after callback, which changes the name's request in flight

		if err == nil {
			r.applied(kind, &result)
		}

		// A member that serves a domain of names reserves fencing tokens in blocks. That uses them
		// up, as a grant does.
		if result.Outcome == table.Reserved {
			r.maybeBumpEpoch()
		}

		callback(result, err)
	})
	if err != nil {
		return err
	}

	r.updateCost(name)
	return nil
}

// checkQuota rejects a grant for which there is no room, counting the held and the proposed leases.
// Without an arbiter, the limit is a number of leases. With one, all leases must fit its shards in
// case of a takeover (W9). The table enforces that total, and checkQuota a policy rule's part of it.
// The caller must hold mu.
func (r *raftReplicator) checkQuota(op table.Op) error {
	if r.layout.Count == 0 { // no arbiter
		return r.checkMemory(&op, op.Quota)
	}
	if !op.Quota.Partial() { // the client may use all the room
		return nil
	}

	if r.costs == nil {
		r.indexCosts()
	}

	shardCosts := r.costs[r.layout.Of(op.Name)]
	return op.CheckQuota(r.layout, maps.All(shardCosts)) //arch:any-order it sums them
}

// indexCosts builds costs. The caller must hold mu.
func (r *raftReplicator) indexCosts() {
	for range r.layout.Count {
		r.costs = append(r.costs, map[string]int{})
	}

	for _, l := range r.all() {
		r.updateCost(l.Name)
	}
	for name := range r.lessor.queues { //arch:any-order each name has its own entry
		r.updateCost(name)
	}
}

// updateCost updates costs after an op on name was proposed or completed. A name that is both held
// and proposed ends up with only one of the two leases, so it costs as much as the larger. The caller
// must hold mu.
func (r *raftReplicator) updateCost(name string) {
	if r.costs == nil {
		return
	}

	shardCosts := r.costs[r.layout.Of(name)]
	delete(shardCosts, name)

	if l := r.find(name); l != nil {
		shardCosts[name] = table.Cost(name, l.Owner, l.Attributes)
	}
	if q := r.lessor.queues[name]; q != nil && q.proposed != nil {
		proposedCost := table.Cost(name, q.proposed.Owner, q.proposed.Attributes)
		shardCosts[name] = max(shardCosts[name], proposedCost)
	}
}

func (r *raftReplicator) granted(l *leases.Lease, waited bool) {
	r.track(l, r.lessor.cfg.Clock.Now(), waited)
	r.maybeBumpEpoch()
}

// checkWindow returns an error if the cluster has an arbiter and this lessor's window is closed.
func (r *raftReplicator) checkWindow() error {
	if r.lessor.authority == nil {
		return nil
	}

	// If a window is open after this lessor has stopped, it belongs to a later lessor.
	if r.lessor.stopped() {
		return r.stoppedError()
	}
	return r.lessor.authority.CheckWindow()
}

// confirmRead runs a quorum check, because a deposed leader's table may be stale. So is the table of
// a leader after a takeover, which the window rules out.
func (r *raftReplicator) confirmRead(ctx context.Context, _ string) error {
	if _, err := r.quorum.wait(ctx); err != nil {
		return err
	}
	return r.checkWindow()
}

// maybeBumpEpoch keeps the cluster from running out of fencing tokens. A token consists of an epoch
// and a counter, so it starts a new epoch once half of the counter is used (N6). With an arbiter
// the authority driver does this, because the arbiter's record of the epoch must change first. The
// caller must hold mu.
func (r *raftReplicator) maybeBumpEpoch() {
	le := r.lessor
	if le.authority != nil {
		return
	}

	var epoch, counter uint32
	r.fsm.View(func(t *table.Table) {
		epoch = t.Epoch()
		counter = t.Counter()
	})
	if counter < tokens.MaxCounter/2 || r.bumpedFrom == epoch {
		return
	}

	r.bumpedFrom = epoch
	le.cfg.Log.Info("half of the epoch's tokens are used; starting a new epoch", "epoch", epoch+1)

	bump := table.Op{Kind: table.KindBump, Epoch: epoch + 1}
	err := r.proposer.Propose(bump, func(_ table.Result, err error) {
		if err == nil {
			return
		}

		le.mu.Lock()
		defer le.mu.Unlock()

		r.bumpFailed(err)
	})
	if err != nil {
		r.bumpFailed(err)
	}
}

// bumpFailed makes the next grant try the bump again. The caller must hold mu.
func (r *raftReplicator) bumpFailed(err error) {
	r.bumpedFrom = noEpoch
	r.lessor.cfg.Log.Warn("failed to raise the epoch", "err", err)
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
	if err != nil {
		return err
	}

	// StaleEpoch means that a concurrent bump got there first.
	if result.Outcome != table.Bumped && result.Outcome != table.StaleEpoch {
		return &leases.UnavailableError{Reason: "unexpected lease table outcome: " + result.Outcome.String()}
	}
	return nil
}
