package drill

import (
	"fmt"
	"time"

	"github.com/coordd/coordd/leases"
)

// timings holds the timeouts of the cluster under test and the TTLs of the drill's clients.
type timings struct {
	election    time.Duration
	lease       time.Duration // authority lease
	rebootstrap time.Duration
	worker      time.Duration // TTL of the workers' leases
	longJob     time.Duration // TTL of the long job's lease
	ceiling     time.Duration // TTL ceiling
}

func localTimings(ttl time.Duration) timings {
	return timings{election: electionTimeout, lease: authorityLease, rebootstrap: rebootstrapAfter, worker: workerTTL, longJob: ttl, ceiling: ttl}
}

// stagingTimings chooses TTLs that suit a cluster's timeouts. ceiling is its current TTL ceiling.
func stagingTimings(election, lease, rebootstrap, ceiling time.Duration) timings {
	t := timings{election: election, lease: lease, rebootstrap: rebootstrap}
	t.worker = max(workerTTL, 8*election)
	t.longJob = max(3*lease+MinGracePeriod, t.worker)
	t.ceiling = max(ceiling, t.longJob)
	return t
}

// recoveryTimeout exceeds every limit, to distinguish a slow recovery from a failed one.
func (t timings) recoveryTimeout() time.Duration {
	return max(2*t.takeoverTime()+t.rebootstrap, 30*time.Second)
}

// outage is long enough for the authority lease and everything that depends on it to expire.
func (t timings) outage() time.Duration { return 3 * t.lease }

// downtime keeps a staging node down long enough for the sampler to see a new leader.
func (t timings) downtime() time.Duration { return 3*t.election + 2*time.Second }

const noInterruptionText = "no interruption"

// Limits that do not depend on the cluster's timings.
var (
	noInterruption = newLimit(time.Second, "time for a client to find another node")
	handoverLimit  = newLimit(time.Second, "planned change of mode")
)

func (t timings) leaderChange() *Limit { return newLimit(3*t.election+time.Second, "leader election") }

func (t timings) takeover() *Limit {
	return newLimit(t.takeoverTime(), fmt.Sprintf("takeover with a %v authority lease and a %v grace period", t.lease, t.ceiling))
}

func newLimit(limit time.Duration, reason string) *Limit {
	return &Limit{MaxMS: limit.Milliseconds(), Reason: reason}
}

// takeoverTime allows for the authority lease to expire, one poll of the root register, a grace
// period of the TTL ceiling, and 2 s for everything else.
func (t timings) takeoverTime() time.Duration {
	return leases.AddDrift(t.lease+t.ceiling) + t.lease/10 + 2*time.Second
}
