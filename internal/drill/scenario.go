package drill

import (
	"context"
	"slices"
	"time"
)

// Scenario is one drill, as it is told to people.
type Scenario struct {
	Name        string `json:"name"`
	Description string `json:"description"` // happens
	Expected    string `json:"expected"`    // what is to be seen
	// Limit is what the design says of the time without fresh grants.
	Limit string `json:"limit"`
	// NotGuaranteed has the promises that are not made in this drill, and why.
	NotGuaranteed map[Invariant]string `json:"not_guaranteed,omitempty"`
}

// scenario is one that can be carried out.
type scenario struct {
	Scenario
	keeps time.Duration            // the keeper's TTL in a cluster of the drill's own; 0: LongTTL
	unfit func(Environment) string // why it cannot be run there; empty: it can. nil: it always can
	play  func(context.Context, *stage) error
}

func (s scenario) keeperTTL() time.Duration {
	if s.keeps != 0 {
		return s.keeps
	}
	return LongTTL
}

// Scenarios is all drills, in the order in which they are best read.
func Scenarios() (all []Scenario) {
	for _, s := range scenarios {
		all = append(all, s.Scenario)
	}
	return all
}

func find(name string) (scenario, bool) {
	i := slices.IndexFunc(scenarios, func(s scenario) bool { return s.Name == name })
	if i < 0 {
		return scenario{}, false
	}
	return scenarios[i], true
}

func names() (all []string) {
	for _, s := range scenarios {
		all = append(all, s.Name)
	}
	return all
}

// scenarios is all of them.
var scenarios = []scenario{
	leaderKilled, quorumLost, arbiterMajority, arbiterMinority, arbiterNeither, arbiterOut, arbiterThrottled,
	memoryLost, zombieWorker, planned, clockDrift,
}
