package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/survey"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/raftgroup"
	"github.com/coordd/coordd/node/internal/surveyor"
)

// startGroup starts Raft under the node's identity.
func (lm *localMember) startGroup() error {
	self := lm.identity()
	storage, err := lm.openStorage()
	if err != nil {
		return err
	}

	started, err := raftgroup.Start(lm.ctx, raftgroup.Config{
		ServerID: self.ServerID(), Bootstrap: self.Bootstrapping, ElectionTimeout: lm.cfg.ElectionTimeout,
		FSM: measuredFSM{lm.fsm, lm.metrics}, Storage: storage, ListenerClosed: lm.raftEnded,
		Log: lm.log, Fail: lm.fail, Configure: lm.cfg.hooks.Configure, Rules: lm.cfg.hooks.Rules, Observer: lm.faults,
		Dial: func(to string, timeout time.Duration) (net.Conn, error) {
			return lm.dialRaft(self.ServerID(), to, timeout)
		},
	})
	if err != nil {
		return err
	}

	g := &group{Group: started}
	g.joined.Store(g.Raft.LastIndex() > 0) // only members receive the log
	if self.Bootstrapping {                // from now on, a restart must keep the log
		if err := lm.updateIdentity(func(self *identity.Identity) { self.Bootstrapping = false }); err != nil {
			return errors.Join(err, g.Close(lm.ctx))
		}
	}

	lm.mu.Lock()
	ended := lm.ctx.Err() // Close and fail cancel ctx before they read the group
	if ended == nil {
		lm.group = g
	}

	lm.mu.Unlock()
	if ended != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(lm.ctx), 5*time.Second)
		defer cancel()
		return errors.Join(leases.ErrClosed, g.Close(ctx), g.CloseConns(ctx))
	}

	g.running.Add(len(lm.groupLoops))
	for _, loop := range lm.groupLoops {
		lm.loops.Go(func() { defer g.running.Done(); loop(g) })
	}
	return nil
}

// dialRaft connects to a server. The handshake names the recipient, so any other node rejects it
// (S18).
func (lm *localMember) dialRaft(from, id string, timeout time.Duration) (net.Conn, error) {
	e, ok := lm.dir.Get(id)
	if !ok {
		return nil, &net.OpError{Op: "dial", Err: fmt.Errorf("the address of %s is not known", id)}
	}
	ctx, cancel := context.WithTimeout(lm.ctx, min(timeout, 2*lm.cfg.ElectionTimeout))
	defer cancel()
	self := lm.identity()
	hello := mux.Hello{Cluster: self.Cluster, Group: self.Group, To: id, From: from}
	conn, err := mux.DialRaft(ctx, lm.cfg.Network.Dial, e.Address, lm.cfg.TLS.ClientConfig(), hello)

	// A rejection is routine after a restart at the same address. As a network error, it is logged like
	// any other absence of that server: once by the node, and not by Raft.
	if _, rejected := errors.AsType[*mux.RejectedError](err); rejected {
		return nil, &net.OpError{Op: "dial", Err: err}
	}
	return conn, err
}

// acceptRaft rejects connections meant for another server. Raft's own messages name no recipient.
func (lm *localMember) acceptRaft(h mux.Hello) error {
	self, g := lm.identityAndGroup()
	switch {
	case g == nil:
		return &leases.UnavailableError{Reason: lm.cfg.Name + " has no Raft group yet"}
	case !lm.cfg.hooks.Rules.On(rules.Identity):
		return nil
	case h.Cluster != self.Cluster:
		return &leases.WrongClusterError{Want: h.Cluster, Got: self.Cluster}
	case h.Group != self.Group || h.To != self.ServerID():
		return fmt.Errorf("this is %s, not %s", self.ServerID(), h.To)
	}
	return nil
}

// dispatchRaft passes accepted Raft connections to the current group.
func (lm *localMember) dispatchRaft(from net.Listener) {
	for {
		conn, err := from.Accept()
		if err != nil {
			close(lm.raftEnded)
			return
		}
		if g := lm.raftGroup(); g == nil || !g.Offer(conn) {
			_ = conn.Close()
		}
	}
}

// readLog returns this node's survey response, provided that it is still the given server (A3).
func (lm *localMember) readLog(cluster leases.ID, serverID string) (survey.Response, error) {
	self, g := lm.identityAndGroup()
	if g == nil || self.Cluster != cluster || self.ServerID() != serverID {
		return survey.Response{}, &leases.UnavailableError{
			Reason: fmt.Sprintf("%s does not have the log of %s", self.ServerID(), truncate(serverID)),
		}
	}
	r, err := surveyor.Read(lm.cfg.hooks.Rules, g, lm.fsm)
	if lm.raftGroup() != g || lm.ctx.Err() != nil { // the log may have been discarded or damaged
		return survey.Response{}, survey.ErrLogChanged
	}
	return r, err
}

// leaveGroup shuts down the Raft group. Retry it until it succeeds, because a running Raft instance
// still writes to the log.
func (lm *localMember) leaveGroup() error {
	lm.mu.Lock()
	if lm.group != nil {
		lm.leaving = lm.group
		lm.group = nil
	}

	g := lm.leaving
	lm.mu.Unlock()
	if g == nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(lm.ctx, 10*time.Second)
	defer cancel()
	if err := errors.Join(g.Close(ctx), g.CloseConns(ctx),
		await.Group(ctx, &g.running, "Raft group tasks")); err != nil {
		return err
	}

	lm.mu.Lock()
	defer lm.mu.Unlock()
	lm.leaving = nil
	return nil
}

// discardLog replaces an earlier incarnation's log with an empty one. Identity.Discard stays set
// throughout, which makes it crash-safe. Without the flag, the old identity could vote twice with
// an empty log, or the new identity could use the old log. Raft does not run while the flag is set,
// so repeating the discard loses nothing. The same holds for the log of an interrupted bootstrap.
func (lm *localMember) discardLog() error {
	if self := lm.identity(); !self.Discard && !self.Bootstrapping {
		return nil
	}
	if err := lm.wipe(); err != nil {
		return fmt.Errorf("discard the previous log: %w", err)
	}
	lm.fsm.Reset()
	return lm.updateIdentity(func(self *identity.Identity) {
		self.Discard = false
		self.Log = identity.FileVersion{}
	})
}
