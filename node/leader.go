package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/lessor"
	"github.com/coordd/coordd/node/internal/raftgroup"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// leadershipLoop calls runTerm each time this node becomes the Raft leader.
func (n *Node) leadershipLoop(g *group) {
	for g.Context().Err() == nil {
		changed := g.LeadershipChanged()
		if n.usesArbiter() {
			n.driver.notify()
		}
		if g.Raft.State() == raft.Leader {
			n.runTerm(g, g.Raft.CurrentTerm())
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
func (n *Node) runTerm(g *group, term uint64) {
	log := n.log.With("term", term)
	ctx, cancel := context.WithCancelCause(g.Context())
	g.setRestart(func() { cancel(&leases.UnavailableError{Reason: "the leader is restarting its lease service"}) })
	defer g.setRestart(nil)
	var running sync.WaitGroup
	running.Go(func() {
		defer cancel(&leases.NotLeaderError{Node: n.cfg.Name})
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
	if err := n.serve(ctx, g, term, &running); err != nil && ctx.Err() == nil {
		log.Warn("leader cannot serve; transferring leadership", "err", err)
		g.StepDown(ctx)
		n.pause(n.cfg.ElectionTimeout / 2)
		cancel(err)
	}
	<-ctx.Done()
	if le := n.activeLessor(); le != nil && le.Term() == term {
		n.deactivate(le)
	}
	cancel(nil)
	running.Wait()
	n.setState(stateTermEnded)
}

// serve starts serving in a term. Its goroutines stop when ctx ends.
func (n *Node) serve(ctx context.Context, g *group, term uint64, running *sync.WaitGroup) error {
	n.setState("leading, not serving yet: applying entries from earlier terms")
	if err := g.Barrier(ctx); err != nil {
		return fmt.Errorf("barrier: %w", err)
	}
	if !g.Leads(term) {
		return nil
	}
	proposer := n.proposer(g, term)
	running.Go(func() { proposer.Run(ctx) })
	if _, ok := n.adopted(); ok && n.driver == nil {
		return errors.New("the cluster uses an arbiter but this node has none: start it with the same --arbiter flags as the other members")
	} else if ok {
		n.enableArbiter()
	}
	if n.usesArbiter() {
		if err := n.completeBootstrap(ctx, g, proposer); err != nil {
			return err
		}
		if err := n.completeRecovery(ctx, proposer); err != nil {
			return err
		}
		running.Go(func() { n.driver.stabilizeVoters(ctx, g) })
		running.Go(func() { n.serveWindows(ctx, g, term, proposer) })
		return nil
	}
	le := n.newRaftLessor(g, term, nil)
	le.Init(ctx)
	if err := n.completeBootstrap(ctx, g, proposer); err != nil {
		return err
	}
	if err := n.completeRecovery(ctx, proposer); err != nil {
		return err
	}
	le.Run(ctx, running)
	n.activate(ctx, le)
	return nil
}

// newRaftLessor returns a lessor for a leader term. window is nil without an arbiter.
func (n *Node) newRaftLessor(g *group, term uint64, window lessor.Authority) *lessor.Lessor {
	return lessor.NewRaft(n.lessorConfig(term, n.log.With("term", term)), lessor.RaftConfig{
		FSM: n.fsm, Proposer: n.proposer(g, term), Authority: window, QuorumTimeout: n.cfg.ElectionTimeout,
		CheckQuorum: func(ctx context.Context) error { return n.measuredQuorumCheck(ctx, g, term) },
	})
}

func (n *Node) lessorConfig(term uint64, log *slog.Logger) lessor.Config {
	return lessor.Config{
		Node: n.cfg.Name, Term: term, Clock: n.clock, Rules: n.cfg.hooks.Rules, Metrics: n.metrics.lessor, Log: log, ProofKey: n.proofKey(),
		Limits: lessor.Limits{TTL: n.cfg.MaxTTL, Inflight: n.cfg.MaxInflightAcquires, Waiters: n.cfg.MaxWaiters, WaitersPerName: n.cfg.MaxWaitersPerName},
	}
}

func (n *Node) proposer(g *group, term uint64) *fsm.Proposer {
	p := fsm.NewProposer(measuredLog{n.cfg.hooks.WrapLog(g.Group), n.metrics}, term, n.cfg.ElectionTimeout, func() (uint32, string) { return n.minOpVersion(g) })
	p.SetRoundTrip(g.QuorumRoundTrip)
	return p
}

// activate routes client requests to a lessor, unless ctx has ended.
func (n *Node) activate(ctx context.Context, le *lessor.Lessor) {
	n.mu.Lock()
	ended := ctx.Err() != nil
	if !ended {
		n.serving, n.state = le, stateServing
	}
	n.mu.Unlock()
	if !ended { // log outside the lock, because logging can be slow
		n.log.Info("serving", "term", le.Term())
	}
}

// deactivate undoes activate.
func (n *Node) deactivate(le *lessor.Lessor) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.serving == le {
		n.serving = nil
	}
}

// completeBootstrap proposes the bootstrap op if the log has none. In a new cluster it then waits
// until a majority of the initial members are voters (N1).
func (n *Node) completeBootstrap(ctx context.Context, g *group, proposer *fsm.Proposer) error {
	self := n.identity()
	var bootstrapped bool
	n.fsm.View(func(t *table.Table) { bootstrapped = !t.Cluster().IsZero() })
	if !bootstrapped {
		op := table.Op{Kind: table.KindBootstrap, Epoch: max(self.FirstEpoch, 1), Cluster: self.Cluster, InitialVoters: max(self.InitialVoters, 1)}
		if n.usesArbiter() {
			root, _ := n.driver.root()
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
	n.fsm.View(func(t *table.Table) {
		initial, isNew = int(t.InitialVoters()), t.Revision() <= 1 && self.Recovered == nil
	})
	for isNew && raftgroup.Voters(g.Servers()) < initial/2+1 {
		n.setState(fmt.Sprintf("leading, not serving yet: %d of %d initial members are voters, need %d", raftgroup.Voters(g.Servers()), initial, initial/2+1))
		if clock.Wait(ctx, n.clock, n.clock.Now().Add(n.cfg.ElectionTimeout/8)) != nil {
			return nil
		}
	}
	return nil
}

// minOpVersion returns the highest op version that all voters support, and the voter that limits
// it. Every release supports version 1.
func (n *Node) minOpVersion(g *group) (version uint32, node string) {
	version = table.OpVersion
	self := n.identity().ServerID()
	for _, s := range g.Configuration().Servers {
		if s.Suffrage != raft.Voter || string(s.ID) == self {
			continue
		}
		e, _ := n.addresses.get(string(s.ID))
		if supported := max(e.maxOpVersion, 1); supported < version {
			version, node = supported, identity.NameOf(string(s.ID))
		}
	}
	return version, node
}

func (n *Node) measuredQuorumCheck(ctx context.Context, g *group, term uint64) error {
	began, outcome := n.clock.Now(), "confirmed"
	err := n.checkQuorum(ctx, g, term)
	if err != nil {
		outcome = "failed"
	}
	n.metrics.quorumChecks.WithLabelValues(outcome).Inc()
	n.metrics.quorumCheckTime.Observe(n.metrics.since(began))
	return err
}

// checkQuorum returns nil once a majority of voters confirm that term is still current (N4). Each
// voter is contacted after the call and counted once by server ID. No goroutine outlives the call.
func (n *Node) checkQuorum(ctx context.Context, g *group, term uint64) error {
	self := n.identity()
	var others []raft.Server
	confirmed, all := 0, 0
	for _, s := range g.Servers() {
		if s.Suffrage != raft.Voter && n.cfg.hooks.Rules.On(rules.QuorumCheckVoters) {
			continue
		}
		if s.Suffrage == raft.Voter {
			all++
		}
		if string(s.ID) == self.ServerID() {
			if s.Suffrage == raft.Voter && g.Leads(term) {
				confirmed++
			}
			continue
		}
		others = append(others, s)
	}
	needed := all/2 + 1
	ctx, cancel := context.WithCancel(ctx)
	results := make(chan bool, len(others))
	var requests sync.WaitGroup
	defer requests.Wait()
	defer cancel()
	for _, s := range others {
		requests.Go(func() { results <- n.confirmTerm(ctx, string(s.ID), term) })
	}
	for range others {
		if confirmed >= needed {
			break
		}
		if <-results {
			confirmed++
		}
	}
	if confirmed < needed || !g.Leads(term) {
		return fmt.Errorf("%w: %d of %d voters confirmed term %d of %s, need %d", leases.ErrNoQuorum, confirmed, all, term, self.Name, needed)
	}
	return nil
}

// confirmTerm sends a quorum check to one voter.
func (n *Node) confirmTerm(ctx context.Context, id string, term uint64) bool {
	e, ok := n.addresses.get(id)
	if !ok {
		return false
	}
	client, err := n.addresses.dial(e.address, n.cfg.TLS, n.cfg.Network)
	if err != nil {
		return false
	}
	cluster, nonce := n.identity().Cluster, newNonce()
	resp, err := client.Confirm(ctx, &peerv1.ConfirmRequest{Cluster: cluster[:], ServerId: id, Term: term, Nonce: nonce})
	return err == nil && resp.GetConfirmed() && resp.GetNonce() == nonce && resp.GetTerm() == term
}

// startLessor starts and activates a lessor. Call the returned function after ctx has ended, to
// deactivate the lessor and wait for its goroutines.
func (n *Node) startLessor(ctx context.Context, le *lessor.Lessor) (end func()) {
	var running sync.WaitGroup
	le.Init(ctx)
	le.Run(ctx, &running)
	n.activate(ctx, le)
	return func() {
		n.deactivate(le)
		running.Wait()
	}
}
