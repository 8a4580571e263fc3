package node

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/lessor"
	"github.com/coordd/coordd/node/internal/raftgroup"
)

// leadershipLoop calls runTerm each time this node becomes the Raft leader.
func (mgr *lessorManager) leadershipLoop(g *group) {
	for g.Context().Err() == nil {
		changed := g.LeadershipChanged()
		if mgr.driver.inUse() {
			mgr.driver.notify()
		}
		if g.Raft.State() == raft.Leader {
			mgr.runTerm(g, g.Raft.CurrentTerm())
			if g.Raft.State() == raft.Leader && g.Context().Err() == nil {
				continue // a new term has already started
			}
		}
		select {
		case <-changed:
		case <-g.Context().Done():
		}
	}
}

// runTerm runs one leader term. Everything it starts stops with the term.
func (mgr *lessorManager) runTerm(g *group, term uint64) {
	log := mgr.log.With("term", term)
	ctx, cancel := context.WithCancelCause(g.Context())
	restart := func() { cancel(&leases.UnavailableError{Reason: "the leader is restarting its lease service"}) }
	g.restart.Store(&restart)
	defer g.restart.Store(nil)
	var running sync.WaitGroup
	running.Go(func() {
		defer cancel(&leases.NotLeaderError{Node: mgr.cfg.Name})
		for g.Leads(term) && ctx.Err() == nil {
			changed := g.LeadershipChanged()
			if !g.Leads(term) {
				return
			}
			select {
			case <-changed:
			case <-ctx.Done():
			}
		}
	})
	if err := mgr.serve(ctx, g, term, &running); err != nil && ctx.Err() == nil {
		log.Warn("leader cannot serve; transferring leadership", "err", err)
		g.StepDown(ctx)
		mgr.pause(mgr.cfg.ElectionTimeout / 2)
		cancel(err)
	}

	<-ctx.Done()
	if le := mgr.active(); le != nil && le.Term() == term {
		mgr.deactivate(le)
	}

	cancel(nil)
	running.Wait()
	mgr.setState(stateTermEnded)
}

// serve starts serving in a term. Its goroutines stop when ctx ends.
func (mgr *lessorManager) serve(ctx context.Context, g *group, term uint64, running *sync.WaitGroup) error {
	mgr.storeState("leading, not serving yet: applying entries from earlier terms")
	if err := g.Barrier(ctx); err != nil {
		return fmt.Errorf("barrier: %w", err)
	}
	if !g.Leads(term) {
		return nil
	}

	proposer := mgr.proposer(g, term)
	running.Go(func() { proposer.Run(ctx) })
	if _, ok := mgr.local.adopted(); ok && mgr.driver == nil {
		return errors.New(
			"the cluster uses an arbiter but this node has none: " +
				"start it with the same --arbiter flags as the other members",
		)
	} else if ok {
		mgr.driver.enable()
	}

	var le *lessor.Lessor // without an arbiter, one lessor serves the whole term
	if !mgr.driver.inUse() {
		le = mgr.newRaftLessor(g, term, nil)
		le.Init(ctx)
	}
	if err := mgr.completeBootstrap(ctx, g, proposer); err != nil {
		return err
	}
	if err := mgr.completeRecovery(ctx, proposer); err != nil {
		return err
	}
	if le == nil {
		running.Go(func() { mgr.driver.stabilizeVoters(ctx, g) })
		running.Go(func() { mgr.serveWindows(ctx, g, term, proposer) })
		return nil
	}

	le.Run(ctx, running)
	mgr.activate(ctx, le)
	return nil
}

// newRaftLessor returns a lessor for a leader term. window is nil without an arbiter.
func (mgr *lessorManager) newRaftLessor(g *group, term uint64, window lessor.Authority) *lessor.Lessor {
	return lessor.NewRaft(mgr.lessorConfig(term, mgr.log.With("term", term)), lessor.RaftConfig{
		FSM: mgr.fsm, Proposer: mgr.proposer(g, term), Authority: window, QuorumTimeout: mgr.cfg.ElectionTimeout,
		CheckQuorum: func(ctx context.Context) error { return mgr.quorum.check(ctx, g, term) },
	})
}

func (mgr *lessorManager) proposer(g *group, term uint64) *fsm.Proposer {
	p := fsm.NewProposer(measuredLog{mgr.cfg.hooks.WrapLog(g.Group), mgr.metrics}, term, mgr.cfg.ElectionTimeout,
		mgr.local.level)
	p.SetRoundTrip(g.QuorumRoundTrip)
	return p
}

// completeBootstrap proposes the bootstrap op if the log has none. In a new cluster it then waits
// until a majority of the initial members are voters (N1).
func (mgr *lessorManager) completeBootstrap(ctx context.Context, g *group, proposer *fsm.Proposer) error {
	self := mgr.local.identity()
	var bootstrapped bool
	mgr.fsm.View(func(t *table.Table) { bootstrapped = !t.Cluster().IsZero() })
	if !bootstrapped {
		op := table.Op{
			Kind: table.KindBootstrap, Epoch: max(self.FirstEpoch, 1), Cluster: self.Cluster,
			InitialVoters: max(self.InitialVoters, 1),
		}
		if mgr.driver.inUse() {
			root, _ := mgr.driver.root()
			op.Shards = root.Params.Shards
		}
		if _, err := await.Propose(ctx, proposer, op); ctx.Err() != nil {
			return nil
		} else if err != nil {
			return fmt.Errorf("bootstrap: %w", err)
		}
	}

	var initial int
	var isNew bool
	mgr.fsm.View(func(t *table.Table) {
		initial, isNew = int(t.InitialVoters()), t.Revision() <= 1 && self.Recovered == nil
	})

	for isNew && raftgroup.Voters(g.Servers()) < initial/2+1 {
		mgr.setState(fmt.Sprintf("leading, not serving yet: %d of %d initial members are voters, need %d",
			raftgroup.Voters(g.Servers()), initial, initial/2+1))
		if clock.Wait(ctx, mgr.clock, mgr.clock.Now().Add(mgr.cfg.ElectionTimeout/8)) != nil {
			return nil
		}
	}
	return nil
}

// completeRecovery starts the recovery epoch before the node serves.
func (mgr *lessorManager) completeRecovery(ctx context.Context, proposer *fsm.Proposer) error {
	recovered := mgr.local.identity().Recovered
	if recovered == nil {
		return nil
	}

	var epoch uint32
	mgr.fsm.View(func(t *table.Table) { epoch = t.Epoch() })
	if epoch < recovered.Epoch {
		if until := mgr.started.Add(leases.AddDrift(leases.MaxTTL)); !recovered.HoldersStopped &&
			mgr.clock.Now().Before(until) {
			mgr.setState(
				fmt.Sprintf(
					"leading, not serving yet: waiting %v from startup for leases missing from the recovered "+
						"log to expire", leases.AddDrift(leases.MaxTTL),
				),
			)
			if clock.Wait(ctx, mgr.clock, until) != nil {
				return nil
			}
		}
		r, err := await.Propose(ctx, proposer, table.Op{Kind: table.KindBump, Epoch: recovered.Epoch})
		switch {
		case ctx.Err() != nil:
			return nil
		case err != nil:
			return fmt.Errorf("raise the epoch of a recovered log: %w", err)
		case r.Outcome != table.Bumped:
			return fmt.Errorf("raise the epoch of a recovered log: unexpected outcome %v", r.Outcome)
		}
	}
	return mgr.local.updateIdentity(func(self *identity.Identity) { self.Recovered = nil })
}
