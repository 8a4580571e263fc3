package node

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/transport"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// probePeers sends Hello to the other members once per election timeout to learn their addresses,
// latency, versions and liveness. On the leader it also promotes members that have caught up.
func (n *Node) greet() {
	caughtUp := map[raft.ServerID]uint64{} // commit index at each non-voter's previous probe
	for n.ctx.Err() == nil {
		began, pause := n.clock.Now(), n.cfg.ElectionTimeout
		if g := n.member(); g != nil {
			commit := g.raft.CommitIndex()
			n.greetMembers(g)
			n.keepMembers(g)
			n.promote(g, caughtUp, commit)
			if len(caughtUp) > 0 {
				pause /= 4 // a member is waiting for promotion
			}
		}
		// Measure from the start, because an unresponsive member uses up the whole interval.
		_ = clock.Wait(n.ctx, n.clock, began.Add(pause))
	}
}

func (n *Node) greetMembers(g *group) {
	addresses := map[string]bool{}
	_, leader := g.raft.LeaderWithID()
	if leader == "" { // all addresses may have changed
		for _, a := range n.seeds() {
			addresses[a] = true
		}
	}
	if n.governed() { // include members of other Raft groups
		for _, a := range n.arbitration.known() {
			addresses[a] = true
		}
	}
	for _, s := range g.servers() {
		if e, ok := n.book.get(string(s.ID)); ok {
			addresses[e.address] = true
		}
	}
	var greeting sync.WaitGroup
	for a := range addresses {
		greeting.Go(func() {
			if resp, err := n.hello(a); err == nil {
				n.take(resp)
			} else {
				n.log.Debug("no response", "from", a, "err", err)
			}
		})
	}
	greeting.Wait()
}

// hello exchanges node information with the node at an address.
func (n *Node) hello(address string) (*peerv1.HelloResponse, error) {
	client, err := n.book.dial(address, n.cfg.TLS, n.cfg.Network)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(n.ctx, n.cfg.ElectionTimeout)
	defer cancel()
	self := n.who()
	joined := n.joined() // read first, because the node may join while the response is in flight
	sent := n.clock.Now()
	resp, err := client.Hello(ctx, &peerv1.HelloRequest{
		Self: n.introduction(), Cluster: clusterBytes(self.Cluster), Bootstrap: n.founds(self), MaxOpVersion: table.OpVersion,
	})
	if err != nil {
		return nil, fromGRPC(err)
	}
	if err := validateNode(resp.GetSelf()); err != nil {
		return nil, err
	}
	n.measure(resp, n.clock.Now().Sub(sent))
	if joined && self.ServerID() == n.who().ServerID() { // the node may have switched groups
		n.heed(resp)
	}
	return resp, nil
}

// inConfiguration reports whether the latest known Raft configuration includes this node.
func (n *Node) in(g *group) bool {
	_, in := g.server(n.who().ServerID())
	if in {
		g.joined.Store(true)
	}
	return in
}

// joined reports whether the node is a member, or has ever been one.
func (n *Node) joined() bool {
	g := n.member()
	return g != nil && (n.in(g) || g.joined.Load())
}

// failIfRemoved stops the node if a leader of its current or a later term reports it as removed.
func (n *Node) heed(resp *peerv1.HelloResponse) {
	cluster, err := clusterOf(resp.GetCluster())
	group, err2 := clusterOf(resp.GetGroup())
	self, g := n.here()
	if err != nil || err2 != nil || cluster != self.Cluster || !group.IsZero() && group != self.Group || !resp.GetNotMember() {
		return
	}
	if g == nil || resp.GetTerm() < g.raft.CurrentTerm() {
		return
	}
	n.die(fmt.Errorf("%w by %s: to rejoin, empty the data directory first", ErrRemoved, resp.GetSelf().GetName()))
}

// slowProbeThreshold is how many consecutive slow probes indicate latency rather than brief load.
const tooFar = 5

