package nodetest

import (
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/vclock/peers"
)

// A restarted node that cannot reach a peer is shown as unsynced in its own status, in its peers'
// status, and in the error for removing a live member.
func TestUnsyncedMemberIsReported(t *testing.T) {
	explore(t, scenario{config: twoByTwo(), cost: 20, run: func(c *Cluster) {
		c.waitSynced()
		h := c.acquireJob("holder", 20*time.Second)
		c.expect("saved", c.writer(1).put(0, h.Token(), "one", peers.All, 5*time.Second), nil)
		c.eventually("all nodes report that they are synced", func() bool {
			return c.unsyncedAt(1) == "" && c.unsyncedAt(3) == ""
		})

		c.Stop(0)
		c.Partition([]string{"n1"}, []string{"n4"})
		c.Restart(0)
		c.eventually("n1 is reported as unsynced", func() bool {
			return c.unsyncedAt(0) == "n1" && c.unsyncedAt(1) == "n1"
		})
		c.eventually("n1 is waiting only for n4", func() bool {
			own := c.Node(0).Status().JobState
			return !own.Synced && strings.Join(own.Unsynced, " ") == "n4" &&
				strings.Join(own.Checkpoints.Disconnected, " ") == "n4" && own.Connected == 2
		})
		if other := c.Node(1).Status().JobState; !other.Synced || other.Checkpoints.Keys != 1 ||
			other.Checkpoints.Bytes == 0 || other.Opened == 0 {
			c.Violationf("unexpected status of n2: %+v", other)
		}

		if leader := c.Leader(); leader == 1 || leader == 2 { // these nodes can reach n1
			other := c.Host(3 - leader)
			if err := c.forwardRemove(leader, (leader+1)%c.Size(), other); err == nil ||
				!strings.Contains(err.Error(), "n1 is not synced yet") {
				c.Violationf("remove %s: got %v, want an error that names the unsynced member", other, err)
			}
		}
		c.HealAll()
		c.eventually("n1 is synced", func() bool { return c.unsyncedAt(1) == "" && c.Node(0).Status().JobState.Synced })
	}})
}

// unsyncedAt returns the members that node i reports as unsynced.
func (c *Cluster) unsyncedAt(i int) string {
	var names []string
	for _, m := range c.Node(i).Status().Members {
		if m.Unsynced {
			names = append(names, m.Name)
		}
	}
	return strings.Join(names, " ")
}
