package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// bootstrapOrJoin bootstraps or discovers a cluster (N1), then retries joining until the Raft
// configuration includes this node.
func (n *Node) belong() {
	for n.ctx.Err() == nil && n.member() == nil && !n.governed() {
		if err := n.settle(); err != nil && n.ctx.Err() == nil {
			n.log.Warn("cannot join a cluster yet", "err", err)
		}
		n.pause(n.cfg.ElectionTimeout / 4)
	}
	for joining := false; n.ctx.Err() == nil && !n.governed(); joining = true {
		if n.in(n.member()) {
			if joining {
				n.say("following")
			}
			return
		}
		if err := n.join(); err != nil && n.ctx.Err() == nil {
			n.say("waiting to join: " + err.Error())
		}
		n.pause(n.cfg.ElectionTimeout / 4)
	}
}

// pause sleeps for d or until the node stops.
func (n *Node) pause(d time.Duration) {
	_ = clock.Wait(n.ctx, n.clock, n.clock.Now().Add(d))
}

// discoverOrBootstrap makes one attempt to find a cluster or to bootstrap one.
func (n *Node) settle() error {
	if n.arbitration != nil { // it may be the only record of an existing cluster
		if known, err := n.arbitration.knows(); err != nil || known {
			return err
		}
	}
	others, silent := n.askSeeds()
	for _, o := range others {
		if cluster, err := clusterOf(o.GetCluster()); err == nil && !cluster.IsZero() {
			return n.enter(cluster, o)
		}
	}
	if !n.cfg.Bootstrap {
		why := "none of " + strings.Join(n.seeds(), ", ") + " belongs to one"
		if len(silent) > 0 {
			why = "no response from " + strings.Join(silent, ", ")
		}
		n.say("waiting for a cluster: " + why)
		return nil
	}
	if n.cfg.hooks.Rules.On(rules.Bootstrap) {
		if !n.blank {
			n.say("waiting for its cluster: this node lost its log and will not bootstrap; to start a new cluster, empty the data directory")
			return nil
		}
		if len(silent) > 0 {
			n.say("waiting to bootstrap a cluster: no response from " + strings.Join(silent, ", "))
			return nil
		}
		for _, o := range others {
			if o.GetBootstrap() && o.GetSelf().GetName() < n.cfg.Name {
				n.say("waiting for " + o.GetSelf().GetName() + " to bootstrap the cluster: its name sorts first")
				return nil
			}
		}
	}
	return n.found(len(others) + 1)
}

// probeSeeds sends Hello to all seeds. It returns the responses and describes the failures.
func (n *Node) askSeeds() (others []*peerv1.HelloResponse, silent []string) {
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
			silent = append(silent, fmt.Sprintf("%s (%v)", r.address, r.err))
		case r.resp.GetSelf().GetServerId() == n.who().ServerID(): // this node, under another address
		case !known[r.resp.GetSelf().GetServerId()]:
			known[r.resp.GetSelf().GetServerId()] = true
			others = append(others, r.resp)
		}
	}
	slices.Sort(silent)
	return others, silent
}

// seeds returns the configured and previously known addresses of other members.
func (n *Node) seeds() []string {
	var seeds []string
	var known []string
	if n.governed() {
		known = n.arbitration.known()
	}
	for _, a := range slices.Concat(n.cfg.Join, n.knew, known) {
		if a != n.cfg.Advertise && a != n.cfg.Listen && !slices.Contains(seeds, a) {
			seeds = append(seeds, a)
		}
	}
	return seeds
}

// bootstrap creates a cluster. It saves the identity first, so that a restart after a crash
// completes the bootstrap.
func (n *Node) found(members int) error {
	cluster := leases.NewID()
	n.say("bootstrapping a cluster")
	err := n.become(func(self *identity.Identity) {
		self.Cluster, self.Group = cluster, cluster
		self.Founding, self.Founders, self.FirstEpoch = true, uint32(members), n.cfg.FirstEpoch
	})
	if err != nil {
		return err
	}
	return n.startGroup()
}

// enterCluster records another node's cluster as this node's own and starts Raft.
func (n *Node) enter(cluster leases.ID, by *peerv1.HelloResponse) error {
	n.say("joining the cluster that " + by.GetSelf().GetName() + " belongs to")
	group, err := clusterOf(by.GetGroup())
	if err != nil || group.IsZero() {
		group = cluster
	}
	err = n.become(func(self *identity.Identity) { self.Cluster, self.Group = cluster, group })
	if err != nil {
		return err
	}
	n.take(by)
	return n.startGroup()
}

// join sends a join request to the leader.
func (n *Node) join() error {
	others, silent := n.askSeeds()
	for _, o := range others {
		n.take(o)
	}
	leader := n.leaderAddress(others)
	if leader == "" {
		if len(silent) > 0 {
			return fmt.Errorf("no response from %s", strings.Join(silent, ", "))
		}
		return fmt.Errorf("%w: no member knows a leader", leases.ErrNoQuorum)
	}
	// Hello lets the leader report that this member was removed.
	if _, err := n.hello(leader); err != nil {
		return err
	}
	client, err := n.book.dial(leader, n.cfg.TLS, n.cfg.Network)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(n.ctx, 4*n.cfg.ElectionTimeout)
	defer cancel()
	self := n.who()
	_, err = client.Join(ctx, &peerv1.JoinRequest{Self: n.introduction(), Cluster: self.Cluster[:], MaxOpVersion: table.OpVersion, Group: self.Group[:]})
	return fromGRPC(err)
}

func (n *Node) leaderAddress(others []*peerv1.HelloResponse) string {
	own := n.who().Group
	for _, o := range others {
		if group, err := clusterOf(o.GetGroup()); err == nil && group == own && o.GetLeaderAddress() != "" {
			return o.GetLeaderAddress()
		}
	}
	if g := n.member(); g != nil {
		_, id := g.raft.LeaderWithID()
		return n.addressOf(string(id))
	}
	return ""
}
