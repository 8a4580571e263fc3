package node

import (
	"context"
	"fmt"
	"strings"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/rules"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/statesync"
)

// joiner gets this node into a Raft group: it bootstraps, joins or forms one again.
type joiner struct {
	*env
	dir     *directory.Directory
	local   *localMember
	driver  *authorityDriver
	prober  *prober
	lessors *lessorManager
	syncer  *statesync.Syncer
}

// bootstrapOrJoin bootstraps or discovers a cluster (N1), then retries joining until the Raft
// configuration includes this node.
func (j *joiner) bootstrapOrJoin() {
	for j.ctx.Err() == nil && j.local.raftGroup() == nil && !j.driver.inUse() {
		if err := j.discoverOrBootstrap(); err != nil && j.ctx.Err() == nil {
			j.log.Warn("cannot join a cluster yet", "err", err)
		}
		j.pause(j.cfg.ElectionTimeout / 4)
	}

	for joining := false; j.ctx.Err() == nil && !j.driver.inUse(); joining = true {
		if j.local.inConfiguration(j.local.raftGroup()) {
			if joining {
				j.setState(stateJoined)
			}
			return
		}
		if err := j.join(); err != nil && j.ctx.Err() == nil {
			j.setState("waiting to join: " + err.Error())
		}
		j.pause(j.cfg.ElectionTimeout / 4)
	}
}

// discoverOrBootstrap makes one attempt to find a cluster or to bootstrap one.
func (j *joiner) discoverOrBootstrap() error {
	if j.driver != nil { // it may be the only record of an existing cluster
		if known, err := j.driver.discoverCluster(); err != nil || known {
			return err
		}
	}

	others, failed := j.prober.probeSeeds()
	for _, o := range others {
		if cluster, err := parseID(o.GetCluster()); err == nil && !cluster.IsZero() {
			return j.enterCluster(cluster, o)
		}
	}
	if !j.cfg.Bootstrap {
		reason := "none of " + strings.Join(j.prober.seeds(), ", ") + " belongs to one"
		if len(failed) > 0 {
			reason = "no response from " + strings.Join(failed, ", ")
		}
		j.setState("waiting for a cluster: " + reason)
		return nil
	}
	if j.cfg.hooks.Rules.On(rules.Bootstrap) {
		if !j.local.firstStart {
			j.setState(
				"waiting for its cluster: this node has run before and will not bootstrap; " +
					"to start a new cluster, empty the data directory",
			)
			return nil
		}
		if len(failed) > 0 {
			j.setState("waiting to bootstrap a cluster: no response from " + strings.Join(failed, ", "))
			return nil
		}
		for _, o := range others {
			if o.GetBootstrap() && o.GetSelf().GetName() < j.cfg.Name {
				j.setState("waiting for " + o.GetSelf().GetName() + " to bootstrap the cluster: its name sorts first")
				return nil
			}
		}
	}
	return j.bootstrap(len(others) + 1)
}

// bootstrap creates a cluster. It saves the identity first, so that a restart after a crash
// completes the bootstrap.
func (j *joiner) bootstrap(members int) error {
	cluster := leases.NewID()
	j.setState("bootstrapping a cluster")
	err := j.local.updateIdentity(func(self *identity.Identity) {
		self.Cluster, self.Group, self.ProofKey = cluster, cluster, proof.NewKey()
		self.Bootstrapping, self.InitialVoters, self.FirstEpoch = true, uint32(members), j.cfg.FirstEpoch
		self.RaiseLevels(0, j.build.MinLevel)
	})
	if err != nil {
		return err
	}
	return j.local.startGroup()
}

// enterCluster records another node's cluster as this node's own and starts Raft.
func (j *joiner) enterCluster(cluster leases.ID, by *peerv1.HelloResponse) error {
	j.setState("joining the cluster that " + by.GetSelf().GetName() + " belongs to")
	group, err := parseID(by.GetGroup())
	if err != nil || group.IsZero() {
		group = cluster
	}

	var key proof.Key
	if copy(key[:], by.GetProofKey()) != len(key) || key.IsZero() {
		return fmt.Errorf("%s sent no proof key: run the same release on all members", by.GetSelf().GetName())
	}

	err = j.local.updateIdentity(func(self *identity.Identity) {
		self.Cluster = cluster
		self.Group = group
		self.ProofKey = key
		self.RaiseLevels(0, by.GetSelf().GetLevel())
	})
	if err != nil {
		return err
	}

	j.prober.recordPeers(by)
	return j.local.startGroup()
}

