package main

import (
	"strings"
	"testing"
)

func TestSummaryPrefersQuietRounds(t *testing.T) {
	noisy := func(rate float64) Result { return Result{Rate: rate, BackgroundCPU: quietLimit + 1} }
	for _, tt := range []struct {
		rounds []Result
		want   float64
		quiet  bool
	}{
		{[]Result{noisy(1), noisy(2), noisy(9)}, 2, false},
		{[]Result{noisy(1), {Rate: 7, BackgroundCPU: quietLimit}, noisy(9)}, 7, true},
		{[]Result{{Rate: 7, BackgroundCPU: -2}, {Rate: 9}, noisy(1)}, 8, true},
	} {
		if m, quiet := summary(tt.rounds); m.Rate != tt.want || quiet != tt.quiet {
			t.Errorf("%v: got %v, quiet %v, want %v, quiet %v", tt.rounds, m.Rate, quiet, tt.want, tt.quiet)
		}
	}
}

func TestGoalsUsePerRoundRatios(t *testing.T) {
	g := goal{description: "pairs/s", scenario: "a", baselines: []string{"f", "g"}, value: rate, target: .5, atLeast: true}
	atMost := g
	atMost.atLeast = false
	scenarios := func(a, f, g []float64) map[string]*Scenario {
		m := map[string]*Scenario{}
		for name, rates := range map[string][]float64{"a": a, "f": f, "g": g} {
			m[name] = &Scenario{}
			for round, rate := range rates {
				if rate > 0 { // 0 stands for a failed round
					m[name].add(round, Result{Rate: rate})
				}
			}
		}
		return m
	}
	for _, tt := range []struct {
		name      string
		goal      goal
		scenarios map[string]*Scenario
		want      float64
		met, ok   bool
	}{
		{"the higher baseline is used", g, scenarios([]float64{5}, []float64{5}, []float64{10}), .5, true, true},
		{"missed", g, scenarios([]float64{4}, []float64{5}, []float64{10}), .4, false, true},
		{"at most", atMost, scenarios([]float64{6}, []float64{5}, []float64{10}), .6, false, true},
		{"within each round", g, scenarios([]float64{5, 90, 1}, []float64{10, 100, 10}, []float64{1, 1, 1}), .5, true, true},
		{"failed rounds do not count", g, scenarios([]float64{9, 4, 4}, []float64{10, 10, 10}, []float64{0, 1, 1}), .4, false, true},
		{"nothing to compare", g, scenarios([]float64{5}, nil, []float64{10}), 0, false, false},
	} {
		v, ok := tt.goal.evaluate(tt.scenarios, 3)
		if ok != tt.ok || ok && (v.Median != tt.want || v.Met != tt.met) {
			t.Errorf("%s: got %v, met %v, %v; want %v, met %v, %v", tt.name, v.Median, v.Met, ok, tt.want, tt.met, tt.ok)
		}
		if ok && strings.Contains(v.String(), "MISSED") == tt.met {
			t.Errorf("%s: got %q", tt.name, v)
		}
	}
}

func TestGoalsReferToMeasuredScenarios(t *testing.T) {
	for _, args := range [][]string{nil, {"-quick"}} {
		s, err := parse(args, t.Output())
		if err != nil {
			t.Fatal(err)
		}
		names := map[string]bool{}
		for _, c := range s.scenarios() {
			if names[c.String()] {
				t.Errorf("%q: duplicate scenario %s", args, c)
			}
			names[c.String()] = true
			if testbeds[c.testbed] == nil {
				t.Errorf("scenario %s: unknown testbed %q", c, c.testbed)
			}
		}
		for _, g := range goals {
			for _, name := range append(g.baselines, g.scenario) {
				if !names[name] {
					t.Errorf("%q: goal %q names the scenario %s, which is not measured", args, g.description, name)
				}
			}
		}
	}
}
