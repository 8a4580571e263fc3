package sim

import (
	"fmt"
	"math"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
)

// seeds returns the range in COORDD_SIM_SEEDS, such as 1-20000, or the tier's default.
func seeds(t *testing.T) (from, to uint64) {
	t.Helper()
	from, to = 1, tier.Size(tier.Sample[uint64](200, 1000), 20000)
	if race.Enabled {
		to = 14 // enough to use every profile
	}
	if text := os.Getenv("COORDD_SIM_SEEDS"); text != "" {
		if n, err := fmt.Sscanf(text, "%d-%d", &from, &to); n != 2 || from > to {
			t.Fatalf("COORDD_SIM_SEEDS is %q (%v), want two numbers as in 1-20000", text, err)
		}
	}
	return from, to
}

func profileOf(seed uint64) *Profile {
	rotation := [...]string{
		"mixed", "leaders", "sites", "outages", "bootstraps", "randomized", "partitions", "handovers", "imports",
		"slow", "randomized", "forced", "domains", "flapping",
	}
	return profiles[rotation[seed%uint64(len(rotation))]]
}

// minSteps is the minimum number of steps of each kind per 1,000 seeds.
var minSteps = [stepKinds]int{
	Crash: 3000, Wipe: 800, WipeAll: 100, Pause: 3000, StallRaft: 3000, StallDriver: 1500,
	CutNodes: 2500, Partition: 2500, Isolate: 4000, CutArbiter: 5000, CutArbiterAll: 700,
	DropResponses: 2000, Throttle: 1000, Slow: 2000, CutClient: 1500, IsolateClient: 1000, PauseClient: 2000,
	RestartClient: 300,
	Acquire:       20000, Release: 6000, Withdraw: 1500, Transfer: 1500, MoveLeader: 2000, Handover: 1000, Unpin: 2000,
	Pin: 150, Force: 1000,
	Split: 300, Break: 300, MoveDomain: 300, ReleaseDomain: 300,
}

func formatSteps(steps [stepKinds]int) string {
	var b strings.Builder
	for k, n := range steps {
		fmt.Fprintf(&b, "%v %d, ", StepKind(k), n)
	}
	return strings.TrimSuffix(b.String(), ", ")
}

// Every schedule must keep the invariants and end with a working cluster. Together they must
// exercise every kind of event. A range of one seed, such as 17-17, logs the full trace.
func TestSeeds(t *testing.T) {
	from, to := seeds(t)
	var total Counts
	var steps [stepKinds]int
	minEvents, began := math.MaxInt, time.Now()
	for seed := from; seed <= to; seed++ {
		cfg := Config{Seed: seed, Profile: profileOf(seed), Tracing: from == to}
		r := Run(cfg)
		total.add(r.Counts)
		minEvents = min(minEvents, r.Counts.Events)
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
	t.Logf("%d seeds, at least %d events in each; steps: %s", n, minEvents, formatSteps(steps))
	if minEvents < 200 {
		t.Errorf("got a schedule of %d events, want at least 200", minEvents)
	}
	if n < 300 {
		return
	}
	for k, got := range steps {
		if want := int(n) * minSteps[k] / 1000; got < want || want == 0 {
			t.Errorf("%v: got %d in %d seeds, want at least %d", StepKind(k), got, n, want)
		}
	}
	for desc, c := range map[string]struct{ got, per1000 int }{
		"elections":                     {total.Elections, 3000},
		"leadership transfers":          {total.LeaderTransfers, 50},
		"grants by Raft":                {total.Grants, 3000},
		"takeovers":                     {total.Takeovers, 1300},
		"forced takeovers":              {total.Forced, 20},
		"grace periods":                 {total.Graces, 1000},
		"completed grace periods":       {total.GracesEnded, 1000},
		"surveys":                       {total.Surveys, 500},
		"leases found by surveys":       {total.Surveyed, 1000},
		"ops committed too late":        {total.Unacknowledged, 20},
		"breaks":                        {total.Breaks, 20},
		"handovers":                     {total.Handovers, 200},
		"failbacks":                     {total.Failbacks, 1500},
		"imports":                       {total.Imports, 1500},
		"rebootstraps":                  {total.Rebootstraps, 300},
		"accepted reclaims":             {total.Reclaimed, 400},
		"abandoned imports":             {total.Abandoned, 20},
		"rejected reclaims":             {total.ReclaimsRejected, 5},
		"bumps":                         {total.Bumps, 100},
		"ceilings":                      {total.Ceilings, 1000},
		"windows by unanimity":          {total.Unanimous, 5000},
		"writes that took effect late":  {total.LateWrites, 500},
		"delegations":                   {total.Delegations, 200},
		"grants by delegates":           {total.DelegatedGrants, 300},
		"leases handed over":            {total.Inherited, 50},
		"bootstrap conflicts":           {total.BootstrapConflicts, 50},
		"expiries in fallback":          {total.Expired, 500},
		"leases kept across a failover": {total.Kept, 100},
	} {
		if want := c.per1000 * int(n) / 1000; c.got < want {
			t.Errorf("%s: got %d in %d seeds, want at least %d", desc, c.got, n, want)
		}
	}
}

// In these runs an operator raises the epoch by up to 7 instead of each bump.
func TestEpochRaisesKeepInvariants(t *testing.T) {
	tier.Require(t, tier.Integration)
	race.SkipSlow(t)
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

func TestRunsAreDeterministic(t *testing.T) {
	race.SkipSlow(t)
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

func TestNodeRejoinsAfterManyWipes(t *testing.T) {
	lease := 2 * time.Second
	var steps []Step
	for i := range 100 {
		steps = append(steps, Step{At: 3*lease + time.Duration(i)*lease, Kind: Wipe, Node: 2, For: lease / 10})
	}
	cfg := Config{Profile: quiet(lease, 3), Steps: steps, Tracing: true}
	if r := Run(cfg); r.Violation != nil {
		t.Error(Report(cfg, r))
	}
}

func TestShrinkShortensFailingSchedule(t *testing.T) {
	race.SkipSlow(t)
	cfg := Config{Profile: profiles["mixed"], Rules: rules.Without(rules.TakeoverWait)}
	for ; Run(cfg).Violation == nil; cfg.Seed++ {
	}
	before := Run(cfg)
	after := Shrink(cfg, 200)
	if after.Violation == nil || after.Violation.Invariant != before.Violation.Invariant || len(after.Steps) > 10 {
		t.Errorf("got %v after %d steps, want %v after at most 10", after.Violation, len(after.Steps), before.Violation)
	}
	if text := Report(cfg, after); !strings.Contains(text, after.Violation.Message) || len(text) > 30_000 {
		t.Errorf("got a report of %d bytes: %.500s", len(text), text)
	}
}