// join sends a join request to the leader.
func (j *joiner) join() error {
	others, failed := j.prober.probeSeeds()
	for _, o := range others {
		j.prober.recordPeers(o)
	}

	leader := j.leaderAddress(others)
	if leader == "" {
		if len(failed) > 0 {
			return fmt.Errorf("no response from %s", strings.Join(failed, ", "))
		}
		return fmt.Errorf("%w: no member knows a leader", leases.ErrNoQuorum)
	}
	// Hello lets the leader report that this member was removed.
	if _, err := j.prober.hello(leader); err != nil {
		return err
	}

	client, err := j.dir.Dial(leader)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(j.ctx, 4*j.cfg.ElectionTimeout)
	defer cancel()
	self := j.local.identity()
	_, err = client.Join(ctx, &peerv1.JoinRequest{
		Self: j.prober.nodeInfo(), Cluster: self.Cluster[:], Group: self.Group[:],
	})
	return wire.FromGRPC(err)
}

func (j *joiner) leaderAddress(others []*peerv1.HelloResponse) string {
	own := j.local.identity().Group
	for _, o := range others {
		if group, err := parseID(o.GetGroup()); err == nil && group == own && o.GetLeaderAddress() != "" {
			return o.GetLeaderAddress()
		}
	}
	if g := j.local.raftGroup(); g != nil {
		_, id := g.Raft.LeaderWithID()
		return j.local.addressOf(string(id))
	}
	return ""
}

// rebootstrap is like enterGroup, but does nothing if the node is in that group already.
func (j *joiner) rebootstrap(cluster, group leases.ID, form bool) error {
	if self, g := j.local.identityAndGroup(); g != nil && self.Cluster == cluster && self.Group == group {
		return nil
	}

	return j.enterGroup(cluster, group, form)
}

// enterGroup discards the node's Raft state and enters a group as a new incarnation. If form is set,
// the node becomes its only voter (protocol section 7). It can be retried.
func (j *joiner) enterGroup(cluster, group leases.ID, form bool) error {
	if err := j.local.leaveGroup(); err != nil {
		return fmt.Errorf("leave the Raft group: %w", err)
	}
	if form {
		j.setState("forming a Raft group")
	} else {
		j.setState("joining the Raft group recorded in the arbiter")
	}

	root, _ := j.driver.root()
	key := j.lessors.proofKey()
	err := j.local.updateIdentity(func(self *identity.Identity) {
		next := self.Next()
		next.Cluster = cluster
		next.Group = group
		next.StartCount = 1
		next.Members = self.Members
		next.HasArbiter = true
		next.Discard = true
		next.ProofKey = key
		next.Checkpoints = self.Checkpoints
		next.RaiseLevels(self.AcceptedLevel, max(self.Level, root.Level))
		if form {
			next.Bootstrapping, next.InitialVoters, next.FirstEpoch = true, 1, max(root.Epoch, 1)
		}
		*self = next
	})
	if err != nil {
		return err
	}

	j.dir.SetSelf(j.local.identity().ServerID())
	j.syncer.Refresh() // a removed member must drop its checkpoints even if it rejoins immediately
	if err := j.local.discardLog(); err != nil {
		return err
	}
	return j.local.startGroup()
}

// joinRootGroup keeps the node a member of the group that the root register names.
func (j *joiner) joinRootGroup() {
	for waited := false; j.ctx.Err() == nil; j.pause(j.cfg.ElectionTimeout / 4) {
		root, known := j.driver.root()
		g := j.local.raftGroup()
		// The leader drops an ephemeral node that pauses before it is listed, and the node's log does not show that.
		unlisted := root.Ephemeral && !root.Lists(j.cfg.Name)
		switch {
		case !known || g == nil || j.local.identity().Group != root.Group || j.leaving.Load():
		case j.local.inConfiguration(g) && !unlisted:
			if waited {
				j.setState(stateJoined)
				waited = false
			}
		default:
			waited = true
			if err := j.join(); err != nil && j.ctx.Err() == nil {
				j.setState("waiting to join: " + err.Error())
			}
		}
	}
}
