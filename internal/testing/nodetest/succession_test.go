package nodetest

import (
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
)

// distantClouds is ThreeClouds with the longest round trip for which coordd arbiter check gives no warning.
func distantClouds() Config {
	cfg := ThreeClouds()
	for i := range cfg.Stores {
		cfg.Stores[i].Far = 100 * time.Millisecond
	}
	return cfg
}

// loseProvider silently cuts off a site and its store.
func (c *Cluster) loseProvider(site string) {
	c.Store(int(site[0] - 'a')).Silence()
	c.IsolateSite(site)
}

func (c *Cluster) restoreProvider(site string) {
	c.Store(int(site[0] - 'a')).SetFault(nil)
	c.HealAll()
	c.HealArbiter()
}

// pollRoot returns within 10 ms after the root register satisfies ok.
func (c *Cluster) pollRoot(ok func(authority.Root) bool) {
	for end := time.Now().Add(time.Minute); !ok(c.Root()) && time.Now().Before(end); {
		time.Sleep(10 * time.Millisecond)
	}
}

// checkSurvivors waits out a TTL and records a violation for each job that has ended.
func (c *Cluster) checkSurvivors(jobs []*Job) {
	time.Sleep(leases.DefaultTTL)
	least := leases.Forever
	for _, j := range jobs {
		c.expect(j.Name(), j.Err(), nil)
		least = min(least, j.Headroom())
	}
	c.t.Logf("least time until SIGTERM: %v", least)
}

// flap fails the leader's site for nearly as long as a takeover needs. It fails it again just after the
// next leader has written the root register, when few holders have renewed.
func flap(fail func(c *Cluster, site string)) scenario {
	return scenario{config: distantClouds(), cost: 3, run: func(c *Cluster) {
		lost, other := c.LeaderSite()
		jobs, before := c.startJobs(other, 20), c.Root().Owner
		time.Sleep(c.between(0, defaults.OutageTimeout))
		fail(c, lost)
		time.Sleep(c.between(3*time.Second, 5*time.Second))
		c.restoreProvider(lost)
		c.pollRoot(func(r authority.Root) bool { return r.Owner != before })
		time.Sleep(c.between(0, 500*time.Millisecond))
		fail(c, lost)
		c.checkSurvivors(jobs)
	}}
}

// rapidFlaps fails the leader's provider five times, each about as long as an election takes.
func rapidFlaps() scenario {
	return scenario{config: ThreeClouds(), cost: 3, run: func(c *Cluster) {
		lost, other := c.LeaderSite()
		jobs := c.startJobs(other, 10)
		time.Sleep(c.between(0, defaults.OutageTimeout))
		for range 4 {
			c.loseProvider(lost)
			time.Sleep(c.between(time.Second, 3*time.Second))
			c.restoreProvider(lost)
			time.Sleep(c.between(500*time.Millisecond, 2*time.Second))
		}
		c.loseProvider(lost)
		c.checkSurvivors(jobs)
	}}
}

// lossAfterSlowFailback stalls the log during an import, and fails the leader's provider as it ends.
var lossAfterSlowFailback = scenario{config: distantClouds(), cost: 3, run: func(c *Cluster) {
	lost, other := c.LeaderSite()
	leader, jobs := c.Leader(), c.startJobs(other, 20)
	c.handOver("fallback")
	time.Sleep(c.between(5*time.Second, 10*time.Second))
	go c.Node(leader).Handover(c.t.Context(), "raft")
	c.pollRoot(func(r authority.Root) bool { return r.Mode == authority.Importing })
	c.HoldProposals(leader)
	time.Sleep(timing.ImportLimit - c.between(300*time.Millisecond, time.Second))
	c.ReleaseProposals(leader)
	c.pollRoot(func(r authority.Root) bool { return r.Mode != authority.Importing })
	c.loseProvider(lost)
	c.checkSurvivors(jobs)
}}

// returnDuringTakeover lets Raft recover as fallback mode starts, and fails the provider again in the failback.
var returnDuringTakeover = scenario{config: distantClouds(), cost: 3, run: func(c *Cluster) {
	lost, other := c.LeaderSite()
	jobs := c.startJobs(other, 50)
	c.loseProvider(lost)
	c.pollRoot(func(r authority.Root) bool { return r.Mode == authority.Fallback })
	c.restoreProvider(lost)
	c.pollRoot(func(r authority.Root) bool { return r.Mode == authority.Importing })
	time.Sleep(c.between(0, time.Second))
	c.loseProvider(lost)
	c.checkSurvivors(jobs)
}}

