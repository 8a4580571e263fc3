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
	skipUnderRace(t)
	explore(t, secondFault())
}

func TestSecondFaultNeedsEarlyRenewals(t *testing.T) {
	requireViolation(t, secondFault(), rules.EarlyRenewal, 0)
}

func TestRenewalsAreEarlyOnlyWhileTheyAreCheap(t *testing.T) {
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
