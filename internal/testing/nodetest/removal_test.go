package nodetest

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock/peers"
)

func twoByTwoWithDisks() Config {
	cfg := withArbiter(twoByTwo())
	cfg.Disks = true
	return cfg
}

// threeAtAzure has a fifth member, so that two are left after a removal and the loss of aws.
func threeAtAzure() Config {
	cfg := twoByTwoWithDisks()
	cfg.Nodes, cfg.Sites = 5, append(cfg.Sites, "azure")
	return cfg
}

// revokeN5 leaves n5 only its link to the arbiter, as a revoked certificate does.
func (c *Cluster) revokeN5() { c.Partition(c.nodes(4), c.nodes(0, 1, 2, 3)) }

// loseAWS crashes that site, and waits until the other members have formed a new Raft group.
func (c *Cluster) loseAWS() {
	c.t.Helper()
	old := c.Root().Group
	c.KillSite("aws")
	c.eventually("a new Raft group serves", func() bool {
		root := c.Root()
		return root.Mode == authority.Raft && root.Group != old
	})
}

func (c *Cluster) wantRemoved(i int) {
	c.t.Helper()
	c.eventually(c.Host(i)+" stops as removed", func() bool { return errors.Is(c.Node(i).Err(), node.ErrRemoved) })
}

func TestRemovedMemberStaysOutAfterSiteLoss(t *testing.T) {
	explore(t, scenario{config: threeAtAzure(), cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		h := c.acquireJob("holder", 20*time.Second)
		c.Stop(4)
		c.remove("n5")
		c.Crash(c.Leader()) // the record must outlast the leader
		for i := range 4 {
			c.Restart(i)
		}
		c.revokeN5()
		c.Restart(4)
		c.loseAWS()
		c.wantRemoved(4)
		if slices.ContainsFunc(c.Root().Members, func(m authority.Member) bool { return m.Name == "n5" }) {
			c.Violationf("n5 has returned to the member list")
		}
		if err := c.writer(1).put(4, h.Token(), "x", peers.Local, 5*time.Second); err == nil ||
			errors.Is(err, peers.ErrUnconfirmed) {
			c.Violationf("n5 stored a checkpoint: %v", err)
		}

		// A replacement has the same name, and serves in fallback mode before any leader lists it.
		c.Crash(4)
		c.Wipe(4)
		c.HealAll()
		c.eventually("n3 and n4 are voters", func() bool { return len(c.Root().Voters) == 2 })
		c.Crash(3)
		c.WaitMode(authority.Fallback)
		c.Restart(4)
		c.WaitMode(authority.Raft)
		c.eventually("the replacement is a voter", func() bool { return isVoter(c.Node(4)) })
		c.expect("the replacement", c.Node(4).Err(), nil)
	}})
}

// Members that a rebootstrap left out take a new server ID, which the cluster does not learn while they are
// cut off. Only the one that an operator removes may stop.
func TestRemovalFollowsAMemberIntoANewGroup(t *testing.T) {
	explore(t, scenario{config: threeAtAzure(), cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		old := c.serverID(4)
		c.Crash(4)
		c.loseAWS()
		c.revokeN5()
		c.Restart(4)
		c.eventually("n5 switches groups", func() bool { return c.serverID(4) != old })
		time.Sleep(10 * time.Second)
		c.expect("n5 before its removal", c.Node(4).Err(), nil)
		c.remove("n5")
		c.wantRemoved(4)
		c.Crash(4)
		c.Restart(4)
		c.wantRemoved(4)
		c.Crash(4)

		c.Restart(0)
		c.eventually(
			"n1 is a voter again",
			func() bool { return isVoter(c.Node(0)) && c.Node(0).Status().Leader != "" },
		)
		c.expect("n1", c.Node(0).Err(), nil)
	}})
}

// The read covers the same members before and after the removal, so it must not start to wait for n2.
func TestRemovalAtALostSiteKeepsCheckpointsReadable(t *testing.T) {
	explore(t, scenario{config: twoByTwoWithDisks(), cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		h := c.acquireJob("holder", 20*time.Second)
		c.expect("save", c.writer(1).put(0, h.Token(), "saved", peers.TwoSites, 5*time.Second), nil)
		c.loseAWS()
		for _, name := range c.nodes(0, 1) {
			c.remove(name)
			c.waitRemoved(name)
			time.Sleep(10 * time.Second)
			c.wantComplete("without "+name, 2, `"saved"`)
			c.waitSynced()
		}
	}})
}

// After the removal of n1, only n2 has a write that their site confirmed alone.
func TestRemovalAtALostSiteHidesNoWrite(t *testing.T) {
	explore(t, scenario{config: twoByTwoWithDisks(), cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		h, w := c.acquireJob("holder", 20*time.Second), c.writer(1)
		c.expect("old", w.put(0, h.Token(), "old", peers.All, 5*time.Second), nil)
		c.Partition(c.nodes(0, 1), c.nodes(2, 3))
		c.WaitMode(authority.Fallback)
		time.Sleep(5 * time.Second)
		c.expect("at one site", w.put(0, h.Token(), "new", peers.Auto, 30*time.Second), nil)
		c.Crash(0)
		c.Pause(1) // a crash would lose its checkpoints
		c.WaitMode(authority.Raft)
		c.HealAll()
		c.eventually("n1 is removed", func() bool { l := c.Leader(); return c.forwardRemove(l, 5-l, "n1") == nil })
		time.Sleep(10 * time.Second)
		if f, _ := c.get(2, true, 10*time.Second); f.Complete {
			c.Violationf("%s is complete, although only n2 has the last save", formatView(f.View))
		}
		c.Resume(1)
		c.eventually("the last save is restored", func() bool {
			f, _ := c.get(2, true, time.Second)
			return f.Complete && formatView(f.View) == `"new"`
		})
	}})
}
