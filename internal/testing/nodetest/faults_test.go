package nodetest

import (
	"testing"
	"time"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/node"
)

// between returns a random duration in [from, to).
func (c *Cluster) between(from, to time.Duration) time.Duration {
	return from + time.Duration(c.Rand.Int64N(int64(to-from)))
}

// others returns the hosts of all nodes except node i.
func (c *Cluster) others(i int) (hosts []string) {
	for j := range c.members {
		if j != i {
			hosts = append(hosts, c.Host(j))
		}
	}
	return hosts
}

// underLoad runs workers that compete for two names before, during and after the faults.
func underLoad(ttl time.Duration, faults func(c *Cluster)) func(*Cluster) {
	return func(c *Cluster) {
		l := startLoad(c, 6, 2, ttl)
		time.Sleep(c.between(0, 2*ttl))
		faults(c)
		c.HealAll()
		time.Sleep(2*ttl + 5*time.Second)
		l.end()
	}
}

var someEvents = history.Counts{Grants: 5, Renewals: 5, Releases: 2}

// Links to nodes and clients are cut in one or both directions, and connections are reset.
func TestSafeUnderPartitions(t *testing.T) {
	explore(t, scenario{
		config: Config{ElectionTimeout: 500 * time.Millisecond},
		run: underLoad(3*time.Second, func(c *Cluster) {
			for range 6 {
				i := c.Rand.IntN(c.Size())
				if leader, ok := c.Serving(); ok && c.Rand.IntN(2) == 0 {
					i = leader
				}
				switch c.Rand.IntN(4) {
				case 0:
					c.Partition([]string{c.Host(i)}, c.others(i))
				case 1:
					for _, o := range c.others(i) {
						c.Cut(c.Host(i), o)
					}
				case 2:
					client := c.someClient()
					c.Cut(c.Host(i), client)
					if c.Rand.IntN(2) == 0 {
						c.Cut(client, c.Host(i))
					}
				case 3:
					for _, o := range append(c.others(i), c.someClient()) {
						c.Logf("break %s - %s", c.Host(i), o)
						c.Net.Break(c.Host(i), o)
					}
				}
				time.Sleep(c.between(0, 3*time.Second))
				if c.Rand.IntN(3) > 0 {
					c.HealAll()
					time.Sleep(c.between(0, 2*time.Second))
				}
			}
		}),
		minCounts: someEvents,
	})
}

// someClient returns the host of one of the six newest clients.
func (c *Cluster) someClient() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.clients[len(c.clients)-1-c.Rand.IntN(min(6, len(c.clients)))].Name
}

func TestSafeWithPausedFollower(t *testing.T) {
	explore(t, scenario{
		run: underLoad(3*time.Second, func(c *Cluster) {
			for range 3 {
				i := (c.Leader() + 1 + c.Rand.IntN(c.Size()-1)) % c.Size()
				c.Pause(i)
				time.Sleep(c.between(0, 6*time.Second))
				c.Resume(i)
				time.Sleep(c.between(0, 2*time.Second))
			}
		}),
		minCounts: someEvents,
	})
}

// makeFirstLeader makes node 0 the leader, with timeouts that keep it leader for 5s without a
// quorum.
func (c *Cluster) makeFirstLeader() {
	c.SetElectionTimeout(0, node.MaxElectionTimeout)
	c.Stop(0)
	c.Restart(0)
	for c.Leader() != 0 {
		time.Sleep(300 * time.Millisecond) // let node 0 catch up
		i := c.Leader()
		c.Stop(i) // transfers leadership to the first up-to-date voter
		c.Leader()
		c.Restart(i)
	}
	c.WaitVoters()
}

