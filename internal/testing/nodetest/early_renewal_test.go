package nodetest

import (
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// secondFault loses a site while the arbiter rejects writes for longer than a takeover takes.
func secondFault() scenario {
	cfg := TwoSites()
	cfg.EarlyRenewals = true
	return scenario{config: cfg, cost: 3, oneStore: true, run: func(c *Cluster) {
		lost, other := c.LeaderSite()
		jobs := c.startJobs(other, 16)
		c.failWrites("", faulty.Throttled)
		c.KillSite(lost)
		time.Sleep(11500 * time.Millisecond)
		c.HealArbiter()
		c.checkSurvivors(jobs)
	}}
}

func TestJobsSurviveASecondFaultDuringATakeover(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	explore(t, secondFault())
}

func TestSecondFaultNeedsEarlyRenewals(t *testing.T) {
	large(t)
	requireViolation(t, secondFault(), rules.EarlyRenewal, 0)
}

func TestRenewalsAreEarlyOnlyWhileTheyAreCheap(t *testing.T) {
	large(t)
	const early, usual, limit = 2 * time.Second, 5 * time.Second, 40
	cfg := TwoSites()
	cfg.EarlyRenewals, cfg.Configure = true, func(c *node.Config) { c.MaxClients = limit }
	cfg.Policy = `rules: [{subjects: ["cert:*"], names: ["*"], verbs: [acquire], max-percent: 100, max-ttl: 1m}]`
	bubble.Test(t, func(t *testing.T) {
		c := New(t, cfg)
		site, _ := c.LeaderSite()
		acquire := func(host, name string, ttl time.Duration) *Hold {
			h, err := c.Client(host, ClientConfig{Site: site}).Acquire(t.Context(), name, client.WithTTL(ttl))
			if err != nil {
				t.Fatal(err)
			}
			return h
		}
		expect := func(when string, h *Hold, want time.Duration) {
			t.Helper()
			time.Sleep(2 * usual)
			waitRenewal(h)
			began := time.Now()
			waitRenewal(h)
			if got := time.Since(began); got < want*8/10 || got > want*11/10 {
				t.Errorf("%s: renewed after %v, want %v", when, got, want)
			}
		}
		h := acquire("holder", "job", leases.DefaultTTL)
		began := time.Now()
		if waitRenewal(h); time.Since(began) > early*11/10 {
			t.Errorf("the first renewal came after %v, want %v", time.Since(began), early)
		}
		expect("with one client", h, early)
		expect("with a long TTL", acquire("long", "long", authority.DefaultCeiling), 3*time.Second)
		expect("in a domain", acquire("delegated", "@d/job", leases.DefaultTTL), usual)

		leader := c.Host(c.Leader())
		c.Net.Delay("holder", leader, early/3, 0)
		expect("with slow responses", h, usual)
		c.Net.Delay("holder", leader, 0, 0)

		c.handOver("fallback")
		expect("in fallback mode", h, usual)
		c.handOver("raft")
		expect("after a failback", h, early)

		for i := range limit / 4 {
			acquire(fmt.Sprint("crowd", i), fmt.Sprint("crowd/", i), leases.DefaultTTL)
		}
		expect("with many clients", h, usual)
	})
}

func TestLeasesLimitEarlyRenewals(t *testing.T) {
	large(t)
	const limit = 40
	for policy, enough := range map[string]int{"": limit / 4, twoRules: 32 * limit / 4} { // without and with TLS
		cfg := TwoSites()
		cfg.EarlyRenewals, cfg.Policy, cfg.Configure = true, policy, func(c *node.Config) { c.MaxClients = limit }
		bubble.Test(t, func(t *testing.T) {
			c := New(t, cfg)
			for n, want := range []bool{true, false} {
				k := c.Client(fmt.Sprint("holder", n), ClientConfig{})
				for i := range enough / 2 {
					if _, err := k.Acquire(t.Context(), fmt.Sprint("jobs/", n, "/", i)); err != nil {
						t.Fatal(err)
					}
				}
				time.Sleep(leases.DefaultTTL / 2)
				if info, err := k.Info(t.Context()); err != nil || info.RenewInterval > 0 != want {
					t.Errorf("%d of %d leases: got %v, %v", (n+1)*enough/2, enough, info.RenewInterval, err)
				}
			}
		})
	}
}
