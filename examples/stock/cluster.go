package main

import (
	"errors"

	"github.com/coordd/coordd/internal/checkpointsync"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// member is one of the cluster's, with the part that keeps checkpoints alone. Whether a
// token is its lease's newest, which a whole member asks at its door, the story knows.
type member struct {
	peers.Member
	actor   vclock.Actor
	replica *checkpointsync.Replica
}

// cluster is a member in each of two sites, and the stream between them.
type cluster struct {
	east, west *member
	now        clock.Instant
}

func newCluster() *cluster {
	east := peers.Member{ID: "n1.1", Name: "n1", Site: "east"}
	west := peers.Member{ID: "n2.1", Name: "n2", Site: "west"}
	c := &cluster{}
	for _, m := range []struct {
		at **member
		is peers.Member
	}{{&c.east, east}, {&c.west, west}} {
		actor := vclock.NewActor()
		r := checkpointsync.NewReplica(checkpointsync.ReplicaConfig{Self: m.is, Actor: actor, Limits: checkpoints.DefaultLimits()})
		r.SetMembers([]peers.Member{east, west})
		*m.at = &member{m.is, actor, r}
	}
	return c
}

// connect opens the stream. The members exchange what they have.
func (c *cluster) connect() error {
	c.east.replica.Connected(c.west.ID, c.west.actor)
	c.west.replica.Connected(c.east.ID, c.east.actor)
	c.now = c.now.Add(checkpointsync.DefaultInterval)
	c.east.replica.Tick(c.now)
	c.west.replica.Tick(c.now)
	return c.settle()
}

// cut ends it.
func (c *cluster) cut() {
	c.east.replica.Disconnected(c.west.ID)
	c.west.replica.Disconnected(c.east.ID)
}

// settle carries all that the members have to say to each other.
func (c *cluster) settle() error {
	for from, to, silent := c.east, c.west, 0; silent < 2; from, to = to, from {
		message, ok := from.replica.Next(to.ID)
		if !ok {
			silent++
			continue
		}
		silent = 0
		if err := to.replica.Receive(from.ID, message); err != nil {
			return err
		}
	}
	return nil
}

// confirmed lets a change travel as far as it comes now, and says how far that is.
func (c *cluster) confirmed(change func(done func(peers.Receipt, error)) (cancel func())) (peers.Receipt, error) {
	var receipt peers.Receipt
	var err error
	cancel := change(func(r peers.Receipt, e error) { receipt, err = r, e })
	if e := c.settle(); e != nil {
		return receipt, e
	}
	cancel()
	if stored, ok := errors.AsType[*peers.UnconfirmedError](err); ok {
		receipt = stored.Receipt
	}
	return receipt, err
}

// read is what a member shows of a key.
func (m *member) read(k checkpoints.Key) checkpoints.View {
	return checkpoints.NewView(k, m.replica.Store().State(k))
}
