package sim

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// ceilingState is the lessor's part in maintaining the TTL ceiling (rule W5 of
// docs/design/protocol.md). The lessor is the part of a Raft leader that serves leases.
//
// The ceiling is a value in the arbiter's root register that no lease's TTL exceeds. A node that
// takes over from the Raft leader may not know the current leases. It waits for that long before it
// grants new ones, so that they have all expired or been reclaimed. A ceiling that is too low is thus
// unsafe, and one that is too high prolongs an outage.
//
// The lessor only says which ceiling it wants. The authority state machine writes it. To raise the
// ceiling, the lessor holds back the grant that needs it until the write is confirmed. To lower it,
// the lessor first stops granting longer TTLs, and asks for the lower value afterwards.
//
// rules.On is always true, except in the tests that disable rules.CeilingRaised or
// rules.CeilingLowered to show that both halves are needed.
type ceilingState struct {
	wantedTTL  time.Duration // longest TTL that waits for a higher ceiling, or 0 if none does
	slackSince Time          // since when the ceiling has been higher than needed, or 0 if it is not
	loweringTo time.Duration // the coming lower ceiling, or 0 if the ceiling is not being lowered

	// TTLs of the grants that have been proposed and are not in the table yet.
	proposedTTLs [numNames]time.Duration // from each name's queue, or 0
	domainTTLs   []time.Duration         // of the domain, which has no queue; oldest first
}

func (c *ceilingState) lowering() bool { return c.loweringTo != 0 }

// setProposedTTL records the TTL of a name's grant in flight, at the ceiling's resolution.
func (c *ceilingState) setProposedTTL(name int, ttl time.Duration) {
	c.proposedTTLs[name] = ttl.Truncate(time.Millisecond)
}

// clearProposedTTL records that a name has no grant in flight.
func (c *ceilingState) clearProposedTTL(name int) { c.proposedTTLs[name] = 0 }

// admitTTL reports whether ttl may be granted now. If not, it asks for a higher ceiling.
func (le *lessor) admitTTL(ttl time.Duration) bool {
	n := le.node
	if !n.sim.rules.On(rules.CeilingRaised) {
		return true
	}

	aboveComingCeiling := le.lowering() && ttl > le.loweringTo
	if ttl <= n.machine.Ceiling() && !aboveComingCeiling {
		return true
	}

	if le.wantedTTL < ttl {
		le.wantedTTL = ttl
		n.scheduleDrive()
	}
	return false
}

// desiredCeiling returns the ceiling that the root register should hold. It follows the longest TTL
// in use, rising at once and dropping after a delay. The node calls it before every step of the
// authority state machine, and each call may advance the lowering by one stage.
//
// For example, the ceiling is 40s and the longest TTL drops to 20s. The first call notes the time.
// Half an authority lease (Sim.lease) later, a call sets loweringTo, so that admitTTL holds back TTLs
// above 20s. The next call returns 20s.
func (le *lessor) desiredCeiling() time.Duration {
	n := le.node
	s := n.sim

	// This is the register's value as last seen. n.machine.Ceiling is the limit that grants may rely
	// on.
	current := n.root.Ceiling()

	needed := max(le.longestTTLInUse(), le.wantedTTL)
	if le.wantedTTL <= n.machine.Ceiling() {
		le.wantedTTL = 0 // it fits now
	}
	if !s.rules.On(rules.CeilingRaised) {
		needed = min(needed, current)
	}

	if needed >= current {
		le.slackSince = 0
		le.loweringTo = 0
		return needed
	}

	// The ceiling is higher than needed. Note the time, wait in case that changes, stop admitting
	// longer TTLs, and only then ask for the lower value.
	switch {
	case le.slackSince == 0:
		le.slackSince = s.now
	case le.lowering() && le.loweringTo >= needed:
		return le.loweringTo
	case s.now-le.slackSince >= s.lease/2:
		le.loweringTo = needed
	}
	return current
}

// longestTTLInUse returns the longest TTL in the table or on its way there, but at least the
// cluster's minimum ceiling.
func (le *lessor) longestTTLInUse() time.Duration {
	s := le.node.sim
	longest := s.params.MinGrace()
	if !s.rules.On(rules.CeilingLowered) {
		return longest
	}

	longest = max(longest, le.server.table.MaxTTL())
	for _, ttl := range le.domainTTLs {
		longest = max(longest, ttl)
	}
	for _, ttl := range le.proposedTTLs {
		longest = max(longest, ttl)
	}
	return longest
}
