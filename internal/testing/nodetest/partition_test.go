package nodetest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
)

// siteLoad is a job and a probing client at one site.
type siteLoad struct {
	job   *Job
	probe *Client
}

func (c *Cluster) startSiteLoad(site string) siteLoad {
	return siteLoad{
		c.StartJob("job-"+site, ClientConfig{Site: site}),
		c.Client("probe-"+site, ClientConfig{Site: site, Nodes: c.NodesAt(site)}),
	}
}

// grant acquires and releases a free name within limit, and returns how long the acquire took.
func (l siteLoad) grant(limit time.Duration) time.Duration {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	began := time.Now()
	h, err := l.probe.Acquire(ctx, fmt.Sprint(l.probe.Name, "-", began.UnixMilli()))
	took := time.Since(began)
	if err != nil {
		l.probe.cluster.Violationf("%s got no grant within %v: %w", l.probe.Name, limit, err)
	} else {
		h.Release(ctx)
	}
	return took
}

// grantUntil requires prompt grants until done returns true, and logs the times.
func (l siteLoad) grantUntil(desc string, limit time.Duration, done func() bool) {
	c, began := l.probe.cluster, time.Now()
	var slowest time.Duration
	c.eventually(desc, func() bool {
		if time.Since(began) > time.Minute {
			c.t.Fatalf("timed out waiting until %s\n%s", desc, c.Schedule())
		}
		slowest = max(slowest, l.grant(limit))
		time.Sleep(500 * time.Millisecond)
		return done()
	})
	c.t.Logf("%s after %v; slowest grant %v; job headroom %v", desc, time.Since(began), slowest, c.CheckJobs(l.job))
}

// splitSites partitions the sites for 90 s and checks that both keep serving.
func (c *Cluster) splitSites() map[string]siteLoad {
	loads := map[string]siteLoad{"a": c.startSiteLoad("a"), "b": c.startSiteLoad("b")}
	time.Sleep(c.between(5*time.Second, 10*time.Second))
	before, began := c.Root(), time.Now()
	c.PartitionSite("a")
	loads["a"].grant(10 * time.Second)
	loads["b"].grant(5 * time.Second)
	resumed := time.Since(began)
	for ; time.Since(began) < 90*time.Second; time.Sleep(5 * time.Second) {
		loads["a"].grant(2 * time.Second)
		loads["b"].grant(2 * time.Second)
	}
	if root := c.Root(); root.Mode != authority.Fallback || root.Epoch != before.Epoch+1 {
		c.Violationf("got %s mode in epoch %d, want one takeover since epoch %d", root.Mode, root.Epoch, before.Epoch)
	}
	if s := c.Node(0).Status().Authority; !slices.Equal(s.Partitioned, c.nodes(2, 3)) ||
		!strings.Contains(s.RebootstrapWait, "n3, n4") {
		c.Violationf("n1 reports %v as partitioned and waits because %q, want n3 and n4",
			s.Partitioned, s.RebootstrapWait)
	}
	c.t.Logf("both sites grant after %v; job headroom %v", resumed, c.CheckJobs(loads["a"].job, loads["b"].job))
	return loads
}

func (c *Cluster) inRaftMode() bool { return c.Root().Mode == authority.Raft }

func TestPartitionedSitesRecoverWhenOneDies(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for _, tt := range []struct {
		lost, kept string
		disks      bool
	}{{"a", "b", true}, {"b", "a", true}, {"a", "b", false}} {
		t.Run(fmt.Sprintf("lost=%s,disks=%v", tt.lost, tt.disks), func(t *testing.T) {
			cfg := TwoSites()
			cfg.Disks = tt.disks
			explore(t, scenario{config: cfg, cost: 10, run: func(c *Cluster) {
				kept := c.splitSites()[tt.kept]
				c.KillSite(tt.lost)
				kept.grantUntil("Raft serves", 5*time.Second, c.inRaftMode)
				c.HealAll()
				for _, i := range c.NodesAt(tt.lost) {
					c.Restart(i)
				}
				kept.grantUntil("all members are candidates", 5*time.Second, func() bool {
					return len(c.Root().Candidates) == 4
				})
				c.WaitVoters()
			}})
		})
	}
}

func TestHealedPartitionKeepsTheRaftGroup(t *testing.T) {
	large(t)
	explore(t, scenario{config: TwoSites(), cost: 10, run: func(c *Cluster) {
		group := c.Root().Group
		loads := c.splitSites()
		c.HealAll()
		loads["a"].grantUntil("Raft serves", 5*time.Second, c.inRaftMode)
		time.Sleep(leases.DefaultTTL)
		c.CheckJobs(loads["a"].job, loads["b"].job)
		if c.Root().Group != group {
			c.Violationf("the Raft group was replaced")
		}
	}})
}

func TestExcludedSiteTakesOverAfterForcedFailback(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	explore(t, scenario{config: TwoSites(), cost: 10, run: func(c *Cluster) {
		loads := c.splitSites()
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		short, stop := context.WithTimeout(ctx, 5*time.Second)
		defer stop()
		if _, err := c.Node(1).Handover(short, "raft"); !errors.Is(err, leases.ErrUnavailable) ||
			!strings.Contains(err.Error(), "n3, n4 are running") {
			c.Violationf("failback without force: got %v, want an error that names n3 and n4", err)
		}
		if _, err := c.Node(1).ForceFailback(ctx); err != nil {
			c.Violationf("forced failback: %w", err)
		}
		time.Sleep(30 * time.Second)
		c.CheckJobs(loads["a"].job)
		c.KillSite("a")
		c.t.Logf("the excluded site grants after %v", loads["b"].grant(time.Minute))
		c.WaitMode(authority.Raft)
	}})
}

