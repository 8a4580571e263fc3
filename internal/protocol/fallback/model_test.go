package fallback

import (
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
)

// checkTimeout limits the search for a linearization.
const checkTimeout = 20 * time.Second

// check returns the violations in the run.
func (s *simulation) check() []string {
	violations := s.violations
	if err := s.rec.History().Check(checkTimeout); err != nil {
		violations = append(violations, err.Error())
	}
	return violations
}

// These runs are short so that rapid can shrink a failure.
func TestRandomSchedulesKeepInvariants(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		choice := rapid.IntRange(0, 1<<20)
		s := newSimulation(func(n int) int { return choice.Draw(t, "") % n }, rules.Set{})
		s.run(rapid.IntRange(100, 600).Draw(t, "steps"))
		if violations := s.check(); len(violations) > 0 {
			t.Fatal(strings.Join(violations, "\n"))
		}
	})
}

func seeded(seed uint64, set rules.Set) *simulation {
	r := rand.New(rand.NewPCG(seed, 7))
	s := newSimulation(r.IntN, set)
	s.run(3000)
	return s
}

// These longer runs must also exercise every kind of event.
func TestLongSchedulesKeepInvariants(t *testing.T) {
	if race.Enabled {
		t.Skip("single goroutine; runs without the race detector")
	}
	total := map[string]int{}
	for seed := range uint64(100) {
		s := seeded(seed, rules.Set{})
		if violations := s.check(); len(violations) > 0 {
			t.Fatalf("seed %d: %s", seed, strings.Join(violations, "\n"))
		}
		for label, n := range s.counts {
			total[label] += n
		}
	}
	for _, label := range []string{
		"acquire done", "acquire " + history.Held.String(), "acquire " + history.Unknown.String(),
		"renew done", "reclaim done", "release done", "transfer done", "withdraw done",
		"conflicts", "late writes", "takeovers", "failbacks", "handovers",
	} {
		if total[label] < 20 {
			t.Errorf("%s: %d times, want more: %v", label, total[label], total)
		}
	}
}

// Random runs rarely need KeptShardCloses or ReclaimEpoch, so schedules_test.go covers those.
func TestSimulationDetectsDisabledRules(t *testing.T) {
	if race.Enabled {
		t.Skip("single goroutine; runs without the race detector")
	}
	for name, tt := range map[string]struct {
		rule rules.Rule
		seed uint64 // known to cause a violation; the search starts here
	}{
		"OpEpoch":          {rules.OpEpoch, 63},
		"Observation":      {rules.Observation, 0},
		"Grace":            {rules.Grace, 1},
		"Sealing":          {rules.Sealing, 2},
		"ExportCurrent":    {rules.ExportCurrent, 19},
		"HandoverReclaims": {rules.HandoverReclaims, 18},
		"ShardCloses":      {rules.ShardCloses, 18},
		"MoveByRaftEpoch":  {rules.MoveByRaftEpoch, 2},
		"StampUnique":      {rules.StampUnique, 17},
	} {
		t.Run(name, func(t *testing.T) {
			for seed := tt.seed; seed < tt.seed+500; seed++ {
				if violations := seeded(seed, rules.Without(tt.rule)).check(); len(violations) > 0 {
					t.Logf("seed %d: %.300s", seed, violations[0])
					return
				}
			}
			t.Error("no violation with the rule disabled")
		})
	}
}
