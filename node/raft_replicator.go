package node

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
	"github.com/coordd/coordd/tokens"
)

// raftConfig is what a tenure by Raft is made of. The proposer and the rounds are the
// tenure's own: it runs them.
//
// The hooks are of a cluster with an arbiter, and nil without one. They must neither
// block nor call the tenure, whose mutex may be held.
//
// With an arbiter a term can have several tenures, one for each time that the window
// opens. The next begins when all that the one before has started has ended and,
// after that, a barrier has returned: so nothing of the one before is applied later.
type raftConfig struct {
	fsm      *fsm.FSM
	proposer *fsm.Proposer
	rounds   *rounds

	// window returns nil while the window of the term is open (W1), else an error that
	// matches leases.ErrUnavailable.
	window func() error
	// deadline is when a lease of that TTL that the table holds at the beginning may be
	// expired (W4).
	deadline func(ttl time.Duration) clock.Instant
}

// raftReplicator replicates ops through the Raft log. Deadlines exist only in the leader's memory.
type raftReplicator struct {
	raftConfig
	tenure *tenure

	// Lessor.mu guards the fields below. It is acquired before the FSM's lock.
	leases map[string]*watched
	expiry expiry
	bumped uint32 // the last epoch for which a bump was proposed, or 0
}

var _ replicator = (*raftReplicator)(nil)

// newRaftTenure returns the tenure of a leader whose table has caught up with its term.
func newRaftTenure(c tenureConfig, r raftConfig) *tenure {
	raft := &raftReplicator{raftConfig: r}
	if r.window != nil && c.rules.On(rules.WindowPropose) {
		r.proposer.SetPrecheck(r.window)
	}
	raft.tenure = &tenure{tenureConfig: c, replicator: raft}
	return raft.tenure
}

// init gives every lease in the table a full TTL, because the previous leader may have just renewed
// it (N3). With an arbiter the deadline can be later still (W4).
func (r *raftReplicator) begin() {
	began := r.tenure.clock.Now() // τ in the protocol
	r.leases = map[string]*watched{}
	r.expiry.wake = make(chan struct{}, 1)
	var held []*leases.Lease // copied, because Authority must not be called under the FSM's lock
	r.fsm.View(func(table *table.Table) { held = slices.Collect(table.All()) })
	for _, l := range held {
		deadline := began.Add(leases.AddDrift(l.TTL))
		if r.deadline != nil {
			deadline = max(deadline, r.deadline(l.TTL))
		}
		if !r.tenure.rules.On(rules.NewTermDeadlines) {
			deadline = began
		}
		r.watch(l, deadline, false)
	}
}

func (r *raftReplicator) run(ctx context.Context, running *sync.WaitGroup) {
	running.Go(func() { r.proposer.Run(ctx) })
	running.Go(func() { r.rounds.run(ctx, r.over()) })
	running.Go(func() { r.expire(ctx) })
}

func (r *raftReplicator) over() error {
	if r.window != nil {
		return &leases.UnavailableError{Reason: fmt.Sprintf("%s is no longer serving in term %d", r.tenure.node, r.tenure.term)}
	}
	return &leases.UnavailableError{Reason: fmt.Sprintf("%s is no longer the leader of term %d", r.tenure.node, r.tenure.term)}
}

func (r *raftReplicator) propose(op table.Op, answer fsm.Callback) error {
	r.fsm.View(func(table *table.Table) { op.Epoch = table.Epoch() })
	kind := op.Kind // avoids capturing all of op
	return r.proposer.Propose(op, func(result table.Result, err error) {
		t := r.tenure
		t.mu.Lock()
		defer t.mu.Unlock()
		switch {
		case err != nil:
		case result.Outcome == table.Freed:
			r.forget(result.Lease.Ref())
			t.ended(result.Lease, result.End)
		case result.Outcome == table.Marked, kind == table.KindBreak && result.Outcome == table.Repeated:
			t.breaking(result.Lease)
		}
		answer(result, err)
	})
}

// checkWindow returns an error if the cluster has an arbiter and the window is closed.
func (r *raftReplicator) open() error {
	switch {
	case r.window == nil:
		return nil
	case r.tenure.ctx.Err() != nil:
		return r.over()
	}
	return r.window()
}

// confirmRead runs a quorum check, because a deposed leader's table may be stale.
func (r *raftReplicator) certain(ctx context.Context, _ string) error {
	if _, err := r.rounds.join(ctx); err != nil {
		return err
	}
	return r.open()
}

func (r *raftReplicator) interest(string, bool) {}

func (r *raftReplicator) find(name string) (l *leases.Lease) {
	r.fsm.View(func(table *table.Table) { l, _ = table.Get(name) })
	return l
}

func (r *raftReplicator) look(name string) (l *leases.Lease, last leases.EndRecord) {
	r.fsm.View(func(table *table.Table) {
		l, _ = table.Get(name)
		last, _ = table.Last(name)
	})
	return l, last
}

func (r *raftReplicator) list(ctx context.Context, prefix, after string, limit int) (p page, err error) {
	if err := r.certain(ctx, prefix); err != nil {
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

func (r *raftReplicator) longest() (ttl time.Duration) {
	r.fsm.View(func(table *table.Table) { ttl = table.MaxTTL() })
	return ttl
}

func (r *raftReplicator) known() (n int) {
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
func (r *raftReplicator) bump() {
	var epoch, counter uint32
	r.fsm.View(func(table *table.Table) { epoch, counter = table.Epoch(), table.Counter() })
	if r.window != nil || counter < tokens.MaxCounter/2 || r.bumped == epoch {
		return
	}
	r.bumped = epoch
	t := r.tenure
	t.log.Info("half of the epoch's tokens are used; starting a new epoch", "epoch", epoch+1)
	failed := func(err error) {
		r.bumped = 0 // the next grant tries again
		t.log.Warn("failed to raise the epoch", "err", err)
	}
	err := r.proposer.Propose(table.Op{Kind: table.KindBump, Epoch: epoch + 1}, func(_ table.Result, err error) {
		if err != nil {
			t.mu.Lock()
			defer t.mu.Unlock()
			failed(err)
		}
	})
	if err != nil {
		failed(err)
	}
}