func TestArbiterOutageAfterFollowerDeath(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for _, disks := range []bool{true, false} {
		t.Run(fmt.Sprint("disks=", disks), func(t *testing.T) {
			cfg := TwoSites()
			cfg.Disks = disks
			explore(t, scenario{config: cfg, cost: 10, run: func(c *Cluster) {
				site, other := c.LeaderSite()
				load, dead := c.startSiteLoad(site), c.NodesAt(other)[0]
				listed := func() bool { return slices.Contains(c.Root().Candidates, c.Host(dead)) }
				serve := func(desc string) {
					end := time.Now().Add(3 * defaults.OutageTimeout)
					load.grantUntil(desc, time.Second, func() bool { return time.Now().After(end) })
				}
				c.Crash(dead)
				load.grantUntil("the follower is dropped", time.Second, func() bool { return !listed() })
				time.Sleep(time.Second) // the leader must receive the response to that write
				if disks {              // the next leader must not list the dead follower again
					leader := c.Leader()
					c.Stop(leader)
					c.Restart(leader)
					time.Sleep(2 * defaults.OutageTimeout)
				}
				c.CutArbiter(0, 1, 2, 3)
				serve("served without the arbiter")
				c.Restart(dead)
				serve("served since the follower's return")
				c.HealArbiter()
				load.grantUntil("the follower is a candidate", time.Second, listed)

				// The stopped leader may have taken over, so a new one needs the arbiter once (S4).
				time.Sleep(defaults.OutageTimeout) // a new incarnation must become a voter first
				c.CutArbiter(0, 1, 2, 3)
				c.Stop(c.Leader())
				time.Sleep(defaults.OutageTimeout)
				if i, ok := c.Serving(); ok {
					c.Violationf("%s serves without having reached the arbiter in its term", c.Host(i))
				}
				c.HealArbiter()
				c.t.Logf("a new leader grants %v after the arbiter returns", load.grant(defaults.OutageTimeout))
			}})
		})
	}
}

// A short fault causes an election during an arbiter outage. The new leader inherits the window (W11).
func TestJobsSurviveElectionDuringArbiterOutage(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	const fault = 4 * time.Second
	outages := map[string]func(*Cluster){
		"down":      func(c *Cluster) { c.CutArbiter(0, 1, 2, 3) },
		"read-only": func(c *Cluster) { c.failWrites("", faulty.Throttled) },
		"hanging writes": func(c *Cluster) {
			c.failWrites("", faulty.Late)
			time.Sleep(2 * defaults.OutageTimeout) // until members have noticed, one may send a takeover (V30)
		},
		"silent": func(c *Cluster) {
			for i := range c.Size() {
				c.ArbiterLink(i).SetPlan(func(faulty.Call) faulty.Fault { return faulty.Fault{Kind: faulty.Late} })
			}
		},
	}
	for outage, begin := range outages {
		t.Run(outage, func(t *testing.T) {
			explore(t, scenario{config: TwoSites(), cost: 10, run: func(c *Cluster) {
				jobs := slices.Concat(c.startJobs("a", 2), c.startJobs("b", 2))
				time.Sleep(c.between(5*time.Second, 10*time.Second))
				begin(c)
				for _, disturb := range []func(leader int){
					func(leader int) { c.Pause(leader); time.Sleep(fault); c.Resume(leader) },
					func(leader int) { // its whole network fails
						c.CutArbiter(leader)
						c.Partition(c.nodes(leader), c.others(leader))
						time.Sleep(fault)
						c.HealAll()
						begin(c)
					},
					func(int) { c.PartitionSite("a"); time.Sleep(fault); c.HealAll() },
				} {
					time.Sleep(c.between(time.Second, 10*time.Second))
					leader := c.Leader()
					term := c.Node(leader).Status().Term
					disturb(leader)
					time.Sleep(leases.DefaultTTL)
					if c.Node(c.Leader()).Status().Term == term {
						c.Violationf("the fault caused no election")
					}
					c.t.Logf("job headroom %v", c.CheckJobs(jobs...))
				}
				c.startSiteLoad("b").grant(time.Second)
			}})
		})
	}
}

// A node that starts during the outage cannot promise, and the TTL ceiling is too low for the usual domain TTL.
func TestInheritedWindowAdmitsNodesAndDomains(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	cfg := TwoSites()
	cfg.Spare, cfg.Sites = 1, append(cfg.Sites, "b")
	cfg.Arbiter.MinGracePeriod = leases.DefaultTTL
	explore(t, scenario{config: cfg, cost: 10, run: func(c *Cluster) {
		jobs := []*Job{c.StartJob("job", ClientConfig{}), c.StartJob("@old/job", ClientConfig{})}
		time.Sleep(defaults.OutageTimeout)
		c.failWrites("", faulty.Throttled)
		leader := c.Leader()
		c.Pause(leader)
		time.Sleep(3 * time.Second)
		c.Resume(leader)
		c.Leader()
		c.Start(4)
		time.Sleep(leases.DefaultTTL)
		c.mustAcquire("worker", "@new/job", 5*time.Second)
		c.CheckJobs(jobs...)
	}})
}

func TestHealthyClusterSendsNoHeartbeats(t *testing.T) {
	explore(t, scenario{config: TwoSites(), cost: 10, run: func(c *Cluster) {
		time.Sleep(defaults.OutageTimeout)
		var calls atomic.Int64
		for i := range c.Size() {
			c.ArbiterLink(i).SetPlan(func(call faulty.Call) faulty.Fault {
				if strings.Contains(call.Key, "heartbeat/") {
					calls.Add(1)
				}
				return faulty.Fault{}
			})
		}
		if time.Sleep(2 * defaults.OutageTimeout); calls.Load() > 0 {
			c.Violationf("got %d heartbeat requests, want none", calls.Load())
		}
	}})
}
