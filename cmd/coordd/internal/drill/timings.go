package drill

import (
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// timings holds the timeouts of the cluster under test and the TTL of the drill's clients.
type timings struct {
	election    time.Duration
	lease       time.Duration // authority lease
	rebootstrap time.Duration
	ttl         time.Duration // of the workers and the long job
	ceiling     time.Duration // TTL ceiling
	domainTTL   time.Duration // 0 unless the drill's leases are delegated
	unevenSites bool          // losing a site can leave less than half of the voters
}

// The timings of a local cluster.
var (
	shortTimings      = newTimings(300*time.Millisecond, 2*time.Second, 3*time.Second, 0)
	productionTimings = newTimings(node.DefaultElectionTimeout, authority.DefaultLease, node.DefaultRebootstrapAfter,
		authority.DefaultCeiling)
)

// newTimings scales the default TTL like the members' timeouts, unless an election needs
// a longer one. ceiling is the cluster's TTL ceiling before the drill.
func newTimings(election, lease, rebootstrap, ceiling time.Duration) timings {
	ttl := max(timing.Scale(leases.DefaultTTL, lease, election), 8*election).Round(time.Millisecond)
	return timings{election: election, lease: lease, rebootstrap: rebootstrap, ttl: ttl, ceiling: max(ceiling, ttl)}
}

// Timings are the settings with which a drill ran.
type Timings struct {
	ElectionTimeoutMS  int64 `json:"election_timeout_ms"`
	AuthorityLeaseMS   int64 `json:"authority_lease_ms"`
	TTLMS              int64 `json:"ttl_ms"` // of the workers and the long job
	TTLCeilingMS       int64 `json:"ttl_ceiling_ms"`
	RebootstrapAfterMS int64 `json:"rebootstrap_after_ms"`
	DomainTTLMS        int64 `json:"domain_ttl_ms,omitempty"` // only in delegation drills
}

func (t timings) export() Timings {
	return Timings{
		t.election.Milliseconds(), t.lease.Milliseconds(), t.ttl.Milliseconds(), t.ceiling.Milliseconds(),
		t.rebootstrap.Milliseconds(), t.domainTTL.Milliseconds(),
	}
}

// String lists the timings and says whether they are the defaults.
func (t Timings) String() string {
	label := "Timings (not the defaults)"
	defaults := productionTimings.export()
	defaults.DomainTTLMS = t.DomainTTLMS
	if t == defaults { // it follows from the others
		label = "Timings (production defaults)"
	}

	d := func(ms int64) time.Duration { return time.Duration(ms) * time.Millisecond }
	text := fmt.Sprintf("%s: election timeout %v, authority lease %v, TTL %v, TTL ceiling %v, rebootstrap after %v",
		label, d(t.ElectionTimeoutMS), d(t.AuthorityLeaseMS), d(t.TTLMS), d(t.TTLCeilingMS), d(t.RebootstrapAfterMS))
	if t.DomainTTLMS > 0 {
		text += fmt.Sprintf(", domain TTL %v", d(t.DomainTTLMS))
	}
	return text
}

// recoveryTimeout exceeds every limit, to distinguish a slow recovery from a failed one.
func (t timings) recoveryTimeout() time.Duration {
	return max(2*t.takeoverTime()+t.rebootstrap, 30*time.Second)
}

// members returns the polling intervals and timeouts of the members.
func (t timings) members() timing.Durations { return timing.NewDurations(t.lease, t.election) }

// outage is long enough for the authority lease and the members' timeouts to expire.
func (t timings) outage() time.Duration { return 3 * t.members().OutageTimeout }

// stabilityPeriod is the time within which two losses of the quorum cause a takeover. The failback then waits for
// as long after the last one.
func (t timings) stabilityPeriod() time.Duration { return t.ceiling + t.members().StabilityMargin }

// flap returns for how long a flapping link is down and up. A cut ends the leader's term, but is too short for a
// takeover.
func (t timings) flap() (down, up time.Duration) {
	down = max(timing.Scale(time.Second, t.lease, t.election), t.election)
	return down, 2 * down
}

// deadHolderBound is the time within which a dead holder's name must be free, even if a link flaps.
func (t timings) deadHolderBound() time.Duration { return 2*t.ttl + 15*time.Second }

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
	return newLimit(t.takeoverTime(), fmt.Sprintf("takeover with a %v authority lease and a %v grace period",
		t.lease, t.ceiling))
}

// siteLoss allows for no grace period if half of the voters survive, whose logs hold every grant.
func (t timings) siteLoss() *Limit {
	if t.unevenSites {
		return t.takeover()
	}
	return newLimit(timing.Takeover(t.lease), fmt.Sprintf("takeover with a %v authority lease", t.lease))
}

// unstableQuorum allows for a cut and a failed election before the takeover.
func (t timings) unstableQuorum() *Limit {
	down, _ := t.flap()
	return newLimit(down+timing.Takeover(t.members().ElectionWait), "takeover after a failed election")
}

// delegateLoss allows for a delegate that is also the leader. The next leader restarts the domain's
// TTL and adds an authority lease to it.
func (t timings) delegateLoss() *Limit {
	election := time.Duration(t.leaderChange().MaxMS) * time.Millisecond
	return newLimit(election+leases.AddDrift(t.domainTTL+t.lease), fmt.Sprintf("%v domain TTL after a leader change",
		t.domainTTL))
}

func newLimit(limit time.Duration, reason string) *Limit {
	return &Limit{MaxMS: limit.Milliseconds(), Reason: reason}
}

// takeoverTime allows for a takeover and a full grace period.
func (t timings) takeoverTime() time.Duration {
	return timing.Takeover(t.lease) + leases.AddDrift(t.ceiling)
}