// A paused leader resumes after another was elected. It must neither renew nor grant. Client a
// reaches only the old leader, and b only the other nodes.
var pausedLeader = scenario{
	config: Config{ElectionTimeout: 300 * time.Millisecond},
	run: func(c *Cluster) {
		const ttl = 5 * time.Second
		c.makeFirstLeader()
		a, b := c.Client("a", ClientConfig{Nodes: []int{0}}), c.Client("b", ClientConfig{Nodes: []int{1, 2}})
		held := a.acquire(10*time.Second, ttl)
		if held == nil {
			return
		}
		c.Partition([]string{"a"}, c.others(0))
		c.Partition([]string{"b"}, c.nodes(0))
		l := startLoad(c, 3, 2, ttl)
		time.Sleep(c.between(0, ttl))
		c.Pause(0)
		go b.acquire(3*ttl, ttl)
		time.Sleep(c.between(time.Second, 5*time.Second))
		if c.Rand.IntN(4) > 0 { // hide the new term from the old leader
			c.cutAll(c.others(0), c.nodes(0))
		}
		c.Resume(0)
		a.acquire(time.Second, ttl)
		time.Sleep(c.between(ttl, 2*ttl))
		c.HealAll()
		time.Sleep(ttl)
		l.end()
	},
	minCounts: someGrants,
}

func TestSafeWithPausedLeader(t *testing.T) { explore(t, pausedLeader) }
func TestPausedLeaderNeedsQuorumCheck(t *testing.T) {
	requireViolation(t, pausedLeader, rules.QuorumCheck, 0)
}

func TestSafeWithStalledDisk(t *testing.T) {
	explore(t, scenario{
		config: Config{ElectionTimeout: 500 * time.Millisecond},
		run: underLoad(3*time.Second, func(c *Cluster) {
			i := c.Leader()
			if c.Rand.IntN(3) == 0 {
				i = (i + 1) % c.Size()
			}
			c.StallDisk(i)
			time.Sleep(c.between(0, 4*time.Second))
			if c.Rand.IntN(2) == 0 {
				c.UnstallDisk(i) // the blocked write completes
			}
			select {
			case <-c.Node(i).Done():
				c.Logf("%s has stopped: %v", c.Host(i), c.Node(i).Err())
				c.Crash(i)
				time.Sleep(c.between(0, 2*time.Second))
				c.Restart(i)
			default:
				c.UnstallDisk(i)
			}
		}),
		minCounts: someEvents,
	})
}

func TestSafeUnderCrashesAndDiskLoss(t *testing.T) {
	explore(t, scenario{
		config: Config{ElectionTimeout: 500 * time.Millisecond},
		run: underLoad(3*time.Second, func(c *Cluster) {
			for range 3 {
				i := c.Rand.IntN(c.Size())
				if c.Rand.IntN(2) == 0 {
					i = c.Leader()
				}
				if c.Rand.IntN(4) == 0 {
					c.Stop(i)
				} else {
					c.Crash(i)
				}
				if c.Rand.IntN(4) == 0 {
					c.Wipe(i) // it rejoins as a new incarnation
				}
				time.Sleep(c.between(0, 3*time.Second))
				c.Restart(i)
				// Wiping a second node before this one votes again would lose the quorum.
				c.WaitVoters()
				time.Sleep(c.between(0, 2*time.Second))
			}
		}),
		minCounts: someEvents,
	})
}

// Renewals are not replicated, so a new leader must give every lease a full TTL.
var leaderChange = scenario{
	config: Config{ElectionTimeout: 300 * time.Millisecond},
	run: underLoad(5*time.Second, func(c *Cluster) {
		for range 2 {
			i := c.Leader()
			if c.Rand.IntN(2) == 0 {
				c.Stop(i)
			} else {
				c.Crash(i)
			}
			time.Sleep(c.between(0, 2*time.Second))
			c.Restart(i)
			time.Sleep(c.between(time.Second, 4*time.Second))
		}
	}),
	minCounts: someEvents,
}

func TestSafeAcrossLeaderChanges(t *testing.T) { explore(t, leaderChange) }
func TestLeaderChangeNeedsNewTermDeadlines(t *testing.T) {
	requireViolation(t, leaderChange, rules.NewTermDeadlines, 0)
}

func TestSafeUnderClockDrift(t *testing.T) {
	explore(t, scenario{
		config: Config{ElectionTimeout: 500 * time.Millisecond},
		run: func(c *Cluster) {
			for i := range c.Size() {
				c.SkewClock(i, 1+(c.Rand.Float64()-0.5)*0.01)
			}
			underLoad(3*time.Second, func(c *Cluster) {
				i := c.Leader()
				c.Crash(i)
				time.Sleep(c.between(0, 3*time.Second))
				c.Restart(i)
			})(c)
		},
		minCounts: someEvents,
	})
}
