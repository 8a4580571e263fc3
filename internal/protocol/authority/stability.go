package authority

import (
	"cmp"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases/clock"
)

// A link that keeps failing is worse for Raft than one that stays down. Each failure ends the
// leader's term, and pauses grants for an election. Each new term also gives every lease a full TTL,
// so the lease of a dead holder never ends. Fallback mode, in which every node serves from the
// arbiter, needs no link between the nodes. This file decides when to prefer it:
//
//   - If leaders keep losing their quorum, the cluster leaves Raft mode (V38).
//   - It returns only once a leader has lasted for a while (V39).
//   - That wait doubles each time a return soon ends in another takeover (V40).
//
// These rules only make a node skip or delay a step, so safety does not depend on them, and the
// nodes need not agree. Nothing is stored: a node that restarts hears of the losses from its peers.

// QuorumLoss records that a running leader stepped down, because most voters did not respond to it.
// A crash of the leader or a transfer of leadership is no such loss.
type QuorumLoss struct {
	At     clock.Instant // by the clock of the node that holds this value
	Leader string
	Silent []string // names of the voters that did not respond
}

// maxStableDoublings limits the wait for a stable leader to 400 s by default.
const maxStableDoublings = 4

// stabilityPeriod returns the time within which two losses make the quorum unstable, which is also
// how long it then stays so. It exceeds the longest TTL by enough that a lease can expire between
// any losses that are further apart. Very long TTLs do not count, or one such lease would turn
// losses from long ago into a takeover.
func (m *Machine) stabilityPeriod() time.Duration {
	return min(m.root.Ceiling(), m.root.Params.MaxAwaitedTTL()) + m.durations.StabilityMargin
}

// Instability returns the latest loss of the quorum, and whether the quorum is unstable.
func (m *Machine) Instability(now clock.Instant) (latest QuorumLoss, unstable bool) {
	losses := m.node.QuorumLosses
	if len(losses) == 0 {
		return QuorumLoss{}, false
	}

	period := m.stabilityPeriod()
	latest = slices.MaxFunc(losses, func(a, b QuorumLoss) int { return cmp.Compare(a.At, b.At) })
	if now.Sub(latest.At) >= period {
		return latest, false
	}

	// One failure of a link can end two terms, because its connections recover at different times.
	repeated := slices.ContainsFunc(losses, func(earlier QuorumLoss) bool {
		gap := latest.At.Sub(earlier.At)
		return m.durations.ElectionWait <= gap && gap <= period
	})

	return latest, repeated
}

// leavesRaft reports whether this node wants a takeover, although Raft may have a leader (V38). A
// leader then lets its window close.
func (m *Machine) leavesRaft(now clock.Instant) bool {
	if !m.on(rules.TakeoverFlapping) || m.root.Mode != Raft { // m.on is always true outside tests
		return false
	}

	// Losses from before the last failback cannot undo it, because an operator may have asked for it.
	latest, unstable := m.Instability(now)
	if !unstable || latest.At.Before(m.epochFrom) {
		return false
	}

	return m.handover == nil && m.expectsQuickTakeover(now)
}

// expectsQuickTakeover reports whether this node could take over, and then end the grace period by a
// survey of the voters' logs. Otherwise an unstable leader serves better than none.
func (m *Machine) expectsQuickTakeover(now clock.Instant) bool {
	candidate := slices.Contains(m.root.Candidates, m.cfg.Name)
	votersRecorded := len(m.root.Voters) > 0
	writesFail := m.rejected || len(m.unresolved) > 0 || m.heartbeat.lostWrites > 0

	return candidate && votersRecorded && m.ArbiterReachable(now) && !writesFail
}

// trackTerm notes when the node's Raft term changes. It compares node with the previous state.
func (m *Machine) trackTerm(now clock.Instant, node *NodeState) {
	if node.Group != m.node.Group || node.Term != m.node.Term {
		m.termFrom = now
	}
}

// trackTakeovers follows the root register from its current version to next, and counts the
// takeovers in a row. It must run before trackFailback, which moves failbackFrom.
func (m *Machine) trackTakeovers(now clock.Instant, next *Root) {
	// An operator's request, a planned switch or a forced takeover ends the series.
	reason := next.latestReason()
	if next.Failback.Requested || next.Pinned || reason == Handover || reason == Forced {
		m.takeovers = 0
		return
	}
	if next.Epoch == m.root.Epoch || !next.followsTakeover() {
		return
	}

	failbackLasted := now.Sub(m.failbackFrom) >= m.durations.RelapsePeriod
	if failbackLasted || !m.on(rules.FailbackRelapse) {
		m.takeovers = 0
	}

	m.takeovers++
}

// StabilityWait returns how much longer a failback waits for Raft to prove stable, or 0 (V39, V40).
// The wait starts again with each new term.
func (m *Machine) StabilityWait(now clock.Instant) time.Duration {
	if !m.on(rules.FailbackStable) || m.root.Mode != Fallback || m.takeovers == 0 {
		return 0
	}

	// A group that replaces a leaderless one starts with a single voter, whose term proves nothing.
	stableFrom := m.epochFrom
	if m.node.HasLeader {
		stableFrom = max(stableFrom, m.termFrom)
	}

	base := m.durations.StableLeader
	end := stableFrom.Add(retry.Exponential(m.takeovers-1, base, base<<maxStableDoublings))

	if latest, unstable := m.Instability(now); unstable {
		end = max(end, latest.At.Add(m.stabilityPeriod()))
	}

	return max(end.Sub(now), 0)
}
