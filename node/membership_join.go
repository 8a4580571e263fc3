package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/proof"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/transport"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// bootstrapOrJoin bootstraps or discovers a cluster (N1), then retries joining until the Raft
// configuration includes this node.
func (n *Node) bootstrapOrJoin() {
	for n.ctx.Err() == nil && n.raftGroup() == nil && !n.usesArbiter() {
		if err := n.discoverOrBootstrap(); err != nil && n.ctx.Err() == nil {
			n.log.Warn("cannot join a cluster yet", "err", err)
		}
		n.pause(n.cfg.ElectionTimeout / 4)
	}
	for joining := false; n.ctx.Err() == nil && !n.usesArbiter(); joining = true {
		if n.inConfiguration(n.raftGroup()) {
			if joining {
				n.setState(stateJoined)
			}
			return
		}
		if err := n.join(); err != nil && n.ctx.Err() == nil {
			n.setState("waiting to join: " + err.Error())
		}
		n.pause(n.cfg.ElectionTimeout / 4)
	}
}

// pause sleeps for d or until the node stops.
func (n *Node) pause(d time.Duration) {
	_ = clock.Wait(n.ctx, n.clock, n.clock.Now().Add(d))
}

// discoverOrBootstrap makes one attempt to find a cluster or to bootstrap one.
func (n *Node) discoverOrBootstrap() error {
	if n.driver != nil { // it may be the only record of an existing cluster
		if known, err := n.driver.discoverCluster(); err != nil || known {
			return err
		}
	}
	others, failed := n.probeSeeds()
	for _, o := range others {
		if cluster, err := parseID(o.GetCluster()); err == nil && !cluster.IsZero() {
			return n.enterCluster(cluster, o)
		}
	}
	if !n.cfg.Bootstrap {
		reason := "none of " + strings.Join(n.seeds(), ", ") + " belongs to one"
		if len(failed) > 0 {
			reason = "no response from " + strings.Join(failed, ", ")
		}
		n.setState("waiting for a cluster: " + reason)
		return nil
	}
	if n.cfg.hooks.Rules.On(rules.Bootstrap) {
		if !n.firstStart {
			n.setState("waiting for its cluster: this node has run before and will not bootstrap; to start a new cluster, empty the data directory")
			return nil
		}
		if len(failed) > 0 {
			n.setState("waiting to bootstrap a cluster: no response from " + strings.Join(failed, ", "))
			return nil
		}
		for _, o := range others {
			if o.GetBootstrap() && o.GetSelf().GetName() < n.cfg.Name {
				n.setState("waiting for " + o.GetSelf().GetName() + " to bootstrap the cluster: its name sorts first")
				return nil
			}
		}
	}
	return n.bootstrap(len(others) + 1)
}

// probeSeeds sends Hello to all seeds. It returns the responses and describes the failures.
func (n *Node) probeSeeds() (others []*peerv1.HelloResponse, failed []string) {
	type reply struct {
		address string
		resp    *peerv1.HelloResponse
		err     error
	}
	seeds := n.seeds()
	replies := make(chan reply, len(seeds))
	for _, a := range seeds {
		n.loops.Go(func() {
			resp, err := n.hello(a)
			replies <- reply{a, resp, err}
		})
	}
	known := map[string]bool{}
	for range seeds {
		switch r := <-replies; {
		case r.err != nil:
			failed = append(failed, fmt.Sprintf("%s (%v)", r.address, r.err))
		case r.resp.GetSelf().GetServerId() == n.identity().ServerID(): // this node, under another address
		case !known[r.resp.GetSelf().GetServerId()]:
			known[r.resp.GetSelf().GetServerId()] = true
			others = append(others, r.resp)
		}
	}
	slices.Sort(failed)
	return others, failed
}

// seeds returns the configured and previously known addresses of other members.
func (n *Node) seeds() []string {
	var seeds []string
	var known []string
	if n.usesArbiter() {
		known = n.driver.peerAddresses()
	}
	for _, a := range slices.Concat(n.cfg.Join, n.savedPeers, known) {
		if a != n.cfg.Advertise && a != n.cfg.Listen && !slices.Contains(seeds, a) {
			seeds = append(seeds, a)
		}
	}
	return seeds
}

// bootstrap creates a cluster. It saves the identity first, so that a restart after a crash
// completes the bootstrap.
func (n *Node) bootstrap(members int) error {
	cluster := leases.NewID()
	n.setState("bootstrapping a cluster")
	err := n.updateIdentity(func(self *identity.Identity) {
		self.Cluster, self.Group, self.ProofKey = cluster, cluster, proof.NewKey()
		self.Bootstrapping, self.InitialVoters, self.FirstEpoch = true, uint32(members), n.cfg.FirstEpoch
	})
	if err != nil {
		return err
	}
	return n.startGroup()
}

// enterCluster records another node's cluster as this node's own and starts Raft.
func (n *Node) enterCluster(cluster leases.ID, by *peerv1.HelloResponse) error {
	n.setState("joining the cluster that " + by.GetSelf().GetName() + " belongs to")
	group, err := parseID(by.GetGroup())
	if err != nil || group.IsZero() {
		group = cluster
	}
	var key proof.Key
	if copy(key[:], by.GetProofKey()) != len(key) || key.IsZero() {
		return fmt.Errorf("%s sent no proof key: run the same release on all members", by.GetSelf().GetName())
	}
	err = n.updateIdentity(func(self *identity.Identity) { self.Cluster, self.Group, self.ProofKey = cluster, group, key })
	if err != nil {
		return err
	}
	n.recordPeers(by)
	return n.startGroup()
}

// join sends a join request to the leader.
func (n *Node) join() error {
	others, failed := n.probeSeeds()
	for _, o := range others {
		n.recordPeers(o)
	}
	leader := n.leaderAddress(others)
	if leader == "" {
		if len(failed) > 0 {
			return fmt.Errorf("no response from %s", strings.Join(failed, ", "))
		}
		return fmt.Errorf("%w: no member knows a leader", leases.ErrNoQuorum)
	}
	// Hello lets the leader report that this member was removed.
	if _, err := n.hello(leader); err != nil {
		return err
	}
	client, err := n.addresses.dial(leader, n.cfg.TLS, n.cfg.Network)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(n.ctx, 4*n.cfg.ElectionTimeout)
	defer cancel()
	self := n.identity()
	_, err = client.Join(ctx, &peerv1.JoinRequest{Self: n.nodeInfo(), Cluster: self.Cluster[:], MaxOpVersion: table.OpVersion, Group: self.Group[:]})
	return transport.FromGRPC(err)
}

func (n *Node) leaderAddress(others []*peerv1.HelloResponse) string {
	own := n.identity().Group
	for _, o := range others {
		if group, err := parseID(o.GetGroup()); err == nil && group == own && o.GetLeaderAddress() != "" {
			return o.GetLeaderAddress()
		}
	}
	if g := n.raftGroup(); g != nil {
		_, id := g.Raft.LeaderWithID()
		return n.addressOf(string(id))
	}
	return ""
}