func TestJobsSurviveFailuresInQuickSuccession(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for name, s := range map[string]scenario{
		"a provider flaps":           flap((*Cluster).loseProvider),
		"the link between two flaps": flap((*Cluster).PartitionSite),
		"rapid flaps":                rapidFlaps(),
		"loss after a slow failback": lossAfterSlowFailback,
		"return during a takeover":   returnDuringTakeover,
	} {
		t.Run(name, func(t *testing.T) { explore(t, s) })
	}
}

func TestFlapEndsJobsIfTakeoverWaitsForAnElection(t *testing.T) {
	large(t)
	requireViolation(t, flap((*Cluster).loseProvider), rules.TakeoverQuorumLost, 0)
}

// limitRate makes a store serve one call at a time, and perSecond calls per second on average.
func (s *Store) limitRate(perSecond time.Duration) {
	var mu sync.Mutex // guards idle
	var idle time.Time
	queue := func(arbiter.Store, faulty.Call) {
		mu.Lock()
		wait := max(time.Until(idle), 0) + (time.Second/2+rand.N(time.Second))/perSecond
		idle = time.Now().Add(wait)
		mu.Unlock()
		time.Sleep(wait)
	}
	s.Observe.Store(&queue)
}

// The survey takes about 8 s here. The first renewals must not queue behind its writes.
func TestJobsSurviveASurveyOnBusyStores(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	explore(t, scenario{config: ThreeClouds(), run: func(c *Cluster) {
		lost, other := c.LeaderSite()
		jobs := c.startJobs(other, 20)
		time.Sleep(c.between(0, defaults.OutageTimeout))
		for i := range c.stores {
			c.Store(i).limitRate(60)
		}
		c.loseProvider(lost)
		c.checkSurvivors(jobs)
		c.pollRoot(func(r authority.Root) bool { return r.GraceDone })
		for i := range c.stores {
			c.Store(i).Observe.Store(nil)
		}
		time.Sleep(5 * time.Second) // the queues drain
	}})
}

// While the arbiter rejects writes, only the current leader can serve (V29).
func TestLeaderStaysWhileArbiterIsReadOnly(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for name, prefix := range map[string]string{"every key": "", "the root register": authority.RootKey} {
		t.Run(name, func(t *testing.T) {
			explore(t, scenario{config: TwoSites(), cost: 3, oneStore: true, run: func(c *Cluster) {
				site, other := c.LeaderSite()
				jobs, leader, follower := c.startJobs(site, 4), c.Leader(), c.NodesAt(other)[0]
				time.Sleep(defaults.OutageTimeout)
				c.failWrites(prefix, faulty.Throttled)
				for range 3 {
					time.Sleep(defaults.OutageTimeout / 2)
					for _, to := range []string{"", c.Host(follower)} {
						c.expect("transfer to "+to, c.transferLeadership(leader, to), leases.ErrUnavailable)
					}
				}
				c.Partition(c.nodes(follower), c.others(follower))
				time.Sleep(3 * defaults.OutageTimeout / 2)
				c.HealAll()
				c.checkSurvivors(jobs)
				c.HealArbiter()
			}})
		})
	}
}

// The successor proves in time that it can write, although its first heartbeat takes several round trips.
func TestLeaderThatCannotWriteIsReplaced(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for name, fail := range map[string]func(c *Cluster, leader, follower int){
		"a follower is down": func(c *Cluster, leader, follower int) {
			c.rejectWrites(leader)
			c.Crash(follower)
		},
		"only its writes of the root register hang": func(c *Cluster, leader, follower int) {
			c.failWrites(authority.RootKey, faulty.LostRequest, leader)
			time.Sleep(2 * defaults.OutageTimeout)
			c.Crash(follower)
		},
		"the others get no responses": func(c *Cluster, leader, follower int) {
			c.failWrites("", faulty.LostResponse)
			c.rejectWrites(leader)
			c.Crash(follower)
		},
		"a handover stalls": func(c *Cluster, leader, _ int) {
			c.ArbiterLink(leader).SetPlan(func(call faulty.Call) (f faulty.Fault) {
				if root, err := authority.DecodeRoot(value(call.Write.Data)); err == nil &&
					root.Mode == authority.Fallback {
					f.Kind = faulty.LostRequest
					time.AfterFunc(0, func() { c.CutArbiter(leader) })
				}
				return f
			})
			_, _ = c.Node(leader).Handover(c.within(10*time.Second), "fallback")
		},
	} {
		t.Run(name, func(t *testing.T) {
			explore(t, scenario{config: distantClouds(), cost: 3, run: func(c *Cluster) {
				site, other := c.LeaderSite()
				jobs, leader := c.startJobs(site, 4), c.Leader()
				fail(c, leader, c.NodesAt(other)[0])
				time.Sleep(2 * defaults.OutageTimeout)
				if c.checkSurvivors(jobs); c.Leader() == leader {
					c.Violationf("%s still leads", c.Host(leader))
				}
				c.HealArbiter()
			}})
		})
	}
}
