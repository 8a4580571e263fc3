package nodetest

import (
	"context"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
)

// arbiterConfig returns four nodes with an arbiter, a 2s authority lease and a 3s grace period.
func arbiterConfig() Config {
	return Config{
		Nodes: 4, ElectionTimeout: 300 * time.Millisecond, RebootstrapAfter: 3 * time.Second,
		Arbiter: &setup.Settings{
			Lease: 2 * time.Second, Shards: leases.Shards{Count: 4, Bytes: 16 << 10}, MinGracePeriod: 3 * time.Second,
		},
	}
}

// mustAcquire acquires a lease with a new client, which keeps renewing it.
func (c *Cluster) mustAcquire(host, lease string, ttl time.Duration) *Hold {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	h, err := c.Client(host, ClientConfig{}).Acquire(ctx, lease, client.WithTTL(ttl))
	if err != nil {
		c.t.Fatalf("%v\n%s", err, c.Schedule())
	}
	return h
}

// waitGrantable waits until a new client can acquire a lease.
func (c *Cluster) waitGrantable(host string) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	k := c.Client(host, ClientConfig{})
	h, err := k.Acquire(ctx, "fresh", client.WithTTL(time.Second))
	if err != nil {
		c.t.Fatalf("cannot acquire a lease: %v\n%s", err, c.Schedule())
	}
	c.Logf("%s was granted token %v", host, h.Token())
	h.Release(ctx)
}

// waitSameTables waits until all nodes have applied the same ops.
func (c *Cluster) waitSameTables() {
	c.t.Helper()
	c.eventually("all nodes have the same table", func() bool {
		first := c.Node(0).Status()
		for i := range c.Size() {
			if s := c.Node(i).Status(); s.Epoch != first.Epoch || s.Revision != first.Revision ||
				s.Leases != first.Leases {
				return false
			}
		}
		return true
	})
}

// checkHeld records a violation if the lease was lost.
func (c *Cluster) checkHeld(h *Hold) {
	if err := h.Err(); err != nil {
		c.Violationf("lease with token %v was lost: %w", h.Token(), err)
	}
}

func TestLeaseSurvivesEveryAuthorityChange(t *testing.T) {
	explore(t, scenario{config: arbiterConfig(), cost: 4, run: func(c *Cluster) {
		h := c.mustAcquire("keeper", "kept", 6*time.Second)

		c.Crash(c.Leader())
		c.waitGrantable("after-leader-change")
		c.checkHeld(h)
		for i := range c.Size() {
			c.Restart(i)
		}
		c.WaitVoters()

		// Two of four nodes crash, so the quorum is lost.
		c.Crash(c.Leader())
		c.Crash(c.Leader())
		c.WaitMode(authority.Fallback)
		c.waitGrantable("in-fallback")
		c.checkHeld(h)

		// They restart without their data, so the cluster must rebootstrap.
		for i := range c.Size() {
			c.Restart(i)
		}
		c.WaitMode(authority.Raft)
		c.waitGrantable("after-failback")
		c.WaitVoters()
		c.checkHeld(h)

		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		defer cancel()
		if _, err := c.Node(c.Leader()).Handover(ctx, "fallback"); err != nil {
			c.Violationf("handover: %w", err)
		}
		c.WaitMode(authority.Fallback)
		c.waitGrantable("after-handover")
		c.checkHeld(h)
		if _, err := c.Node(0).Handover(ctx, "raft"); err != nil {
			c.Violationf("failback: %w", err)
		}
		c.WaitMode(authority.Raft)
		c.waitGrantable("at-the-end")
		c.checkHeld(h)
		c.waitSameTables()
		h.Release(ctx)
	}})
}

// All nodes lose their data. Only the holder and the arbiter survive.
func TestLeaseSurvivesLossOfAllNodes(t *testing.T) {
	explore(t, scenario{config: arbiterConfig(), cost: 4, run: func(c *Cluster) {
		h := c.mustAcquire("keeper", "kept", 8*time.Second)
		for i := range c.Size() {
			c.Crash(i)
		}
		for i := range c.Size() {
			c.Restart(i)
		}
		c.WaitMode(authority.Fallback)
		c.WaitMode(authority.Raft)
		c.waitGrantable("after")
		c.checkHeld(h)
	}})
}

