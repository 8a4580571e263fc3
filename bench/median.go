package main

import (
	"slices"

	"github.com/coordd/coordd/bench/internal/harness"
)

// quietLimit is the highest background CPU use, in percent, at which a round counts as quiet.
const quietLimit = 10

// Scenario holds all measurements of one scenario.
type Scenario struct {
	Name        string   `json:"name"`
	Description string   `json:"description"`
	Workers     int      `json:"workers"`
	Quiet       bool     `json:"quiet"` // some round was quiet, and Median uses only quiet rounds
	Median      Result   `json:"median"`
	Rounds      []Result `json:"rounds"`
	Failed      []string `json:"failed,omitempty"` // errors of failed rounds

	scenario scenario
	byRound  map[int]Result
}

func (c *Scenario) add(round int, r Result) {
	if c.byRound == nil {
		c.byRound = map[int]Result{}
	}
	c.byRound[round] = r
	c.Rounds = append(c.Rounds, r)
	c.Median, c.Quiet = summary(c.Rounds)
}

// summary returns the median of each field. It uses only the quiet rounds if there are any.
func summary(rounds []Result) (m Result, quiet bool) {
	quietRounds := slices.DeleteFunc(slices.Clone(rounds), func(r Result) bool { return r.BackgroundCPU > quietLimit })
	if quiet = len(quietRounds) > 0; quiet {
		rounds = quietRounds
	}
	of := func(value func(Result) float64) float64 {
		var values []float64
		for _, r := range rounds {
			values = append(values, value(r))
		}
		return harness.Median(values)
	}
	return Result{
		P50:           of(func(r Result) float64 { return r.P50 }),
		P99:           of(func(r Result) float64 { return r.P99 }),
		P999:          of(func(r Result) float64 { return r.P999 }),
		Rate:          of(func(r Result) float64 { return r.Rate }),
		ServerCPU:     of(func(r Result) float64 { return r.ServerCPU }),
		ClientCPU:     of(func(r Result) float64 { return r.ClientCPU }),
		ServerAllocs:  of(func(r Result) float64 { return r.ServerAllocs }),
		ClientAllocs:  of(func(r Result) float64 { return r.ClientAllocs }),
		BackgroundCPU: of(func(r Result) float64 { return r.BackgroundCPU }),
	}, quiet
}
