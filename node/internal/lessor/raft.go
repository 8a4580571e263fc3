package lessor

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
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

// raftReplicator replicates ops through the Raft log. Deadlines exist only in the leader's memory.
type raftReplicator struct {
	fsm      *fsm.FSM
	proposer *fsm.Proposer
	quorum   *quorumChecker
	lessor   *Lessor

	// Lessor.mu guards the fields below. It is acquired before the FSM's lock.
	deadlines deadlineTracker
	bumped    uint32 // the last epoch for which a bump was proposed, or 0
}

var _ replicator = (*raftReplicator)(nil)

// NewRaft returns a lessor for a leader whose table is up to date. With an arbiter, each window gets
// a new lessor. Before creating it, wait for the previous one's goroutines and then for a barrier,
// so that none of its ops can be applied later. Then wait until ops may be acknowledged, because
// renewals acknowledge the leases that are already in the table.
func NewRaft(c Config, r RaftConfig) *Lessor {
	if r.Authority != nil && c.Rules.On(rules.WindowPropose) {
		r.Proposer.SetPrecheck(r.Authority.CheckWindow)
	}
	if r.Authority != nil {
		r.Proposer.SetPostcheck(r.Authority.WaitToAcknowledge)
	}
	le := &Lessor{cfg: c, authority: r.Authority}
	le.replicator = &raftReplicator{
		lessor: le, fsm: r.FSM, proposer: r.Proposer,
		quorum: newQuorumChecker(c.Clock, c.Rules, r.QuorumTimeout, r.CheckQuorum),
	}
	return le
}

// init gives every lease in the table a full TTL, because the previous leader may have just renewed
// it (N3). With an arbiter the deadline can be later still (W4).
func (r *raftReplicator) init() {
	began := r.lessor.cfg.Clock.Now() // τ in the protocol
	r.deadlines.reset()
	var held []*leases.Lease // copied, because Authority must not be called under the FSM's lock
	r.fsm.View(func(table *table.Table) { held = slices.Collect(table.All()) })
	for _, l := range held {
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

func (r *raftReplicator) run(ctx context.Context, running *sync.WaitGroup) {
	running.Go(func() { r.proposer.Run(ctx) })
	running.Go(func() { r.quorum.run(ctx, r.stoppedError()) })
	running.Go(func() { r.expireLoop(ctx) })
}

func (r *raftReplicator) stoppedError() error {
	if r.lessor.authority != nil {
		return &leases.UnavailableError{Reason: fmt.Sprintf("%s is no longer serving in term %d", r.lessor.cfg.Node, r.lessor.cfg.Term)}
	}
	return &leases.UnavailableError{Reason: fmt.Sprintf("%s is no longer the leader of term %d", r.lessor.cfg.Node, r.lessor.cfg.Term)}
}

func (r *raftReplicator) propose(op table.Op, callback fsm.Callback) error {
	r.fsm.View(func(table *table.Table) { op.Epoch = table.Epoch() })
	kind := op.Kind // avoids capturing all of op
	return r.proposer.Propose(op, func(result table.Result, err error) {
		le := r.lessor
		le.mu.Lock()
		defer le.mu.Unlock()
		switch {
		case err != nil:
		case result.Outcome == table.Freed:
			r.deadlines.forget(result.Lease.Ref())
			le.ended(result.Lease, result.End)
		case result.Outcome == table.Marked, kind == table.KindBreak && result.Outcome == table.Repeated:
			le.breaking(result.Lease)
		}
		callback(result, err)
	})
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

func (r *raftReplicator) setHasWaiters(string, bool) {}

func (r *raftReplicator) find(name string) (l *leases.Lease) {
	r.fsm.View(func(table *table.Table) { l, _ = table.Get(name) })
	return l
}

func (r *raftReplicator) lookup(name string) (l *leases.Lease, last leases.EndRecord) {
	r.fsm.View(func(table *table.Table) {
		l, _ = table.Get(name)
		last, _ = table.Last(name)
	})
	return l, last
}

func (r *raftReplicator) list(ctx context.Context, prefix, after string, limit int) (p page, err error) {
	if err := r.confirmRead(ctx, prefix); err != nil {
		return page{}, err
	}
	r.fsm.View(func(table *table.Table) {
		p.at = leases.Position{Epoch: table.Epoch(), Revision: table.Revision()}
		for l := range table.From(prefix, after) {
			if p.more = len(p.leases) == limit; p.more {
				return
			}
			p.leases = append(p.leases, l)
		}
	})
	return p, nil
}

func (r *raftReplicator) longestTTL() (ttl time.Duration) {
	r.fsm.View(func(table *table.Table) { ttl = table.MaxTTL() })
	return ttl
}

func (r *raftReplicator) count() (n int) {
	r.fsm.View(func(t *table.Table) { n = t.Len() })
	return n
}

func (r *raftReplicator) shards() (s leases.Shards, fill []uint32) {
	r.fsm.View(func(table *table.Table) { s, fill = table.Shards(), slices.Clone(table.Fill()) })
	return s, fill
}

// maybeBumpEpoch starts a new epoch once half of the token counter is used (N6). With an arbiter
// the authority driver does this, because the root register must change first. The caller must hold
// mu.
func (r *raftReplicator) maybeBumpEpoch() {
	var epoch, counter uint32
	r.fsm.View(func(table *table.Table) { epoch, counter = table.Epoch(), table.Counter() })
	if r.lessor.authority != nil || counter < tokens.MaxCounter/2 || r.bumped == epoch {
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

// check fails if the term ends during the call, because the table may then be another group's.
func (r *raftReplicator) check(ctx context.Context, h leases.Ref) (c leases.CheckResult, err error) {
	if err := r.confirmRead(ctx, h.Name); err != nil {
		return c, err
	}
	r.fsm.View(func(table *table.Table) { c = table.Check(h.Name, h.Token) })
	if r.lessor.ctx.Err() != nil {
		return leases.CheckResult{}, r.stoppedError()
	}
	return c, nil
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
