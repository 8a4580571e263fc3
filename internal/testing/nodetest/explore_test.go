package nodetest

import (
	"cmp"
	"runtime/debug"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(300) // scenarios allocate heavily but keep little
	goleak.VerifyTestMain(m)
}

// scenario is a randomized sequence of faults and requests. run must report violations with
// Violationf, not t.Fatal, so that it can also be used with a rule disabled.
type scenario struct {
	config Config
	run    func(c *Cluster)
	// minCounts is the minimum average activity per seed. An idle history would prove nothing.
	minCounts history.Counts
	// cost is the relative run time, by which the number of seeds is divided. 0 means 1.
	cost uint64
	// oneStore excludes the scenario from the runs over a replicated arbiter, because it uses Cluster.arbiter.
	oneStore bool
}

func (s scenario) scale(seeds uint64) uint64 { return max(seeds/max(s.cost, 1), 1) }

// seeds returns the number of seeds for a scenario of cost 1.
func seeds(t *testing.T) uint64 {
	if race.Enabled {
		return tier.Seeds(t, 1, 100)
	}
	return tier.Seeds(t, tier.Sample[uint64](1, 3), 100)
}

// searchLimit is the number of seeds to try when looking for a particular outcome.
const searchLimit = 50

// large keeps a slow test out of the fast tier.
func large(t *testing.T) {
	t.Helper()
	tier.Require(t, tier.Integration)
}

// play runs a scenario in virtual time.
func (s scenario) play(t *testing.T, seed uint64, set rules.Set) *Cluster {
	t.Helper()
	cfg := s.config
	cfg.Seed, cfg.Rules = seed, cmp.Or(set, cfg.Rules)
	var c *Cluster
	completed := false
	bubble.Test(t, func(t *testing.T) {
		c = New(t, cfg)
		s.run(c)
		completed = true
	})
	if !completed {
		t.Fatalf("scenario did not complete with seed %d", seed)
	}
	return c
}

// verify runs a scenario with its configured rules and fails the test on any violation.
func (s scenario) verify(t *testing.T, seed uint64) *Cluster {
	t.Helper()
	c := s.play(t, seed, rules.Set{})
	if err := c.Check(time.Minute); err != nil {
		t.Fatalf("%v\n%s", err, c.Schedule())
	}
	return c
}

// explore runs a scenario with several seeds and fails on any violation. A small sample can miss
// minCounts by chance, so it adds seeds until the average is reached or the search limit is hit.
func explore(t *testing.T, s scenario) {
	t.Parallel()
	var all, want history.Counts
	n := s.scale(seeds(t))
	for seed := uint64(0); seed < n || below(all, want) && seed < searchLimit; seed++ {
		c := s.verify(t, seed)
		add(&all, c.History.History().Counts())
		add(&want, s.minCounts)
	}
	if t.Logf("totals: %+v", all); below(all, want) {
		t.Errorf("too little activity: want at least %+v", want)
	}
	// Scenarios under random load also run over a replicated arbiter. In the soak tier, all do.
	selected := s.minCounts != history.Counts{} && s.cost <= 10 || tier.Enabled(tier.Soak)
	if selected && s.config.Arbiter != nil && s.config.Stores == nil && !s.oneStore && !race.Enabled {
		for seed := range s.scale(seeds(t) / 3) {
			s.replicated().verify(t, seed)
		}
	}
}

// replicated returns the scenario with three stores, of which one at a time is faulty.
func (s scenario) replicated() scenario {
	trip, run := max(s.config.ArbiterRoundTrip, 2*time.Millisecond), s.run
	for _, site := range []string{"x", "y", "z"} {
		s.config.Stores = append(s.config.Stores, StoreConfig{site, trip, trip})
	}
	s.run = func(c *Cluster) {
		stop := make(chan struct{})
		var faults sync.WaitGroup
		faults.Go(func() { c.disturbStores(stop) })
		defer faults.Wait()
		defer close(stop)
		run(c)
	}
	return s
}

// requireViolation checks that the scenario detects a disabled rule. It starts at a seed known to
// do so. A seed does not fix goroutine scheduling, so it continues with further seeds if necessary.
func requireViolation(t *testing.T, s scenario, off rules.Rule, first uint64) {
	race.SkipSlow(t)
	t.Parallel()
	for seed := first; seed < first+searchLimit; seed++ {
		c := s.play(t, seed, rules.Without(off))
		if err := c.Check(time.Minute); err != nil {
			t.Logf("expected violation: %v\n%s", err, c.Schedule())
			return
		}
	}
	t.Errorf("no violation in %d seeds with the rule disabled", searchLimit)
}

func below(got, want history.Counts) bool {
	return got.Events < want.Events || got.Grants < want.Grants || got.Rejections < want.Rejections ||
		got.Renewals < want.Renewals || got.Releases < want.Releases || got.NoResponse < want.NoResponse ||
		got.Transfers < want.Transfers || got.Breaks < want.Breaks
}

func add(sum *history.Counts, c history.Counts) {
	sum.Events += c.Events
	sum.Grants += c.Grants
	sum.Rejections += c.Rejections
	sum.Renewals += c.Renewals
	sum.Releases += c.Releases
	sum.Transfers += c.Transfers
	sum.Breaks += c.Breaks
	sum.NoResponse += c.NoResponse
}
