package node

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// governed reports whether the arbiter has a say in this node's cluster, or is to bring
// one forth. A node that was given an arbiter and whose cluster has not adopted it
// goes on as without one.
func (n *Node) governed() bool { return n.arbitration != nil && n.arbitration.active.Load() }

// govern begins to take part in the authority protocol; once begun it goes on. It
// reports whether that was now.
func (n *Node) govern() bool {
	a := n.arbitration
	a.mu.Lock()
	begun := a.active.Swap(true)
	if !begun {
		a.machine = n.newMachine() // which knows the cluster that the node belongs to by now
	}
	a.mu.Unlock()
	if begun {
		return false
	}
	n.loops.Go(n.arbitration.run)
	n.loops.Go(n.belongByArbiter)
	n.loops.Go(n.serveRegisters)
	return true
}

// governAnew is govern for a node that may lead already: its term goes on with windows.
func (n *Node) governAnew() {
	if !n.govern() {
		return
	}
	if g := n.member(); g != nil {
		g.again()
	}
}

// adopted returns how the arbiter shares the leases out; false: the log of this node's
// cluster has adopted none.
func (n *Node) adopted() (s leases.Shards, ok bool) {
	n.fsm.View(func(t *table.Table) { s = t.Shards() })
	return s, s != leases.Shards{}
}

// await governs as soon as the log has adopted the arbiter. Until then it looks whether
// this node reaches it: that is what an adoption begins with (N9).
func (a *arbitration) await() {
	n := a.node
	for said := false; n.ctx.Err() == nil && !n.governed(); {
		if _, ok := n.adopted(); ok {
			n.governAnew()
			return
		}
		a.probe()
		if n.member() != nil && !said {
			said = true
			n.log.Warn("this node was given an arbiter, which its cluster has not adopted: it has no say (coordd arbiter adopt)")
		}
		n.pause(n.cfg.ElectionTimeout)
	}
}

// knows reports whether the arbiter knows a cluster; then this node goes by it.
func (a *arbitration) knows() (bool, error) {
	ctx, cancel := a.call()
	defer cancel()
	reg, err := a.store.Load(ctx, a.key)
	if err != nil {
		a.node.say("waiting for the arbiter, which may know the cluster: " + err.Error())
		return false, err
	}
	if reg.Version > 0 {
		a.node.govern()
	}
	return reg.Version > 0, nil
}

// probe makes a conditional write to a register of this node's own.
func (a *arbitration) probe() {
	n := a.node
	ctx, cancel := a.call()
	defer cancel()
	key := n.cfg.ArbiterName + "/scratch/" + n.cfg.Name
	reg, err := a.store.Load(ctx, key)
	if err == nil {
		err = a.store.CompareAndSwap(ctx, key, reg.Version, arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte(`{"scratch":true}`), By: n.cfg.Name})
	}
	if err == nil {
		a.probed.Store(int64(n.clock.Now()))
	}
}

// reaches reports whether this node reaches the arbiter.
func (a *arbitration) reaches() (yes bool) {
	if !a.active.Load() {
		last := clock.Instant(a.probed.Load())
		return last != 0 && a.node.clock.Now().Sub(last) < 5*a.node.cfg.ElectionTimeout
	}
	a.with(func(m *authority.Machine, now clock.Instant) { yes = m.ArbiterReachable(now) })
	return yes
}

// Adopt gives a running cluster the arbiter that its nodes were given (N9). This node
// must lead. Every voter must reach the arbiter, the arbiter must know of no cluster of
// that name, and the leases must fit.
func (n *Node) Adopt(ctx context.Context, shards leases.Shards) (AuthorityChange, error) {
	began, a, g := n.clock.Now(), n.arbitration, n.member()
	if a == nil {
		return AuthorityChange{}, &leases.InvalidError{Field: "arbiter", Value: "none", Want: "nodes that were started with the arbiter that is to be adopted"}
	}
	if g == nil || g.raft.State() != raft.Leader {
		return AuthorityChange{}, n.notServing()
	}
	if root, known := a.root(); known && n.who().Arbitrated { // this has been done
		return AuthorityChange{Epoch: root.Epoch}, nil
	}
	ctx, stop := n.ending(ctx)
	defer stop()
	if err := n.mayAdopt(ctx, g); err != nil {
		return AuthorityChange{}, err
	}
	term := g.raft.CurrentTerm()
	own, run := n.proposer(g, term), make(chan struct{})
	proposing, end := context.WithCancel(ctx)
	go func() { defer close(run); own.Run(proposing) }()
	var epoch uint32
	n.fsm.View(func(t *table.Table) { epoch = t.Epoch() })
	r, err := propose(ctx, own, table.Op{Kind: table.KindAdopt, Epoch: epoch, Shards: shards})
	end()
	<-run
	switch {
	case err != nil:
		return AuthorityChange{}, err
	case r.Outcome == table.ShardFull:
		return AuthorityChange{}, &leases.ExhaustedError{Resource: fmt.Sprintf("bytes of a shard, of %d: the leases that are held do not fit; choose more shards or larger ones", shards.Count), Limit: uint64(shards.Bytes)}
	case r.Outcome != table.Adopted && r.Outcome != table.Repeated:
		return AuthorityChange{}, &leases.UnavailableError{Reason: "the table answered " + r.Outcome.String()}
	}
	n.log.Info("the log has adopted the arbiter", "shards", shards.Count)
	n.governAnew()
	var root authority.Root
	var foreign error
	err = a.until(ctx, func(m *authority.Machine, now clock.Instant) bool {
		root, _, _ = m.Root()
		foreign = m.Err()
		_, open := m.Window(now, g.raft.CurrentTerm()) // which a table has that is at R's epoch
		return open != "" || root.Owner.Node != "" && root.Owner.Node != n.cfg.Name || foreign != nil
	})
	switch {
	case err != nil:
		return AuthorityChange{}, unknown(ctx)
	case foreign != nil:
		return AuthorityChange{}, &leases.UnavailableError{Reason: foreign.Error()}
	}
	return AuthorityChange{Epoch: root.Epoch, Took: n.clock.Now().Sub(began)}, nil
}

