package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// rebootstrap discards the defunct Raft group's state and enters another group as a new
// incarnation. If form is set, the node becomes its only voter (protocol section 7). It can be
// retried.
func (n *Node) regroup(cluster, group leases.ID, form bool) error {
	if self, g := n.here(); g != nil && self.Cluster == cluster && self.Group == group {
		return nil
	}
	if err := n.leave(); err != nil {
		return fmt.Errorf("leave the Raft group: %w", err)
	}
	if form {
		n.say("forming a Raft group")
	} else {
		n.say("joining the Raft group recorded in the arbiter")
	}
	root, _ := n.arbitration.root()
	err := n.become(func(self *identity.Identity) {
		next := identity.New(self.Name)
		next.Cluster, next.Group, next.Starts, next.Members = cluster, group, 1, self.Members
		next.Arbitrated, next.Discard = true, true
		if form {
			next.Founding, next.Founders, next.FirstEpoch = true, 1, max(root.Epoch, 1)
		}
		*self = next
	})
	if err != nil {
		return err
	}
	n.book.renamed(n.who().ServerID())
	n.shared.refresh() // a removed member must drop its checkpoints even if it rejoins at once
	if err := n.discard(); err != nil {
		return err
	}
	return n.startGroup()
}

// leaveGroup shuts down the Raft group. Retry it until it succeeds, because a running Raft instance
// still writes to the log.
func (n *Node) leave() error {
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
	if err := errors.Join(g.close(ctx), g.streams.drain(ctx), wait(ctx, &g.running, "Raft group tasks")); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.leaving = nil
	return nil
}

// discardLog replaces an earlier incarnation's log with an empty one. Identity.Discard stays set
// throughout, which makes it crash-safe. Without the flag, the old identity could vote twice with
// an empty log, the new identity could use the old log, or a node without a log would leave its
// cluster and drop its checkpoints. Raft does not run while the flag is set, so repeating the
// discard loses nothing. The same holds for the log of an interrupted bootstrap.
func (n *Node) discard() error {
	if self := n.who(); !self.Discard && !self.Founding {
		return nil
	}
	if err := n.wipe(); err != nil {
		return fmt.Errorf("discard the previous log: %w", err)
	}
	n.fsm.Reset()
	return n.become(func(self *identity.Identity) { self.Discard = false })
}

// joinRootGroup keeps the node a member of the group that the root register names.
func (n *Node) belongByArbiter() {
	for waited := false; n.ctx.Err() == nil; n.pause(n.cfg.ElectionTimeout / 4) {
		root, known := n.arbitration.root()
		g := n.member()
		switch {
		case !known || g == nil || n.who().Group != root.Group:
		case n.in(g):
			if waited {
				n.say("following")
				waited = false
			}
		default:
			waited = true
			if err := n.join(); err != nil && n.ctx.Err() == nil {
				n.say("waiting to join: " + err.Error())
			}
		}
	}
}

// peerAddresses returns the addresses of the other members in the root register.
func (a *arbitration) known() (addresses []string) {
	root, _ := a.root()
	for _, m := range root.Members {
		if m.Name != a.node.cfg.Name {
			addresses = append(addresses, m.Address)
		}
	}
	return addresses
}

// serveFallback serves leases during each fallback epoch. It runs on every node.
func (n *Node) serveRegisters() {
	a := n.arbitration
	for n.ctx.Err() == nil {
		var epoch uint32
		err := a.until(n.ctx, func(m *authority.Machine, _ clock.Instant) (ok bool) {
			epoch, ok = m.FallbackEpoch()
			return ok
		})
		if err == nil {
			n.serveEpoch(epoch)
		}
	}
}

// dispatchRaft passes accepted Raft connections to the current group.
func (n *Node) dispatch(from net.Listener) {
	for {
		conn, err := from.Accept()
		if err != nil {
			close(n.raftEnded)
			return
		}
		if g := n.member(); g == nil || !g.streams.offer(conn) {
			_ = conn.Close()
		}
	}
}
