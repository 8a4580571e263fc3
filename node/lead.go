package node

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// leadershipLoop calls runTerm each time this node becomes the Raft leader.
func (n *Node) lead(g *group) {
	for g.ctx.Err() == nil {
		changed := g.change()
		if n.governed() {
			n.arbitration.poke()
		}
		if g.raft.State() == raft.Leader {
			n.rule(g, g.raft.CurrentTerm())
			if g.raft.State() == raft.Leader && g.ctx.Err() == nil {
				continue // a new term has already started
			}
		}
		select {
		case <-changed:
		case <-g.ctx.Done():
		}
	}
}

// runTerm runs one leader term. Everything it starts stops with the term.
func (n *Node) rule(g *group, term uint64) {
	log := n.log.With("term", term)
	ctx, cancel := context.WithCancelCause(g.ctx)
	g.serves(func() { cancel(&leases.UnavailableError{Reason: "the leader is restarting its lease service"}) })
	defer g.serves(nil)
	var running sync.WaitGroup
	running.Go(func() {
		defer cancel(&leases.NotLeaderError{Node: n.cfg.Name})
		for g.leads(term) && ctx.Err() == nil {
			changed := g.change()
			if !g.leads(term) {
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
		g.handOver(ctx, log)
		n.pause(n.cfg.ElectionTimeout / 2)
		cancel(err)
	}
	<-ctx.Done()
	if t := n.leads(); t != nil && t.term == term {
		n.serveNoMore(t)
	}
	cancel(nil)
	running.Wait()
	n.say("following")
}

// serve starts serving in a term. Its goroutines stop when ctx ends.
func (n *Node) serve(ctx context.Context, g *group, term uint64, running *sync.WaitGroup) error {
	n.say("leading, not serving yet: applying entries from earlier terms")
	if err := g.barrier(ctx); err != nil {
		return fmt.Errorf("barrier: %w", err)
	}
	if !g.leads(term) {
		return nil
	}
	own := n.proposer(g, term)
	running.Go(func() { own.Run(ctx) })
	if _, ok := n.adopted(); ok && n.arbitration == nil {
		return errors.New("the cluster uses an arbiter but this node has none: start it with the same --arbiter flags as the other members")
	} else if ok {
		n.govern()
	}
	if n.governed() {
		if err := n.give(ctx, g, own); err != nil {
			return err
		}
		if err := n.raise(ctx, own); err != nil {
			return err
		}
		running.Go(func() { n.serveWindows(ctx, g, term, own) })
		return nil
	}
	t := n.raftTenure(g, term, tenureRules{})
	t.begin(ctx)
	if err := n.give(ctx, g, own); err != nil {
		return err
	}
	if err := n.raise(ctx, own); err != nil {
		return err
	}
	t.run(ctx, running)
	n.serveBy(ctx, t)
	return nil
}

func (n *Node) proposer(g *group, term uint64) *fsm.Proposer {
	return fsm.NewProposer(measuredLog{n.cfg.hooks.WrapLog(g.raft), n.metrics}, term, n.cfg.ElectionTimeout, func() (uint32, string) { return n.readBy(g) })
}

// activate routes client requests to a lessor, unless ctx has ended.
func (n *Node) serveBy(ctx context.Context, t *tenure) {
	n.mu.Lock()
	ended := ctx.Err() != nil
	if !ended {
		n.serving, n.doing = t, "serving"
	}
	n.mu.Unlock()
	if !ended { // log outside the lock, because logging can be slow
		n.log.Info("serving", "term", t.term)
	}
}

// deactivate undoes activate.
func (n *Node) serveNoMore(t *tenure) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.serving == t {
		n.serving = nil
	}
}

// completeBootstrap proposes the bootstrap op if the log has none. In a new cluster it then waits
// until a majority of the initial members are voters (N1).
func (n *Node) give(ctx context.Context, g *group, proposer *fsm.Proposer) error {
	self := n.who()
	var born bool
	n.fsm.View(func(t *table.Table) { born = !t.Cluster().IsZero() })
	if !born {
		op := table.Op{Kind: table.KindBootstrap, Epoch: max(self.FirstEpoch, 1), Cluster: self.Cluster, InitialVoters: max(self.Founders, 1)}
		if n.governed() {
			root, _ := n.arbitration.root()
			op.Shards = root.Params.Shards
		}
		if _, err := propose(ctx, proposer, op); ctx.Err() != nil {
			return nil
		} else if err != nil {
			return fmt.Errorf("bootstrap: %w", err)
		}
	}
	var founders int
	var virgin bool
	n.fsm.View(func(t *table.Table) {
		founders, virgin = int(t.InitialVoters()), t.Revision() <= 1 && self.Recovered == nil
	})
	for virgin && voters(g.servers()) < founders/2+1 {
		n.say(fmt.Sprintf("leading, not serving yet: %d of %d initial members are voters, need %d", voters(g.servers()), founders, founders/2+1))
		if clock.Wait(ctx, n.clock, n.clock.Now().Add(n.cfg.ElectionTimeout/8)) != nil {
			return nil
		}
	}
	return nil
}

// Propose proposes op and waits for its result.
func propose(ctx context.Context, p *fsm.Proposer, op table.Op) (table.Result, error) {
	answer, wait := awaited()
	if err := p.Propose(op, answer); err != nil {
		return table.Result{}, err
	}
	return wait(ctx)
}

// minOpVersion returns the highest op version that all voters support, and the voter that limits
// it. Every release supports version 1.
func (n *Node) readBy(g *group) (version uint32, node string) {
	version = table.OpVersion
	for _, s := range g.servers() {
		if s.Suffrage != raft.Voter || string(s.ID) == n.who().ServerID() {
			continue
		}
		e, _ := n.book.get(string(s.ID))
		if reads := max(e.reads, 1); reads < version {
			version, node = reads, identity.NameOf(string(s.ID))
		}
	}
	return version, node
}

func (n *Node) measuredRound(ctx context.Context, g *group, term uint64) error {
	began, outcome := n.clock.Now(), "confirmed"
	err := n.confirm(ctx, g, term)
	if err != nil {
		outcome = "failed"
	}
	n.metrics.rounds.WithLabelValues(outcome).Inc()
	n.metrics.round.Observe(n.metrics.since(began))
	return err
}

// checkQuorum returns nil once a majority of voters confirm that term is still current (N4). Each
// voter is contacted after the call and counted once by server ID. No goroutine outlives the call.
func (n *Node) confirm(ctx context.Context, g *group, term uint64) error {
	self := n.who()
	var others []raft.Server
	yes, all := 0, 0
	for _, s := range g.servers() {
		if s.Suffrage != raft.Voter && n.cfg.hooks.Rules.On(rules.QuorumCheckVoters) {
			continue
		}
		if s.Suffrage == raft.Voter {
			all++
		}
		if string(s.ID) == self.ServerID() {
			if s.Suffrage == raft.Voter && g.leads(term) {
				yes++
			}
			continue
		}
		others = append(others, s)
	}
	needed := all/2 + 1
	ctx, cancel := context.WithCancel(ctx)
	answers := make(chan bool, len(others))
	var asking sync.WaitGroup
	defer asking.Wait()
	defer cancel()
	for _, s := range others {
		asking.Go(func() { answers <- n.ask(ctx, string(s.ID), term) })
	}
	for range others {
		if yes >= needed {
			break
		}
		if <-answers {
			yes++
		}
	}
	if yes < needed || !g.leads(term) {
		return fmt.Errorf("%w: %d of %d voters confirmed term %d of %s, need %d", leases.ErrNoQuorum, yes, all, term, self.Name, needed)
	}
	return nil
}

// confirmTerm sends a quorum check to one voter.
func (n *Node) ask(ctx context.Context, id string, term uint64) bool {
	e, ok := n.book.get(id)
	if !ok {
		return false
	}
	client, err := n.book.dial(e.address, n.cfg.TLS, n.cfg.Network)
	if err != nil {
		return false
	}
	cluster, nonce := n.who().Cluster, random()
	resp, err := client.Confirm(ctx, &peerv1.ConfirmRequest{Cluster: cluster[:], ServerId: id, Term: term, Nonce: nonce})
	return err == nil && resp.GetConfirmed() && resp.GetNonce() == nonce && resp.GetTerm() == term
}
