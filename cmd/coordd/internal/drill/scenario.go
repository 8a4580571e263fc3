package drill

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/timing"
)

// Scenario describes a drill to users.
type Scenario struct {
	Name        string `json:"name"`
	Description string `json:"description"` // what the drill does
	Expected    string `json:"expected"`    // how the cluster should react
	// Limit is the longest expected time without new grants, such as "13.3s".
	Limit string `json:"limit"`
	// NotGuaranteed maps each invariant that does not apply in this drill to the reason.
	NotGuaranteed map[Invariant]string `json:"not_guaranteed,omitempty"`
}

// scenario is a runnable Scenario.
type scenario struct {
	Scenario
	ttl   time.Duration            // overrides the TTL and its ceiling in shortTimings
	skip  func(Environment) string // optional; returns why the drill cannot run, or ""
	limit func(timings) *Limit     // optional; its duration is prepended to Scenario.Limit
	run   func(*script)

	delegated bool // all leases are in one domain
}

// localOnly returns a skip function for a drill that cannot run on a staging cluster.
func localOnly(reason string) func(Environment) string {
	return func(env Environment) string {
		if env.staging {
			return reason
		}
		return ""
	}
}

// localTimings returns the timings of a local cluster.
func (s scenario) localTimings(production bool) timings {
	t := productionTimings
	if !production {
		t = shortTimings
		t.ttl, t.ceiling = cmp.Or(s.ttl, t.ttl), cmp.Or(s.ttl, t.ceiling)
	}
	if s.delegated {
		t.domainTTL = timing.DomainTTL(t.ttl, t.lease, t.election)
		t.ceiling = max(t.ceiling, t.domainTTL)
	}
	return t
}

// describe returns the Scenario with its limit computed for the given timings.
func (s scenario) describe(t timings) Scenario {
	if s.limit != nil {
		s.Limit = fmt.Sprintf("%.1fs%s", float64(s.limit(t).MaxMS)/1000, s.Limit)
	}
	return s.Scenario
}

// Scenarios returns all drills in presentation order, with the limits of a local cluster.
func Scenarios() (all []Scenario) {
	for _, s := range scenarios {
		all = append(all, s.describe(s.localTimings(false)))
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

var scenarios = []scenario{
	leaderKilled, quorumLost, cloudLost, arbiterMajority, arbiterMinority, arbiterNeither, linkFlapping,
	arbiterOut, arbiterThrottled, memoryLost, zombieWorker, planned, clockDrift,
	delegateKilled, delegatePaused, delegatePartitioned, delegateRestarted, delegateTakeover,
}
