package main

import (
	"fmt"
	"slices"

	"github.com/coordd/coordd/bench/internal/harness"
)

// goal is a target ratio between a scenario and a baseline. Both are measured close together in time,
// so that background load affects them equally.
type goal struct {
	description string
	scenario    string
	baselines   []string // the highest value among them is used
	value       func(Result) float64
	target      float64
	atLeast     bool // target is a minimum instead of a maximum
	infoOnly    bool // reported for comparison only
}

func rate(r Result) float64 { return r.Rate }
func p50(r Result) float64  { return r.P50 }

var echoes512 = []string{"baseline/stream/512", "baseline/coalesced/512"}

var goals = []goal{
	{description: "pairs/s with 512 workers ÷ the faster stream echo", scenario: "remote/memory/512", baselines: echoes512, value: rate, target: 0.35, atLeast: true},
	{description: "the same without package client", scenario: "remote/memory/session/512", baselines: echoes512, value: rate, target: 0.35, atLeast: true, infoOnly: true},
	{description: "p50 with 1 worker ÷ client + replication", scenario: "remote/memory/1", baselines: []string{"baseline/replication/1"}, value: p50, target: 4},
	{description: "the same without package client", scenario: "remote/memory/session/1", baselines: []string{"baseline/replication/1"}, value: p50, target: 4, infoOnly: true},
}

// Verdict is the result for one goal.
type Verdict struct {
	Description string    `json:"description"`
	Scenario    string    `json:"scenario"`
	Baselines   []string  `json:"baselines"`
	Target      float64   `json:"target"`
	AtLeast     bool      `json:"at_least"` // otherwise Target is a maximum
	Goal        bool      `json:"goal"`     // false if reported for comparison only
	Median      float64   `json:"median"`
	Rounds      []float64 `json:"rounds"` // the ratio within each round
	Met         bool      `json:"met"`
}

// evaluate computes the ratio for each round. It returns false if no round has all the scenarios.
func (g goal) evaluate(scenarios map[string]*Scenario, rounds int) (Verdict, bool) {
	v := Verdict{Description: g.description, Scenario: g.scenario, Baselines: g.baselines, Target: g.target, AtLeast: g.atLeast, Goal: !g.infoOnly}
	for n := range rounds {
		if ratio, ok := g.ratio(scenarios, n); ok {
			v.Rounds = append(v.Rounds, ratio)
		}
	}
	v.Median = harness.Median(v.Rounds)
	v.Met = v.Median <= g.target
	if g.atLeast {
		v.Met = v.Median >= g.target
	}
	return v, len(v.Rounds) > 0
}

func (g goal) ratio(scenarios map[string]*Scenario, round int) (float64, bool) {
	value := func(name string) (float64, bool) {
		c := scenarios[name]
		if c == nil {
			return 0, false
		}
		r, ok := c.byRound[round]
		return g.value(r), ok
	}
	measured, ok := value(g.scenario)
	if !ok {
		return 0, false
	}
	var baselines []float64
	for _, name := range g.baselines {
		baseline, ok := value(name)
		if !ok || baseline == 0 {
			return 0, false
		}
		baselines = append(baselines, baseline)
	}
	return measured / slices.Max(baselines), true
}

func (v Verdict) String() string {
	sign, status := "≤", "met"
	if v.AtLeast {
		sign = "≥"
	}
	switch {
	case !v.Goal:
		status = "for comparison"
	case !v.Met:
		status = "MISSED"
	}
	return fmt.Sprintf("%s: %s: %.2f (from %.2f to %.2f; goal %s %.2f): %s",
		v.Scenario, v.Description, v.Median, slices.Min(v.Rounds), slices.Max(v.Rounds), sign, v.Target, status)
}
