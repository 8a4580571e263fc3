package drill

import (
	"cmp"
	"slices"
)

// Summary aggregates all rounds of one drill.
type Summary struct {
	Scenario
	Timings Timings `json:"timings"`
	// WithoutGrants aggregates each round's longest time without new grants.
	WithoutGrants Spread         `json:"without_grants"`
	Phases        []PhaseSummary `json:"phases"`
	Verdicts      []Verdict      `json:"verdicts"` // the worst verdict for each invariant
	Rounds        []Result       `json:"rounds"`
}

// PhaseSummary aggregates one phase over all rounds.
type PhaseSummary struct {
	Name          string `json:"name"`
	WithoutGrants Spread `json:"without_grants"`
	Limit         *Limit `json:"limit,omitempty"`
	WithinLimit   bool   `json:"within_limit"` // true if every round met the limit, or there is none
}

// Spread is the median and maximum of a set of durations.
type Spread struct {
	MedianMS int64 `json:"median_ms"`
	MaxMS    int64 `json:"max_ms"`
}

// Failed reports whether any round failed.
func (s *Summary) Failed() bool {
	return slices.ContainsFunc(s.Rounds, func(r Result) bool { return r.Failed() })
}

// WorstPhase returns the phase with the longest time without new grants. Phases that exceeded their
// limits take precedence.
func (s *Summary) WorstPhase() (worst PhaseSummary) {
	for i, p := range s.Phases {
		longer := p.WithoutGrants.MaxMS > worst.WithoutGrants.MaxMS
		if i == 0 || !p.WithinLimit && worst.WithinLimit || p.WithinLimit == worst.WithinLimit && longer {
			worst = p
		}
	}
	return worst
}

// Summarize aggregates the rounds of one drill. rounds must not be empty.
func Summarize(rounds []Result) Summary {
	sc, _ := find(rounds[0].Scenario)
	s := Summary{Scenario: sc.describe(rounds[0].times), Timings: rounds[0].times.export(), Rounds: rounds}
	var longest []int64
	for _, r := range rounds {
		longest = append(longest, r.WithoutGrantsMS)
	}

	s.WithoutGrants = spread(longest)
	furthest := slices.MaxFunc(rounds, func(a, b Result) int { return cmp.Compare(len(a.Phases), len(b.Phases)) })
	for i := range furthest.Phases {
		s.Phases = append(s.Phases, summarizePhase(rounds, i))
	}

	for _, i := range invariants {
		if worst, ok := worstVerdict(rounds, i.Invariant); ok {
			s.Verdicts = append(s.Verdicts, worst)
		}
	}
	return s
}

// worstVerdict returns the most severe verdict on an invariant, or false if no round tested it.
func worstVerdict(rounds []Result, i Invariant) (Verdict, bool) {
	var all []Verdict
	for _, r := range rounds {
		if v, ok := findVerdict(r.Verdicts, i); ok {
			all = append(all, v)
		}
	}
	if len(all) == 0 {
		return Verdict{}, false
	}

	bySeverity := func(a, b Verdict) int { return cmp.Compare(severity(a.Outcome), severity(b.Outcome)) }
	return slices.MaxFunc(all, bySeverity), true
}

// AllVerdicts returns a verdict for every invariant, always in the same order, as a table needs.
// Those that the drill does not check have the outcome NotTested.
func (s *Summary) AllVerdicts() []Verdict {
	var all []Verdict
	for _, i := range invariants {
		v, ok := findVerdict(s.Verdicts, i.Invariant)
		if !ok {
			v = Verdict{Invariant: i.Invariant, Name: i.name, Outcome: NotTested}
		}
		all = append(all, v)
	}
	return all
}

func findVerdict(verdicts []Verdict, i Invariant) (Verdict, bool) {
	at := slices.IndexFunc(verdicts, func(v Verdict) bool { return v.Invariant == i })
	if at < 0 {
		return Verdict{}, false
	}
	return verdicts[at], true
}

// summarizePhase aggregates phase i over the rounds that reached it.
func summarizePhase(rounds []Result, i int) PhaseSummary {
	s := PhaseSummary{WithinLimit: true}
	var all []int64
	for _, r := range rounds {
		if i >= len(r.Phases) {
			continue
		}
		p := r.Phases[i]
		all = append(all, p.WithoutGrantsMS)
		s.Name, s.Limit, s.WithinLimit = p.Name, p.Limit, s.WithinLimit && p.WithinLimit()
	}
	s.WithoutGrants = spread(all)
	return s
}

// severity ranks outcomes from best to worst.
func severity(o Outcome) int {
	return slices.Index([]Outcome{Passed, NotGuaranteed, Inconclusive, Violated}, o)
}

// spread sorts all, which must not be empty.
func spread(all []int64) Spread {
	slices.Sort(all)
	n := len(all)
	return Spread{MedianMS: (all[(n-1)/2] + all[n/2]) / 2, MaxMS: all[n-1]}
}
