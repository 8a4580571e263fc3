package nodetest

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
)

// cloudsApart is ThreeClouds with the given round trip between any two of them.
func cloudsApart(roundTrip time.Duration) Config {
	cfg := ThreeClouds()
	cfg.SiteRoundTrip = roundTrip
	for i := range cfg.Stores {
		cfg.Stores[i].Far = roundTrip
	}
	return cfg
}

func TestGrantsResumeSoonAfterACloudIsLost(t *testing.T) {
	const limit = 4 * time.Second // the median is below 3 s

	explore(t, scenario{config: cloudsApart(30 * time.Millisecond), run: func(c *Cluster) {
		lost, other := c.LeaderSite()
		k := c.Client("probe", ClientConfig{Site: other, Nodes: c.Rand.Perm(c.Size())})
		<-c.timeGrant(k, "before", 0)
		time.Sleep(c.between(3*time.Second, 6*time.Second))

		fault := time.Now()
		c.loseProvider(lost)
		granted := <-c.timeGrant(k, "after", 0)
		if pause := granted.Sub(fault); pause > limit {
			c.Violationf("grants paused for %v, want at most %v", pause, limit)
		}
	}})
}

func TestBriefFaultsCauseNoTakeover(t *testing.T) {
	large(t)
	race.SkipSlow(t)

	faults := map[string]func(c *Cluster){
		"jitter of 200 ms": func(c *Cluster) {
			term := c.Root().Owner.Term
			c.addJitter(200 * time.Millisecond)
			time.Sleep(30 * time.Second)

			if c.Root().Owner.Term != term {
				c.Violationf("jitter caused an election")
			}
		},
		"a partition of 1 s": func(c *Cluster) {
			c.PartitionSite("a")
			time.Sleep(time.Second)
			c.HealAll()
		},
		"the leader stalls for 2 s": func(c *Cluster) {
			leader := c.Leader()
			c.Pause(leader)
			time.Sleep(2 * time.Second)
			c.Resume(leader)
		},
		"the leader crashes": func(c *Cluster) { c.Crash(c.Leader()) },
		"the stores stall for 5 s": func(c *Cluster) {
			end := time.Now().Add(5 * time.Second)
			for i := range c.Size() {
				c.ArbiterLink(i).SetPlan(func(faulty.Call) faulty.Fault {
					return faulty.Fault{Before: faulty.Delay(c.True, max(time.Until(end), 0))}
				})
			}
		},
	}

	for name, fault := range faults {
		t.Run(name, func(t *testing.T) {
			explore(t, scenario{config: cloudsApart(100 * time.Millisecond), cost: 3, run: func(c *Cluster) {
				jobs := c.startJobs("b", 2)
				epoch := c.Root().Epoch
				time.Sleep(c.between(0, 2*time.Second))

				fault(c)
				time.Sleep(2 * defaults.ElectionWait)

				if root := c.Root(); root.Epoch != epoch {
					c.Violationf("authority moved: %+v", root.History)
				}
				c.CheckJobs(jobs...)
			}})
		})
	}
}

// addJitter delays each message between the members of the two sites by up to d more.
func (c *Cluster) addJitter(d time.Duration) {
	for _, i := range c.NodesAt("a") {
		for _, j := range c.NodesAt("b") {
			c.Net.Delay(c.Host(i), c.Host(j), c.cfg.SiteRoundTrip/2, d)
			c.Net.Delay(c.Host(j), c.Host(i), c.cfg.SiteRoundTrip/2, d)
		}
	}
}

// The published costs of the stores rely on this rate.
func TestIdleClusterMakesFewStoreRequests(t *testing.T) {
	large(t)
	const seconds, perSecond = 60, 10

	explore(t, scenario{config: cloudsApart(100 * time.Millisecond), cost: 10, run: func(c *Cluster) {
		time.Sleep(10 * time.Second)

		var requests atomic.Int64
		count := func(arbiter.Store, faulty.Call) { requests.Add(1) }
		c.Store(2).Observe.Store(&count)
		time.Sleep(seconds * time.Second)

		if got := requests.Load(); got > seconds*perSecond {
			c.Violationf("got %d requests in %d s, want at most %d per second", got, seconds, perSecond)
		}
	}})
}

// crashWithHolder crashes the leader's site together with the holder of "job". It returns the two sites.
func (c *Cluster) crashWithHolder(ttl time.Duration) (lost, other string) {
	lost, other = c.LeaderSite()
	_, err := c.Client("holder", ClientConfig{Site: lost}).Acquire(c.within(time.Minute), "job", client.WithTTL(ttl))
	c.expect("acquire", err, nil)
	time.Sleep(c.between(time.Second, 3*time.Second))

	c.Partition([]string{"holder"}, c.nodes(0, 1, 2, 3))
	c.KillSite(lost)
	return lost, other
}

func (c *Cluster) restartSite(site string) {
	for _, i := range c.NodesAt(site) {
		c.Restart(i)
	}
}

// stableLeader is how long a leader must last before the first automatic failback.
const stableLeader = 25 * time.Second

func TestReturningSiteDoesNotDelayItsJob(t *testing.T) {
	large(t)
	for _, ttl := range []time.Duration{leases.DefaultTTL, authority.DefaultCeiling} {
		t.Run(fmt.Sprint(ttl), func(t *testing.T) {
			explore(t, scenario{config: TwoSites(), cost: 3, run: func(c *Cluster) {
				lost, other := c.crashWithHolder(ttl)
				fault := time.Now()
				standby := c.timeGrant(c.Client("standby", ClientConfig{Site: other}), "job", 0)

				time.Sleep(c.between(4*time.Second, 15*time.Second))
				c.restartSite(lost)
				stable := time.Now().Add(stableLeader)

				granted := <-standby
				if took, limit := granted.Sub(fault), ttl+5*time.Second; took > limit {
					c.Violationf("the job resumed after %v, want at most %v", took, limit)
				}

				c.WaitMode(authority.Raft)
				if took := min(time.Since(granted), time.Since(stable)); took > 10*time.Second {
					c.Violationf("the failback came %v after the lease had expired and Raft was stable", took)
				}
			}})
		})
	}
}

// In fallback mode, an outage of the arbiter would end every lease.
func TestLongLeaseDoesNotDelayTheFailback(t *testing.T) {
	large(t)
	explore(t, scenario{config: TwoSites(), cost: 3, run: func(c *Cluster) {
		lost, _ := c.crashWithHolder(leases.MaxTTL)
		c.WaitMode(authority.Fallback)

		c.restartSite(lost)
		time.Sleep(stableLeader + 15*time.Second)

		if mode := c.Root().Mode; mode != authority.Raft {
			c.Violationf("the cluster is still in %s mode", mode)
		}
	}})
}

func TestOperatorEndsTheWaitForHolders(t *testing.T) {
	large(t)
	explore(t, scenario{config: TwoSites(), cost: 3, run: func(c *Cluster) {
		// Only a long TTL outlasts the wait for a stable leader.
		lost, _ := c.crashWithHolder(time.Minute)
		c.WaitMode(authority.Fallback)
		c.restartSite(lost)
		time.Sleep(stableLeader + 15*time.Second)

		for i := range c.Size() {
			if text := fmt.Sprint(c.verdictAt(c.Addr(i))); !strings.Contains(text, "is renewed or expires") {
				c.Violationf("%s does not report the wait: %s", c.Host(i), text)
			}
		}

		_, err := c.Node(c.Rand.IntN(c.Size())).Handover(c.within(5*time.Second), "raft")
		c.expect("failback", err, nil)
	}})
}