// recordRoundTrip records a probe and warns if latency is too high for the election timeout.
func (n *Node) measure(resp *peerv1.HelloResponse, roundTrip time.Duration) {
	cluster, err := clusterOf(resp.GetCluster())
	if self := n.who(); err != nil || cluster.IsZero() || cluster != self.Cluster {
		return
	}
	far := 0
	n.book.heard(resp.GetSelf(), func(e *entry) {
		e.roundTrip, e.reads, e.applied, e.unsynced = roundTrip, resp.GetMaxOpVersion(), resp.GetApplied(), resp.GetUnsynced()
		if roundTrip <= n.cfg.ElectionTimeout/10 {
			e.far = 0
			return
		}
		e.far++
		far = e.far
	})
	if far == tooFar {
		n.log.Warn("high latency to member; raise --election-timeout on all nodes to ten round trips",
			"member", resp.GetSelf().GetName(), "round_trip", roundTrip, "election_timeout", n.cfg.ElectionTimeout)
	}
}

// recordPeers updates the address book from a Hello response.
func (n *Node) take(resp *peerv1.HelloResponse) {
	cluster, err := clusterOf(resp.GetCluster())
	if self := n.who(); err != nil || cluster.IsZero() || cluster != self.Cluster {
		return
	}
	group, err := clusterOf(resp.GetGroup())
	n.book.heard(resp.GetSelf(), func(e *entry) {
		e.reads, e.applied = resp.GetMaxOpVersion(), resp.GetApplied()
		e.group, e.led = group, err == nil && resp.GetLeaderId() != ""
	})
	for _, p := range resp.GetPeers() {
		p.Name = identity.NameOf(p.GetServerId())
		if validateNode(p) == nil {
			n.book.hint(identity.Member{ServerID: p.GetServerId(), Address: p.GetAddress(), Starts: p.GetStartCount(), Site: p.GetSite(), Sited: p.GetSiteKnown()})
		}
	}
}

// persistMembers forgets inactive former members and saves the addresses if they changed.
func (n *Node) keepMembers(g *group) {
	servers := g.servers()
	if len(servers) > 0 {
		n.book.forget(func(e entry) bool {
			_, in := serverOf(servers, e.id)
			return !in && n.clock.Now().Sub(e.heard) > 60*n.cfg.ElectionTimeout
		})
	}
	members := n.book.members()
	if slices.Equal(members, n.who().Members) {
		return
	}
	if err := n.become(func(self *identity.Identity) { self.Members = members }); err != nil {
		n.log.Warn("failed to save member addresses", "err", err)
	}
}

// promote makes a non-voter a voter once it has applied the commit index of its previous probe.
func (n *Node) promote(g *group, target map[raft.ServerID]uint64, commit uint64) {
	if g.raft.State() != raft.Leader {
		clear(target)
		return
	}
	servers := g.servers()
	free := MaxVoters - voters(servers)
	for _, s := range servers {
		if s.Suffrage == raft.Voter {
			delete(target, s.ID)
			continue
		}
		e, alive := n.book.alive(string(s.ID), 2*n.cfg.ElectionTimeout)
		before, greeted := target[s.ID]
		if free == 0 {
			delete(target, s.ID)
			continue
		}
		target[s.ID] = commit
		if !alive || !greeted || e.applied < before || e.applied == 0 || !n.mayVote(e.name) {
			continue
		}
		free--
		n.log.Info("promoting member to voter", "member", s.ID)
		ctx, cancel := context.WithTimeout(n.ctx, 4*n.cfg.ElectionTimeout)
		n.joins <- struct{}{}
		var err error
		if _, in := g.server(string(s.ID)); in { // it may have been removed meanwhile
			err = await(ctx, g.raft.AddVoter(s.ID, s.Address, 0, n.cfg.ElectionTimeout))
		}
		<-n.joins
		cancel()
		if err != nil {
			n.log.Warn("failed to promote member", "member", s.ID, "err", err)
		}
	}
}

// mayVote reports whether a member is a takeover candidate, which it must be before it votes (W6).
func (n *Node) mayVote(name string) (taker bool) {
	if !n.governed() || !n.cfg.hooks.Rules.On(rules.CandidatesVoters) {
		return true
	}
	n.arbitration.with(func(m *authority.Machine, _ clock.Instant) { taker = m.IsCandidate(name) })
	return taker
}

func fromGRPC(err error) error {
	if err == nil {
		return nil
	}
	return transport.FromGRPC(err)
}