// mayAdopt says what keeps the cluster from adopting the arbiter.
func (n *Node) mayAdopt(ctx context.Context, g *group) error {
	reg, err := n.arbitration.store.Load(ctx, n.arbitration.key)
	switch {
	case err != nil:
		return &leases.UnavailableError{Reason: err.Error()}
	case reg.Version != 0:
		root, err := authority.DecodeRoot(reg.Data)
		if err == nil {
			err = fmt.Errorf("%w: it is of cluster %v", authority.ErrForeign, root.Cluster)
		}
		return &leases.InvalidError{Field: "arbiter name", Value: n.cfg.ArbiterName, Want: "one under which the arbiter knows of no cluster: " + err.Error()}
	}
	var cannot []string
	for _, s := range g.servers() {
		if s.Suffrage != raft.Voter || string(s.ID) == n.who().ServerID() {
			continue
		}
		e, ok := n.book.get(string(s.ID))
		if ok {
			resp, err := n.hello(e.address)
			ok = err == nil && resp.GetReachesArbiter()
		}
		if !ok {
			cannot = append(cannot, identity.NameOf(string(s.ID)))
		}
	}
	if !n.arbitration.reaches() {
		cannot = append(cannot, n.cfg.Name)
	}
	if len(cannot) > 0 {
		return &leases.UnavailableError{Reason: "these voters have not reported a successful write to the arbiter: " + strings.Join(cannot, ", ") + "; start each with the same --arbiter flags"}
	}
	return nil
}

// adopts is what the machine needs to make the cluster known to the arbiter.
func (n *Node) adopts() *authority.Params {
	shards, ok := n.adopted()
	if !ok || n.who().Arbitrated {
		return nil
	}
	return new(n.cfg.Authority.params(shards))
}

// longestHeld is the longest TTL in the table.
func (n *Node) longestHeld() (ttl time.Duration) {
	n.fsm.View(func(t *table.Table) { ttl = t.MaxTTL() })
	return ttl
}

// Adopt implements adminv1.AdminServer.
func (a *admin) Adopt(ctx context.Context, req *adminv1.AdoptRequest) (*adminv1.AdoptResponse, error) {
	n := a.node
	shards, err := n.adoptable(req.GetShards(), req.GetShardBytes(), req.GetLeaseMs())
	if err != nil {
		return nil, err
	}
	if g := n.member(); g != nil && g.raft.State() == raft.Leader {
		c, err := n.Adopt(ctx, shards)
		return &adminv1.AdoptResponse{Epoch: c.Epoch}, err
	}
	leader, err := n.leader()
	if err != nil {
		return nil, err
	}
	resp, err := leader.Adopt(ctx, &peerv1.AdoptRequest{By: n.who().ServerID(), Shards: shards.Count, ShardBytes: shards.Bytes, LeaseMs: req.GetLeaseMs()})
	return &adminv1.AdoptResponse{Epoch: resp.GetEpoch()}, fromGRPC(err)
}

// adoptable is how an arbiter is to share the leases out; 0 is what the node was given.
func (n *Node) adoptable(count, bytes, lease uint32) (leases.Shards, error) {
	s := leases.Shards{Count: cmp.Or(count, n.cfg.Authority.Shards.Count), Bytes: cmp.Or(bytes, n.cfg.Authority.Shards.Bytes)}
	switch own := uint32(n.cfg.Authority.Lease.Milliseconds()); {
	case s.Count > leases.MaxShards:
		return s, &leases.InvalidError{Field: "shards", Value: fmt.Sprint(s.Count), Want: fmt.Sprintf("1 to %d", leases.MaxShards)}
	case s.Bytes < leases.MinShardBytes || s.Bytes > leases.MaxShardBytes:
		return s, &leases.InvalidError{Field: "shard bytes", Value: fmt.Sprint(s.Bytes), Want: fmt.Sprintf("%d to %d", leases.MinShardBytes, leases.MaxShardBytes)}
	case lease != 0 && lease != own:
		return s, &leases.InvalidError{Field: "authority lease", Value: fmt.Sprintf("%d ms", lease), Want: fmt.Sprintf("%d ms, with which the nodes were started", own)}
	}
	return s, nil
}

// Adopt is an operator's call that another member has passed on.
func (p *peer) Adopt(ctx context.Context, req *peerv1.AdoptRequest) (*peerv1.AdoptResponse, error) {
	if _, err := p.passedOn(ctx, req.GetBy()); err != nil {
		return nil, err
	}
	shards, err := p.node.adoptable(req.GetShards(), req.GetShardBytes(), req.GetLeaseMs())
	if err != nil {
		return nil, err
	}
	c, err := p.node.Adopt(ctx, shards)
	return &peerv1.AdoptResponse{Epoch: c.Epoch}, err
}
