package authority

import (
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
)

// In fallback mode, the nodes serve leases from the arbiter, and need a Raft leader only to return
// to Raft mode. A group that has permanently lost most of its voters will never elect one. A
// rebootstrap replaces it: one node forms a new group, and its failback (the return to Raft mode)
// records that group in the arbiter's root register. The others then join it
// (docs/design/protocol.md, section 7).
//
// The compare-and-swap of that failback decides between competing groups, so the conditions here
// are not needed for safety. They give the old group time to recover, and keep a new group from
// excluding members that are only partitioned, as their heartbeats in the arbiter show (H2).
// Machine.absent holds the members that this node cannot reach. Each is alive, dead, or not known
// to be either.

// leaderless reports whether the cluster is in fallback mode and its Raft group has no leader.
func (m *Machine) leaderless() bool { return m.root.Mode == Fallback && !m.node.HasLeader }

// rebootstrapForced reports whether an operator has overridden the waits; see ForceRebootstrap.
func (m *Machine) rebootstrapForced() bool { return m.forcedRebootstraps > 0 }

// trackLeaderless starts, restarts or ends the wait for a rebootstrap.
func (m *Machine) trackLeaderless(now clock.Instant) {
	if !m.leaderless() {
		m.leaderlessSince = notLeaderless
		return
	}

	// Time in a partition does not count, so that the group can elect a leader when it heals. Like
	// every m.on, this one is always true outside tests.
	partitioned := m.on(rules.RebootstrapWaits) && slices.ContainsFunc(m.absent, (*absentPeer).alive)

	// Ephemeral (diskless) members take short turns in groupAbandoned, which would otherwise all be
	// over when an obstacle ends.
	blocked := m.root.Ephemeral && m.rebootstrapObstacle(now) != ""

	if partitioned || blocked {
		m.leaderlessSince = now
		return
	}

	// Start the wait, unless it is running. notLeaderless is later than every instant.
	m.leaderlessSince = min(m.leaderlessSince, now)

	// Only the first turn may pass while the failback waits, or all nodes would form groups at its end.
	if m.failbackDeferred(now) {
		m.leaderlessSince = max(m.leaderlessSince, now.Add(-m.cfg.RebootstrapAfter))
	}
}

// groupAbandoned reports whether the group has been leaderless long enough for this node to replace
// it. Live nodes take turns in name order, because the first may not reach the arbiter. The first
// waits for one turn, the second for two, and so on.
func (m *Machine) groupAbandoned(now clock.Instant) bool {
	if !m.leaderless() {
		return false
	}
	if m.rebootstrapForced() {
		return true
	}

	rank := m.rank()
	if !m.on(rules.RebootstrapOrder) && rank > 1 {
		return false
	}

	turn := m.cfg.RebootstrapAfter
	if m.root.Ephemeral { // no dead voter will return with its log
		turn = min(turn, m.durations.ElectionWait)
	}

	return now.Sub(m.leaderlessSince) >= time.Duration(rank)*turn
}

// rank returns this node's position, from 1, among the names of the live nodes.
func (m *Machine) rank() int {
	rank := 1
	for _, name := range m.node.Alive {
		if name < m.cfg.Name {
			rank++
		}
	}

	return rank
}

// rebootstrap forms a new group, unless something prevents it.
func (m *Machine) rebootstrap(now clock.Instant) Action {
	if m.rebootstrapObstacle(now) != "" {
		return nil
	}

	return m.formGroup(m.cfg.Nonce())
}

// rebootstrapObstacle tells an operator why this node may not form a group, timing aside. It returns
// "" if the node may.
func (m *Machine) rebootstrapObstacle(now clock.Instant) string {
	// A new group is of use only for a failback, which an operator's pin forbids. It must also wait
	// for the grace period, in which the leases from Raft mode reach the arbiter.
	root := &m.root
	switch {
	case root.Pinned:
		return "the cluster is pinned in fallback mode"
	case !root.GraceDone:
		return "the grace period has not ended"
	case m.rebootstrapForced():
		return ""
	}

	// Every unreachable member must be dead (H2, V13).
	notDead := m.absent.names(func(p *absentPeer) bool { return !p.dead() })
	if m.on(rules.RebootstrapWaits) && len(notDead) > 0 {
		if alive := m.Partitioned(); len(alive) > 0 {
			return "a new Raft group would exclude running members: " + strings.Join(alive, ", ")
		}

		return "checking the heartbeats of unreachable members: " + strings.Join(notDead, ", ")
	}

	// A fixed member needs a second node, unless it was the only node that was allowed to take over
	// anyway.
	alone := len(m.node.Alive) < 2
	onlyCandidate := slices.Equal(root.Candidates, []string{m.cfg.Name})
	if alone && !onlyCandidate && !root.Ephemeral {
		return "no other member is reachable"
	}

	// While the failback waits, every node would form a group in its turn, and the old one may yet
	// recover.
	if m.failbackDeferred(now) {
		return "the takeover is too recent for a failback"
	}

	return ""
}

// RebootstrapWait returns why this node has not replaced the Raft group yet. It returns "" unless
// the cluster is in fallback mode without a leader.
func (m *Machine) RebootstrapWait(now clock.Instant) string {
	if !m.leaderless() {
		return ""
	}
	if reason := m.rebootstrapObstacle(now); reason != "" {
		return reason
	}

	return "the old Raft group may still elect a leader (--rebootstrap-after)"
}

// BlockingRebootstrap returns the partitioned members that keep the cluster in fallback mode.
func (m *Machine) BlockingRebootstrap() []string {
	if !m.leaderless() || m.rebootstrapForced() {
		return nil
	}

	return m.Partitioned()
}

// mayReplaceGroup reports whether this node may record its new group in the root register. Reads
// that started after the group was formed must show that all absent members are dead (H2).
func (m *Machine) mayReplaceGroup() bool {
	if !m.on(rules.RebootstrapRecheck) || m.rebootstrapForced() {
		return true
	}

	for _, peer := range m.absent {
		if peer.unlisted {
			continue // it has no heartbeat to read
		}
		if !peer.dead() || peer.readAt.Before(m.formedAt) {
			return false
		}
	}

	return true
}

// ForceRebootstrap lets this node replace a leaderless group at once, even if that excludes live
// members. The caller must call cancel exactly once, under the same lock as the Machine's methods.
func (m *Machine) ForceRebootstrap() (cancel func()) {
	m.forcedRebootstraps++

	return func() { m.forcedRebootstraps-- }
}
