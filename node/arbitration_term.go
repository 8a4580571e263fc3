package node

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/fallback"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// requestPromises requests a promise from every takeover candidate, including this node.
func (a *arbitration) ask(action authority.RequestPromises) {
	n := a.node
	ctx, cancel := context.WithTimeout(n.ctx, a.timeout())
	defer cancel()
	answers := make(chan func(*authority.Machine, clock.Instant), len(action.Names))
	for _, name := range action.Names {
		n.loops.Go(func() {
			yes, reaches := a.askOne(ctx, name, action.Promise)
			answers <- func(m *authority.Machine, now clock.Instant) { m.Promised(now, action.Promise, name, yes, reaches) }
		})
	}
	for range action.Names {
		a.take(<-answers)
	}
}

func (a *arbitration) askOne(ctx context.Context, name string, p authority.Promise) (yes, reaches bool) {
	n := a.node
	if name == n.cfg.Name {
		return a.pledge(p), false
	}
	g := n.member()
	if g == nil {
		return false, false
	}
	server, err := g.named(name)
	if err != nil {
		return false, false
	}
	e, ok := n.book.get(string(server.ID))
	if !ok {
		return false, false
	}
	client, err := n.book.dial(e.address, n.cfg.TLS, n.cfg.Network)
	if err != nil {
		return false, false
	}
	resp, err := client.Promise(ctx, &peerv1.PromiseRequest{
		Cluster: p.Cluster[:], Group: p.Group[:], ServerId: string(server.ID), Epoch: p.Epoch, Term: p.Term, Sequence: uint64(p.Seq), Nonce: p.Nonce,
	})
	return err == nil && resp.GetPromised() && resp.GetNonce() == p.Nonce, resp.GetReachesArbiter()
}

// promise handles a promise request. If it returns true, this node starts no takeover for one
// authority lease plus clock drift. The request must match this node's group and term.
func (a *arbitration) pledge(p authority.Promise) (yes bool) {
	n := a.node
	self, g := n.here()
	follows := g != nil && self.Group == p.Group && g.raft.CurrentTerm() == p.Term
	if follows {
		_, id := g.raft.LeaderWithID()
		follows = id != "" // a term has at most one leader, so it is the requester
	}
	a.take(func(m *authority.Machine, now clock.Instant) { yes = m.Promise(now, p, follows) })
	return yes
}

// transferLeadership moves leadership to a voter that can reach the arbiter (V2).
func (a *arbitration) cede(action authority.TransferLeadership) {
	n, g := a.node, a.node.member()
	if g == nil || g.raft.State() != raft.Leader || voters(g.servers()) < 2 {
		return
	}
	ctx, cancel := context.WithTimeout(n.ctx, 2*n.cfg.ElectionTimeout)
	defer cancel()
	for _, s := range g.servers() {
		if s.Suffrage != raft.Voter || !slices.Contains(action.Targets, identity.NameOf(string(s.ID))) {
			continue
		}
		n.log.Warn("authority window is closed; transferring leadership to a member that can reach the arbiter", "to", s.ID)
		if err := await(ctx, g.raft.LeadershipTransferToServer(s.ID, s.Address)); err != nil {
			n.log.Warn("failed to transfer leadership", "err", err)
		}
		return
	}
}

func (a *arbitration) registers(root authority.Root) fallback.Config {
	n := a.node
	return fallback.Config{
		Store: a.store, Shards: root.Params.Shards, Clock: n.clock, By: n.cfg.Name, Timeout: a.timeout(), Rules: n.cfg.hooks.Rules, Log: n.log,
		Key: func(shard uint32) string { return authority.ShardKey(n.cfg.ArbiterName, root.Cluster, shard) },
	}
}

// importLeases seals every shard and imports its current leases into the log (F2). It uses small
// entries so that heartbeats are not delayed (V9).
func (a *arbitration) importLeases(r *ruling, action authority.Import) error {
	n := a.node
	root, _ := a.root()
	n.say(fmt.Sprintf("importing leases from the arbiter for epoch %d", action.Epoch))
	exported, err := fallback.SealAll(r.ctx, a.registers(root), action.Epoch, action.RaftEpoch, nil)
	if err != nil {
		return err
	}
	for part := range slices.Chunk(exported, table.MaxPart) {
		if err := r.apply(table.Op{Kind: table.KindImportPart, Epoch: action.Epoch, Leases: part}, table.Staged); err != nil {
			return err
		}
	}
	if err := r.apply(table.Op{Kind: table.KindImport, Epoch: action.Epoch, Count: uint32(len(exported))}, table.Imported); err != nil {
		return err
	}
	n.log.Info("imported leases from the arbiter", "epoch", action.Epoch, "leases", len(exported))
	return nil
}

// apply proposes an internal op and fails unless it has the wanted outcome.
func (r *ruling) apply(op table.Op, want table.Outcome) error {
	result, err := propose(r.ctx, r.proposer, op)
	if err == nil && result.Outcome != want {
		err = fmt.Errorf("%v in epoch %d: unexpected outcome %v", op.Kind, op.Epoch, result.Outcome)
	}
	return err
}

