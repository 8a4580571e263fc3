package nodetest

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
)

// flappingSites fails the link between the sites with a fixed rhythm.
func flappingSites(down, up time.Duration) failingPart {
	return func(t *trial) { t.flap(t.siteLink(), period{down, up}) }
}

// wantReport checks that the status, and the journal, name a part and contain the other phrases.
func (t *trial) wantReport(part, cause string, phrases ...string) {
	if parts := t.failingParts(); !slices.Equal(parts, []string{part}) {
		t.Violationf("got the failing parts %q, want %q", parts, part)
	}

	verdict := t.verdictAt(t.Addrs()...)
	for _, phrase := range append(phrases, cause) {
		if verdict.Health != health.Degraded || !strings.Contains(verdict.String(), phrase) {
			t.Violationf("the status lacks %q, or is not degraded: %v", phrase, verdict)
		}
	}

	if journal := t.journalCounts(t.leader); !strings.Contains(fmt.Sprint(journal), cause) {
		t.Violationf("the journal lacks %q: %v", cause, journal)
	}
}

func TestEachRuleForFailingPartsIsNeeded(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()

	slowDisk := func(t *trial) {
		t.keepWriting()
		t.constantly(func() { t.SlowDisk(t.leader, 1200*time.Millisecond) }, func() { t.SlowDisk(t.leader, 0) })
	}

	for name, tc := range map[string]struct {
		rule  rules.Rule
		fail  failingPart
		check func(*trial)
	}{
		"brief failures": {rules.TakeoverFlapping, flappingSites(800*time.Millisecond, 14*time.Second), func(t *trial) {
			t.wantReport("link between a and b", "the link between a and b keeps failing", "in fallback mode")
		}},
		"long failures": {rules.FailbackStable, flappingSites(3*time.Second, 7*time.Second), nil},
		"rare failures": {rules.FailbackRelapse, flappingSites(5*time.Second, 65*time.Second), func(*trial) {
			time.Sleep(3 * time.Minute)
		}},
		"slow disk": {rules.TransferSlowDisk, slowDisk, func(t *trial) {
			t.wantReport("disk "+t.Host(t.leader), "the disk of "+t.Host(t.leader)+" is slow")
		}},
	} {
		s := underFailingPart(memberKinds()["fixed"], tc.fail, tc.check)

		t.Run(name+"/with the rule", func(t *testing.T) { explore(t, s) })
		t.Run(name+"/without", func(t *testing.T) { requireViolation(t, s, tc.rule, 0) })
	}
}

// These faults cost no quorum, so only the report shows them.
func TestStatusNamesAFailingFollowerOrStore(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()

	cfg := memberKinds()["fixed"]
	follower := func(t *trial) string { return t.Host(t.NodesAt(t.otherSite)[0]) }

	t.Run("follower", func(t *testing.T) {
		fail := func(t *trial) {
			l := t.linkOf(func(host, _ string) bool { return host == follower(t) })
			t.flap(l, period{time.Second, 5 * time.Second})
		}

		explore(t, underFailingPart(cfg, fail, func(t *trial) {
			t.wantReport("link to "+follower(t), "the link to "+follower(t)+" keeps failing")
		}))
	})

	t.Run("store", func(t *testing.T) {
		fail := func(t *trial) {
			store := t.Store(2)
			t.alternate(period{2 * time.Second, 5 * time.Second}, store.Silence, func() { store.SetFault(nil) })
		}

		explore(t, underFailingPart(cfg, fail, func(t *trial) {
			t.wantReport("store store c", "(store c) keeps failing or is slow for n1, n2, n3, n4")
		}))
	})

	t.Run("a store's link to the followers", func(t *testing.T) {
		fail := func(t *trial) {
			store := t.Store(2)
			drop := func(site string) faulty.Kind {
				if site == t.otherSite {
					return faulty.LostRequest
				}
				return faulty.None
			}

			t.alternate(period{3 * time.Second, 5 * time.Second},
				func() { store.SetFault(drop) }, func() { store.SetFault(nil) })
		}

		explore(t, underFailingPart(cfg, fail, func(t *trial) {
			members := strings.Join(t.nodes(t.NodesAt(t.otherSite)...), ", ")
			t.wantReport("store store c", "(store c) keeps failing or is slow for "+members)
		}))
	})
}

