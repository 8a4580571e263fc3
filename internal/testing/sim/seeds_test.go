package sim

import (
	"fmt"
	"math"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/internal/testing/tier"
)

// seeds is which seeds are to run: those of COORDD_SIM_SEEDS, such as 1-20000, or some.
func seeds(t *testing.T) (from, to uint64) {
	t.Helper()
	from, to = 1, tier.Size[uint64](1000, 20000)
	if text := os.Getenv("COORDD_SIM_SEEDS"); text != "" {
		if n, err := fmt.Sscanf(text, "%d-%d", &from, &to); n != 2 || from > to {
			t.Fatalf("COORDD_SIM_SEEDS is %q (%v), want two numbers as in 1-20000", text, err)
		}
	}
	return from, to
}

// profileOf is what a seed is drawn by.
func profileOf(seed uint64) *Profile {
	turns := [...]string{"mixed", "leaders", "mixed", "lonely", "births", "wild", "fallen", "handed", "imported", "slow", "wild", "forced"}
	return profiles[turns[seed%uint64(len(turns))]]
}

// floors are how many steps of each kind 1,000 seeds have at least.
var floors = [stepKinds]int{
	Crash: 3000, Forget: 800, ForgetAll: 100, Pause: 3000, StallRaft: 3000, StallDriver: 1500,
	CutNodes: 2500, PartNodes: 2500, Isolate: 4000, CutArbiter: 5000, CutArbiterAll: 700,
	CutAnswers: 2000, Throttle: 1000, Slow: 2000, CutClient: 1500, IsolateClient: 1000, PauseClient: 2000, Die: 300,
	Acquire: 20000, Give: 6000, Withdraw: 1500, Transfer: 1500, Move: 2000, HandOver: 1000, Release: 2000, Hold: 150, Force: 1000,
}

// byKind has the steps by the names of their kinds.
func byKind(steps [stepKinds]int) string {
	var b strings.Builder
	for k, n := range steps {
		fmt.Fprintf(&b, "%v %d, ", StepKind(k), n)
	}
	return strings.TrimSuffix(b.String(), ", ")
}

// No schedule violates an invariant, each ends in service, and together they have some
// of everything. The schedule of a single seed, as in 17-17, is logged.
func TestSeeds(t *testing.T) {
	from, to := seeds(t)
	var total Counts
	var steps [stepKinds]int
	least, began := math.MaxInt, time.Now()
	for seed := from; seed <= to; seed++ {
		cfg := Config{Seed: seed, Profile: profileOf(seed), Tracing: from == to}
		r := Run(cfg)
		total.add(r.Counts)
		least = min(least, r.Counts.Events)
		for _, step := range r.Steps {
			steps[step.Kind]++
		}
		if cfg.Tracing {
			t.Log(strings.Join(r.Trace, "\n"))
		}
		if r.Violation != nil {
			t.Fatal(Report(cfg, Shrink(cfg, 400)))
		}
	}
	n := to - from + 1
	t.Logf("%d seeds, %v each: %+v", n, time.Since(began)/time.Duration(n), total)
	t.Logf("%d seeds, at least %d events in each; steps: %s", n, least, byKind(steps))
	if least < 200 {
		t.Errorf("got a schedule of %d events, want at least 200", least)
	}
	if n < 300 {
		return
	}
	for k, got := range steps {
		if want := int(n) * floors[k] / 1000; got < want || want == 0 {
			t.Errorf("%v: got %d in %d seeds, want at least %d", StepKind(k), got, n, want)
		}
	}
	for what, c := range map[string]struct{ got, of1000 int }{
		"elections":                             {total.Elections, 3000},
		"leadership handed on":                  {total.Ceded, 50},
		"grants by Raft":                        {total.Grants, 3000},
		"takeovers":                             {total.Takeovers, 1500},
		"forced takeovers":                      {total.Forced, 20},
		"graces":                                {total.Graces, 1000},
		"graces that ended":                     {total.GracesEnded, 1000},
		"hand-overs":                            {total.HandOvers, 200},
		"failbacks":                             {total.Failbacks, 1500},
		"imports":                               {total.Imports, 1500},
		"re-formations":                         {total.Reformations, 300},
		"reclaims taken":                        {total.Reclaimed, 500},
		"reclaims refused":                      {total.ReclaimsRefused, 5},
		"bumps":                                 {total.Bumps, 100},
		"ceilings":                              {total.Ceilings, 1000},
		"windows by unanimity":                  {total.Unanimous, 5000},
		"writes that took effect late":          {total.LateWrites, 500},
		"births by several at once":             {total.BirthsContested, 50},
		"expiries in fallback":                  {total.Expired, 500},
		"leases that were kept over a failover": {total.Kept, 100},
	} {
		if want := c.of1000 * int(n) / 1000; c.got < want {
			t.Errorf("%s: got %d in %d seeds, want at least %d", what, c.got, n, want)
		}
	}
}

// A bump may begin any greater epoch: here each is an operator's raise by several.
func TestRaises(t *testing.T) {
	var total Counts
	for seed := range uint64(120) {
		p := *profileOf(seed)
		p.Raise, p.Bump = 1+uint32(seed%7), 2
		r := Run(Config{Seed: seed, Profile: &p})
		total.add(r.Counts)
		if r.Violation != nil {
			t.Fatalf("raised by %d: %s", p.Raise, Report(Config{Seed: seed, Profile: &p}, r))
		}
	}
	if total.Bumps < 100 || total.Takeovers < 100 || total.Imports < 100 {
		t.Errorf("got %+v, want more raises, takeovers and imports", total)
	}
}

// The same seed is the same run.
func TestSameSeed(t *testing.T) {
	for seed := range uint64(24) {
		cfg := Config{Seed: seed, Profile: profileOf(seed), Tracing: true}
		one, two := Run(cfg), Run(cfg)
		if a, b := strings.Join(one.Trace, "\n"), strings.Join(two.Trace, "\n"); a != b || one.Counts != two.Counts {
			t.Errorf("seed %d: got %+v, and then %+v", seed, one.Counts, two.Counts)
		}
		if cfg.Tracing = false; Run(cfg).Counts != one.Counts {
			t.Errorf("seed %d: tracing changes the run", seed)
		}
	}
}

// A group that many incarnations of a node have left takes the next one in.
func TestManyIncarnations(t *testing.T) {
	lease := 2 * time.Second
	var steps []Step
	for i := range 100 {
		steps = append(steps, Step{At: 3*lease + time.Duration(i)*lease, Kind: Forget, A: 2, For: lease / 10})
	}
	cfg := Config{Profile: quiet(lease, 3), Steps: steps, Tracing: true}
	if r := Run(cfg); r.Violation != nil {
		t.Error(Report(cfg, r))
	}
}

// What fails is told by a short schedule.
func TestShrink(t *testing.T) {
	cfg := Config{Profile: profiles["mixed"], Rules: rules.Without(rules.TakeoverWait)}
	for ; Run(cfg).Violation == nil; cfg.Seed++ {
	}
	before := Run(cfg)
	after := Shrink(cfg, 200)
	if after.Violation == nil || after.Violation.Invariant != before.Violation.Invariant || len(after.Steps) > 10 {
		t.Errorf("got %v after %d steps, want %v after few", after.Violation, len(after.Steps), before.Violation)
	}
	if text := Report(cfg, after); !strings.Contains(text, after.Violation.What) || len(text) > 30_000 {
		t.Errorf("got a report of %d bytes: %.500s", len(text), text)
	}
}
