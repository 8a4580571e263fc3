package nodetest

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/transport"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
	"github.com/coordd/coordd/vclock/peers"
)

// A node that has come back and does not hear the other site says so itself, the others
// tell of it, and an operator who would remove a living member is warned.
func TestUnsyncedIsTold(t *testing.T) {
	explore(t, scenario{config: twoByTwo(), heavy: 20, run: func(c *Cluster) {
		c.synced()
		h := c.granted("holder", 20*time.Second)
		c.expect("saved", c.writer(1).put(0, h.Token(), "one", peers.All, 5*time.Second), nil)
		c.eventually("all say that they are synced", func() bool { return c.unsyncedAt(1) == "" && c.unsyncedAt(3) == "" })

		c.Stop(0)
		c.Partition([]string{"n1"}, []string{"n4"})
		c.Restart(0)
		c.eventually("n1 is told of as not synced", func() bool { return c.unsyncedAt(0) == "n1" && c.unsyncedAt(1) == "n1" })
		c.eventually("n1 misses n4 alone", func() bool {
			own := c.Node(0).Status().StateSync
			return !own.Synced && strings.Join(own.Unsynced, " ") == "n4" && strings.Join(own.Checkpoints.Disconnected, " ") == "n4" && own.Connected == 2
		})
		if other := c.Node(1).Status().StateSync; !other.Synced || other.Checkpoints.Keys != 1 || other.Checkpoints.Bytes == 0 || other.Opened == 0 {
			c.Broken("n2 says of itself %+v", other)
		}

		if leader := c.Leader(); leader == 1 || leader == 2 { // which hears n1
			other := c.Host(3 - leader)
			if err := c.removal(leader, other); err == nil || !strings.Contains(err.Error(), "n1 is not synced yet") {
				c.Broken("remove %s: got %v, want it refused, and who is not synced", other, err)
			}
		}
		c.HealAll()
		c.eventually("n1 is synced", func() bool { return c.unsyncedAt(1) == "" && c.Node(0).Status().StateSync.Synced })
	}})
}

// removal asks a leader to remove a member, as one that passes it on.
func (c *Cluster) removal(leader int, name string) error {
	conn, err := transport.NewClientConn(c.Addr(leader), nil, c.Net.Host("operator"))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_, err = peerv1.NewPeerClient(conn).Remove(ctx, &peerv1.RemoveRequest{ForwardedBy: c.serverID((leader + 1) % c.Size()), Name: name})
	return err
}

// unsyncedAt is the members that are not synced, as a node tells.
func (c *Cluster) unsyncedAt(i int) string {
	var names []string
	for _, m := range c.Node(i).Status().Members {
		if m.Unsynced {
			names = append(names, m.Name)
		}
	}
	return strings.Join(names, " ")
}
