package main

import (
	"errors"

	"github.com/coordd/coordd/internal/state/checkpointsync"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// member simulates a cluster member with only the checkpoint replica. A real member also verifies
// tokens against the lease table.
type member struct {
	peers.Member
	actor   vclock.Actor
	replica *checkpointsync.Replica
}

// cluster simulates two members at different sites and the stream between them.
type cluster struct {
	east, west *member
	now        clock.Instant
}

func newCluster() *cluster {
	east := peers.Member{ID: "n1.1", Name: "n1", Site: "east"}
	west := peers.Member{ID: "n2.1", Name: "n2", Site: "west"}
	c := &cluster{}
	for _, m := range []struct {
		at   **member
		info peers.Member
	}{{&c.east, east}, {&c.west, west}} {
		actor := vclock.NewActor()
		r := checkpointsync.NewReplica(checkpointsync.ReplicaConfig{Self: m.info, Actor: actor, Limits: checkpoints.DefaultLimits()})
		r.SetMembers([]peers.Member{east, west})
		*m.at = &member{m.info, actor, r}
	}
	return c
}

// connect opens the stream and lets the members sync.
func (c *cluster) connect() error {
	c.east.replica.Connected(c.west.ID, c.west.actor)
	c.west.replica.Connected(c.east.ID, c.east.actor)
	c.now = c.now.Add(checkpointsync.DefaultInterval)
	c.east.replica.Tick(c.now)
	c.west.replica.Tick(c.now)
	return c.deliver()
}

// partition closes the stream.
func (c *cluster) partition() {
	c.east.replica.Disconnected(c.west.ID)
	c.west.replica.Disconnected(c.east.ID)
}

// deliver passes messages between the members until both are idle.
func (c *cluster) deliver() error {
	for from, to, idle := c.east, c.west, 0; idle < 2; from, to = to, from {
		message, ok := from.replica.Next(to.ID)
		if !ok {
			idle++
			continue
		}
		idle = 0
		if err := to.replica.Receive(from.ID, message); err != nil {
			return err
		}
	}
	return nil
}

// replicate runs a write, replicates it as far as currently possible, and returns its receipt.
func (c *cluster) replicate(change func(done func(peers.Receipt, error)) (cancel func())) (peers.Receipt, error) {
	var receipt peers.Receipt
	var err error
	cancel := change(func(r peers.Receipt, e error) { receipt, err = r, e })
	if e := c.deliver(); e != nil {
		return receipt, e
	}
	cancel()
	if stored, ok := errors.AsType[*peers.UnconfirmedError](err); ok {
		receipt = stored.Receipt
	}
	return receipt, err
}

// read returns the member's local view of k.
func (m *member) read(k checkpoints.Key) checkpoints.View {
	return checkpoints.NewView(k, m.replica.Store().State(k))
}