func (a *arbitration) raiseEpoch(r *ruling, action authority.RaiseEpoch) error {
	return r.apply(table.Op{Kind: table.KindBump, Epoch: action.Epoch}, table.Bumped)
}

// drain stops serving before a handover and waits for proposed ops to be applied (S9).
func (a *arbitration) drain(r *ruling) error {
	limit := a.lease() / 2
	ctx, cancel := context.WithTimeoutCause(r.ctx, limit, fmt.Errorf("the Raft group did not apply pending ops within %v", limit))
	defer cancel()
	a.ruled.Lock()
	t := r.tenure
	a.ruled.Unlock()
	if t != nil {
		if err := t.drain(ctx); err != nil {
			return r.why(err)
		}
	}
	return r.why(r.group.barrier(ctx))
}

// explain replaces err with errTermEnded if the term has ended.
func (r *ruling) why(err error) error {
	if err != nil && r.ctx.Err() != nil {
		return errTermOver
	}
	return err
}

// install copies the lease table into the shards after a handover (protocol section 8).
func (a *arbitration) install(r *ruling, action authority.Install) error {
	root, _ := a.root()
	var held []*leases.Lease
	a.node.fsm.View(func(t *table.Table) { held = slices.Collect(t.All()) })
	ctx, cancel := context.WithTimeoutCause(r.ctx, root.Grace(), fmt.Errorf("the arbiter did not store all leases within the grace period of %v", root.Grace()))
	defer cancel()
	return fallback.InstallAll(ctx, a.registers(root), action.Epoch, action.RaftEpoch, held)
}

// window returns nil while this node may grant and renew in that term (W1), by a window
// that goes back to the one that was opened then: since another, authority may have
// been elsewhere.
func (a *arbitration) window(term uint64, opened clock.Instant) error {
	var left time.Duration
	a.with(func(m *authority.Machine, now clock.Instant) {
		left = m.WindowSince(now, term, opened)
	})
	if left <= 0 {
		return &leases.UnavailableError{Reason: fmt.Sprintf("%s has no open authority window in term %d", a.node.cfg.Name, term)}
	}
	return nil
}

// serveWindows serves leases in a term whenever its window is open, until the term ends.
func (n *Node) serveWindows(ctx context.Context, g *group, term uint64, internal *fsm.Proposer) {
	a := n.arbitration
	r := &ruling{ctx: ctx, group: g, term: term, proposer: internal}
	defer a.rule(r)()
	for ctx.Err() == nil {
		if root, _ := a.root(); root.Mode != authority.Fallback { // in fallback mode the node is already serving
			n.say("leading, not serving: waiting for an authority window")
		}
		var opened clock.Instant
		err := a.until(ctx, func(m *authority.Machine, now clock.Instant) bool {
			opened = m.Opened(term)
			left, _ := m.Window(now, term)
			return left > 0
		})
		if err != nil {
			continue
		}
		// Ops from the previous lessor of this term must be applied before the next one starts.
		if err := g.barrier(ctx); err != nil {
			n.log.Warn("barrier failed", "term", term, "err", err)
			n.pause(n.cfg.ElectionTimeout / 10)
			continue
		}
		n.serveWindow(ctx, r, opened)
	}
}

// serveWindow serves until the given window closes or the term ends.
func (n *Node) serveWindow(ctx context.Context, r *ruling, opened clock.Instant) {
	a := n.arbitration
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	t := n.raftTenure(r.group, r.term, tenureRules{
		window:   func() error { return a.window(r.term, opened) },
		deadline: func(ttl time.Duration) (at clock.Instant) { return a.deadline(ttl) },
		longest:  func(ctx context.Context, ttl time.Duration) error { return a.allow(ctx, r, ttl) },
	})
	end := n.serveWhile(ctx, t)
	a.serves(r, t)
	defer func() {
		a.serves(r, nil)
		cancel(nil)
		end()
	}()
	for ctx.Err() == nil {
		var left time.Duration
		var handing bool
		var changed <-chan struct{}
		a.with(func(m *authority.Machine, now clock.Instant) {
			left = m.WindowSince(now, r.term, opened)
			handing, changed = m.HandingOver(), a.changed
		})
		switch {
		case handing: // let proposed ops finish
			left = a.timeout()
		case t.drains() && left > 0: // the handover failed, and a drained lessor cannot be reused
			cancel(&leases.UnavailableError{Reason: "handover failed; the leader is resuming service"})
			return
		case left <= 0:
			n.log.Warn("authority window closed; not granting or renewing leases", "term", r.term)
			cancel(a.window(r.term, opened))
			return
		}
		wait, stop := context.WithCancel(ctx)
		timer := clock.AfterFunc(n.clock, n.clock.Now().Add(left), stop)
		select {
		case <-wait.Done():
		case <-changed:
		}
		timer.Stop()
		stop()
	}
}

func (a *arbitration) serves(r *ruling, t *tenure) {
	a.ruled.Lock()
	defer a.ruled.Unlock()
	r.tenure = t
}

// deadline is when a lease that this leader finds in its table now may be expired (W4).
func (a *arbitration) deadline(ttl time.Duration) (at clock.Instant) {
	a.with(func(m *authority.Machine, now clock.Instant) { at = m.Deadline(now, ttl) })
	return at
}