func TestSomewhatSlowerPartsCauseNoElection(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()

	for name, fail := range map[string]func(c *Cluster){
		"a round trip of 450 ms": func(c *Cluster) {
			c.Net.Impair(c.nodes(0, 1), c.nodes(2, 3), memnet.Impairment{Delay: 210 * time.Millisecond})
		},
		"a store rejects every other call": func(c *Cluster) {
			calls := faulty.Next(slices.Repeat([]faulty.Kind{faulty.Throttled, faulty.None}, 10_000)...)
			c.Store(0).SetFault(func(string) faulty.Kind { return calls(faulty.Call{}).Kind })
		},
		"the leader's disk takes 80 ms": func(c *Cluster) { c.SlowDisk(c.Leader(), 80*time.Millisecond) },
	} {
		t.Run(name, func(t *testing.T) {
			explore(t, scenario{config: memberKinds()["fixed"], cost: 10, run: func(c *Cluster) {
				owner := c.Root().Owner
				fail(c)
				c.slowestAcquire(4, time.Minute)

				if root := c.Root(); root.Owner != owner {
					c.Violationf("authority moved from %+v to %+v", owner, root.Owner)
				}
			}})
		})
	}
}

// slowestAcquire acquires free names at the given rate per second, and returns the longest that one took.
func (c *Cluster) slowestAcquire(rate int, d time.Duration) (slowest time.Duration) {
	k := c.Client(fmt.Sprint("load", c.True.Now()), ClientConfig{})

	var mu sync.Mutex // guards slowest
	var acquires sync.WaitGroup
	for i := range rate * int(d.Seconds()) {
		time.Sleep(time.Second / time.Duration(rate))

		acquires.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
			defer cancel()

			began := time.Now()
			h, err := k.Acquire(ctx, fmt.Sprint(k.Name, "/", i))
			c.expect("acquire", err, nil)

			mu.Lock()
			slowest = max(slowest, time.Since(began))
			mu.Unlock()

			if err == nil {
				briefly(h.Release)
			}
		})
	}
	acquires.Wait()

	return slowest
}

func TestLeaderStaysIfAllDisksAreSlow(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	const write = 600 * time.Millisecond

	explore(t, scenario{config: memberKinds()["fixed"], cost: 10, run: func(c *Cluster) {
		owner := c.Root().Owner
		for i := range c.Size() {
			c.SlowDisk(i, write)
		}

		c.slowestAcquire(10, 10*time.Second) // entries overlap until the first commit shows the delay
		if took := c.slowestAcquire(10, 20*time.Second); took > 3*write {
			c.Violationf("an acquire took %v, want at most three writes of %v", took, write)
		}

		if root := c.Root(); root.Owner != owner {
			c.Violationf("authority moved from %+v to %+v", owner, root.Owner)
		}
	}})
}

// No request times out, because each failure of the link is shorter than the client's timeout.
func TestClientLeavesAMemberBehindAFailingLink(t *testing.T) {
	large(t)
	race.SkipSlow(t)

	fail := func(t *trial) {
		t.handOver("fallback")

		remote := t.Client("remote", ClientConfig{Site: t.site, Nodes: t.NodesAt(t.otherSite)})
		t.wantTryAcquire(remote, "remote", nil)
		t.probes = []*probe{{Client: remote, node: -1}}

		flappingSites(1500*time.Millisecond, 2*time.Second)(t)
	}
	unpin := func(t *trial) {
		t.tasks.Go(func() {
			<-t.ctx.Done()
			_, _ = t.Node(0).Handover(t.within(time.Minute), "raft")
		})
	}

	explore(t, underFailingPart(memberKinds()["fixed"], fail, unpin))
}

// The survivors form a new group, whose failback would give the lease another TTL (V35).
func TestNewGroupDoesNotDelayALostSitesJob(t *testing.T) {
	large(t)
	race.SkipSlow(t)

	explore(t, scenario{config: memberKinds()["ephemeral"], cost: 3, run: func(c *Cluster) {
		const ttl = 3 * leases.DefaultTTL
		c.waitVoterRecord(4)

		lost, other := c.LeaderSite()
		c.CutArbiter(c.NodesAt(lost)...) // or the Close that cleans up after the crash could hand over
		c.crashWithHolder(ttl)

		fault := time.Now()
		_, err := c.Client("standby", ClientConfig{Site: other}).Acquire(c.within(3*ttl), "job")
		if took, limit := time.Since(fault), ttl+8*time.Second; err != nil || took > limit {
			c.Violationf("the job resumed after %v with %v, want at most %v", took, err, limit)
		}

		c.WaitMode(authority.Raft)
	}})
}
