package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// rebootstrap discards the defunct Raft group's state and enters another group as a new
// incarnation. If form is set, the node becomes its only voter (protocol section 7). It can be
// retried.
func (n *Node) rebootstrap(cluster, group leases.ID, form bool) error {
	if self, g := n.identityAndGroup(); g != nil && self.Cluster == cluster && self.Group == group {
		return nil
	}
	if err := n.leaveGroup(); err != nil {
		return fmt.Errorf("leave the Raft group: %w", err)
	}
	if form {
		n.setState("forming a Raft group")
	} else {
		n.setState("joining the Raft group recorded in the arbiter")
	}
	root, _ := n.driver.root()
	key := n.proofKey()
	err := n.updateIdentity(func(self *identity.Identity) {
		next := identity.New(self.Name)
		next.Cluster, next.Group, next.StartCount, next.Members = cluster, group, 1, self.Members
		next.HasArbiter, next.Discard, next.ProofKey = true, true, key
		next.Checkpoints = self.Checkpoints
		if form {
			next.Bootstrapping, next.InitialVoters, next.FirstEpoch = true, 1, max(root.Epoch, 1)
		}
		*self = next
	})
	if err != nil {
		return err
	}
	n.addresses.setSelf(n.identity().ServerID())
	n.syncer.Refresh() // a removed member must drop its checkpoints even if it rejoins immediately
	if err := n.discardLog(); err != nil {
		return err
	}
	return n.startGroup()
}

// leaveGroup shuts down the Raft group. Retry it until it succeeds, because a running Raft instance
// still writes to the log.
func (n *Node) leaveGroup() error {
	n.mu.Lock()
	if n.group != nil {
		n.leaving, n.group = n.group, nil
	}
	g := n.leaving
	n.mu.Unlock()
	if g == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(n.ctx, 10*time.Second)
	defer cancel()
	if err := errors.Join(g.Close(ctx), g.CloseConns(ctx), await.Group(ctx, &g.running, "Raft group tasks")); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.leaving = nil
	return nil
}

// discardLog replaces an earlier incarnation's log with an empty one. Identity.Discard stays set
// throughout, which makes it crash-safe. Without the flag, the old identity could vote twice with
// an empty log, or the new identity could use the old log. Raft does not run while the flag is set,
// so repeating the discard loses nothing. The same holds for the log of an interrupted bootstrap.
func (n *Node) discardLog() error {
	if self := n.identity(); !self.Discard && !self.Bootstrapping {
		return nil
	}
	if err := n.wipe(); err != nil {
		return fmt.Errorf("discard the previous log: %w", err)
	}
	n.fsm.Reset()
	return n.updateIdentity(func(self *identity.Identity) { self.Discard, self.Log = false, identity.FileVersion{} })
}

// joinRootGroup keeps the node a member of the group that the root register names.
func (n *Node) joinRootGroup() {
	for waited := false; n.ctx.Err() == nil; n.pause(n.cfg.ElectionTimeout / 4) {
		root, known := n.driver.root()
		g := n.raftGroup()
		switch {
		case !known || g == nil || n.identity().Group != root.Group:
		case n.inConfiguration(g):
			if waited {
				n.setState(stateJoined)
				waited = false
			}
		default:
			waited = true
			if err := n.join(); err != nil && n.ctx.Err() == nil {
				n.setState("waiting to join: " + err.Error())
			}
		}
	}
}

// peerAddresses returns the addresses of the other members in the root register.
func (a *authorityDriver) peerAddresses() (addresses []string) {
	root, _ := a.root()
	for _, m := range root.Members {
		if m.Name != a.node.cfg.Name {
			addresses = append(addresses, m.Address)
		}
	}
	return addresses
}