func TestSafeUnderArbiterPartitions(t *testing.T) {
	cfg := arbiterConfig()
	explore(t, scenario{config: cfg, cost: 4, run: underLoad(2*time.Second, func(c *Cluster) {
		for range 3 {
			switch c.Rand.IntN(4) {
			case 0: // split in half; only one half reaches the arbiter
				a, b := c.nodes(0, 1), c.nodes(2, 3)
				c.Partition(a, b)
				c.CutArbiter(0, 1)
			case 1: // no node reaches the arbiter, so the leader needs unanimity
				c.CutArbiter(0, 1, 2, 3)
			case 2: // isolate the leader
				if leader, ok := c.Serving(); ok {
					c.Partition(c.nodes(leader), c.others(leader))
				}
			case 3: // the leader does not reach the arbiter
				if leader, ok := c.Serving(); ok {
					c.CutArbiter(leader)
				}
			}
			time.Sleep(c.between(time.Second, 12*time.Second))
			c.HealAll()
			c.HealArbiter()
			time.Sleep(c.between(time.Second, 6*time.Second))
		}
	}), minCounts: history.Counts{Grants: 5, Renewals: 3, Releases: 2}})
}

func TestGrantsContinueWithoutArbiterOrOneFollower(t *testing.T) {
	explore(t, scenario{config: arbiterConfig(), cost: 10, run: func(c *Cluster) {
		c.CutArbiter(0, 1, 2, 3)
		c.checkAvailable("no arbiter", 10*time.Second)
		c.HealArbiter()
		time.Sleep(5 * time.Second)
		leader := c.Leader()
		c.Crash((leader + 1) % c.Size())
		c.checkAvailable("a follower lost", 10*time.Second)
	}})
}

// checkAvailable acquires a lease every 100ms for d. Each acquire must succeed within 500ms.
func (c *Cluster) checkAvailable(host string, d time.Duration) {
	k := c.Client(host, ClientConfig{})
	k.connect()
	for end := c.True.Now().Add(d); c.True.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 500*time.Millisecond)
		h, err := k.Acquire(ctx, "fresh", client.WithTTL(time.Second))
		cancel()
		if err != nil {
			c.Violationf("%s: cannot acquire a lease: %w", host, err)
			return
		}
		h.Release(context.Background())
	}
}

// The leader is killed at a random point of an adoption under load.
func TestAdoptionSurvivesRandomLeaderCrash(t *testing.T) {
	explore(t, scenario{config: unadopted(), cost: 4, run: func(c *Cluster) {
		held := []*Hold{c.mustAcquire("keeper", "kept", 6*time.Second)}
		l := startLoad(c, 4, 2, 2*time.Second)
		time.Sleep(2 * time.Second) // let every voter report that it can reach the arbiter
		killed := make(chan bool, 1)
		time.AfterFunc(c.between(0, 60*time.Millisecond), func() {
			leader, ok := c.leading()
			if ok {
				c.Crash(leader)
			}
			killed <- ok
		})
		c.adopt()
		if !<-killed {
			c.Violationf("there was no leader to kill")
		}
		c.WaitMode(authority.Raft)
		for i := range c.Size() {
			c.Restart(i)
		}
		c.WaitVoters()
		c.waitGrantable("adopted")
		c.checkTokens(held)
		throughTakeover(c, held)
		l.end()
	}})
}

// leading returns the Raft leader with the highest term, whether or not it is serving.
func (c *Cluster) leading() (leader int, ok bool) {
	var newest uint64
	for i := range c.Size() {
		if n := c.Node(i); n != nil {
			if s := n.Status(); s.Leader == s.Node && s.Term > newest {
				leader, newest = i, s.Term
			}
		}
	}
	return leader, newest > 0
}

// adopt retries the adoption, across leader changes, until the root register is claimed.
func (c *Cluster) adopt() {
	c.t.Helper()
	c.eventually("the arbiter is adopted", func() bool {
		leader, ok := c.Serving()
		n := c.Node(leader)
		if !ok || n == nil {
			return c.Root().Epoch > 0
		}
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		change, err := n.Adopt(ctx)
		c.Logf("%s adopts the arbiter: epoch %d, %v", c.Host(leader), change.Epoch, err)
		if err != nil { // adoption needs every voter to be up
			for i := range c.Size() {
				c.Restart(i)
			}
			time.Sleep(500 * time.Millisecond)
		}
		return err == nil || c.Root().Epoch > 0
	})
}

// After losing all disks, nodes must follow the root register although Bootstrap is still set.
func TestAdoptedClusterSurvivesLossOfAllDisks(t *testing.T) {
	explore(t, scenario{config: unadopted(), cost: 10, run: func(c *Cluster) {
		h := c.mustAcquire("keeper", "kept", 8*time.Second)
		time.Sleep(2 * time.Second)
		c.adopt()
		c.WaitMode(authority.Raft)
		for i := range c.Size() {
			c.Crash(i)
			c.Wipe(i)
		}
		for i := range c.Size() {
			c.Restart(i)
		}
		c.WaitMode(authority.Fallback)
		c.WaitMode(authority.Raft)
		c.waitGrantable("after")
		c.checkHeld(h)
		c.WaitVoters()
		c.waitSameTables()
	}})
}
