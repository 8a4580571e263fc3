package drill

import "testing"

func TestSummarizeAggregatesRounds(t *testing.T) {
	round := func(ms int64, o Outcome) Result {
		return Result{
			Scenario: "planned", WithoutGrantsMS: ms,
			Verdicts: []Verdict{{Invariant: Authority, Outcome: o}},
			Phases: []Phase{
				{Name: "one", WithoutGrantsMS: ms, Limit: &Limit{MaxMS: 30}}, {Name: "two", WithoutGrantsMS: 1},
			},
		}
	}
	cut := round(20, Passed)
	cut.Phases = cut.Phases[:1] // this round never reached the second phase
	first := round(50, Passed)
	first.Verdicts = append(first.Verdicts, Verdict{Invariant: Schedule, Outcome: Passed}) // the others lack it
	s := Summarize([]Result{first, cut, round(10, Violated), round(30, NotGuaranteed)})
	if s.Name != "planned" || s.Description == "" {
		t.Errorf("got %+v, want the scenario's description", s.Scenario)
	}
	if s.WithoutGrants != (Spread{MedianMS: 25, MaxMS: 50}) {
		t.Errorf("got %+v, want median 25 and maximum 50", s.WithoutGrants)
	}
	if s.Verdicts[0].Outcome != Violated || !s.Failed() {
		t.Errorf("got %+v, want the worst verdict", s.Verdicts)
	}
	if all := s.AllVerdicts(); all[1].Outcome != NotTested || all[4].Outcome != Passed {
		t.Errorf("got %+v, want each verdict in the place of its invariant", all)
	}
	if len(s.Phases) != 2 || s.Phases[0].WithinLimit || !s.Phases[1].WithinLimit {
		t.Errorf("got %+v, want only the first phase over its limit", s.Phases)
	}
}

func TestWorstPhase(t *testing.T) {
	phase := func(name string, ms int64, withinLimit bool) PhaseSummary {
		return PhaseSummary{Name: name, WithoutGrants: Spread{MaxMS: ms}, WithinLimit: withinLimit}
	}
	for _, phases := range [][]PhaseSummary{
		{phase("", 1, true), phase("worst", 3, true), phase("", 2, true)},
		{phase("", 3, true), phase("worst", 1, false), phase("", 4, true)},
		{phase("", 1, false), phase("worst", 3, false), phase("", 2, false)},
	} {
		if got := (&Summary{Phases: phases}).WorstPhase(); got.Name != "worst" {
			t.Errorf("got %+v among %+v", got, phases)
		}
	}
}
