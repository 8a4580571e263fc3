package node

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/raftgroup"
)

// group is a Raft group and the node's state that ends with it.
type group struct {
	*raftgroup.Group
	running sync.WaitGroup // the node's loops for this group
	joined  atomic.Bool    // a configuration has included this node at some point

	mu      sync.Mutex // guards restart
	restart func()     // restarts serving in the current term; nil on a follower
}

// startGroup starts Raft under the node's identity.
func (n *Node) startGroup() error {
	self := n.identity()
	storage, err := n.openStorage()
	if err != nil {
		return err
	}
	started, err := raftgroup.Start(n.ctx, raftgroup.Config{
		ServerID: self.ServerID(), Bootstrap: self.Bootstrapping, ElectionTimeout: n.cfg.ElectionTimeout,
		FSM: measuredFSM{n.fsm, n.metrics}, Storage: storage, ListenerClosed: n.raftEnded,
		Log: n.log, Fail: n.fail, Configure: n.cfg.hooks.Configure,
		Dial: func(to string, timeout time.Duration) (net.Conn, error) {
			return n.dialRaft(self.ServerID(), to, timeout)
		},
	})
	if err != nil {
		return err
	}
	g := &group{Group: started}
	g.joined.Store(g.Raft.LastIndex() > 0) // only members receive the log
	if self.Bootstrapping {                // from now on, a restart must keep the log
		if err := n.updateIdentity(func(self *identity.Identity) { self.Bootstrapping = false }); err != nil {
			return errors.Join(err, g.Close(n.ctx))
		}
	}
	n.mu.Lock()
	ended := n.ctx.Err() // Close and fail cancel ctx before they read n.group
	if ended == nil {
		n.group = g
	}
	n.mu.Unlock()
	if ended != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(n.ctx), 5*time.Second)
		defer cancel()
		return errors.Join(leases.ErrClosed, g.Close(ctx), g.CloseConns(ctx))
	}
	g.running.Add(2)
	n.loops.Go(func() { defer g.running.Done(); n.leadershipLoop(g) })
	n.loops.Go(func() { defer g.running.Done(); n.monitorLeader(g) })
	return nil
}

// restartServing makes a leader restart serving within its current term.
func (g *group) restartServing() {
	g.mu.Lock()
	restart := g.restart
	g.mu.Unlock()
	if restart != nil {
		restart()
	}
}

func (g *group) setRestart(restart func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.restart = restart
}

// dialRaft connects to a server. The handshake names the recipient, so any other node rejects it
// (S18).
func (n *Node) dialRaft(from, id string, timeout time.Duration) (net.Conn, error) {
	e, ok := n.addresses.get(id)
	if !ok {
		return nil, fmt.Errorf("the address of %s is not known yet", id)
	}
	ctx, cancel := context.WithTimeout(n.ctx, min(timeout, 2*n.cfg.ElectionTimeout))
	defer cancel()
	self := n.identity()
	hello := mux.Hello{Cluster: self.Cluster, Group: self.Group, To: id, From: from}
	return mux.DialRaft(ctx, n.cfg.Network.Dial, e.address, n.clientTLS(), hello)
}

// clientTLS returns nil if the node uses plaintext.
func (n *Node) clientTLS() *tls.Config {
	switch {
	case n.cfg.TLS == nil:
		return nil
	case n.cfg.TLS.Client == nil:
		return &tls.Config{MinVersion: tls.VersionTLS13} // fail the handshake rather than use plaintext
	}
	return n.cfg.TLS.Client
}

// acceptRaft rejects connections meant for another server. Raft's own messages name no recipient.
func (n *Node) acceptRaft(h mux.Hello) error {
	self, g := n.identityAndGroup()
	switch {
	case g == nil:
		return &leases.UnavailableError{Reason: n.cfg.Name + " has no Raft group yet"}
	case !n.cfg.hooks.Rules.On(rules.Identity):
		return nil
	case h.Cluster != self.Cluster:
		return &leases.WrongClusterError{Want: h.Cluster, Got: self.Cluster}
	case h.Group != self.Group || h.To != self.ServerID():
		return fmt.Errorf("this is %s, not %s", self.ServerID(), h.To)
	}
	return nil
}

// dispatchRaft passes accepted Raft connections to the current group.
func (n *Node) dispatchRaft(from net.Listener) {
	for {
		conn, err := from.Accept()
		if err != nil {
			close(n.raftEnded)
			return
		}
		if g := n.raftGroup(); g == nil || !g.Offer(conn) {
			_ = conn.Close()
		}
	}
}
