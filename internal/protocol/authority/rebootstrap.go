package authority

import (
	"math"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
)

// groupAbandoned reports whether the group has been leaderless long enough for this node to replace
// it. Live nodes take turns in name order, because the first may not reach the arbiter.
func (m *Machine) groupAbandoned(now clock.Instant) bool {
	if m.node.HasLeader || m.r.root.Mode != Fallback {
		m.leaderlessSince = math.MaxInt64
		return false
	}

	// Time in a partition does not count, so that the group can elect a leader when it heals.
	partitioned := m.on(rules.RebootstrapWaits) && slices.ContainsFunc(m.absent, (*absentPeer).alive)
	// The short turns of ephemeral members would all be over when an obstacle ends.
	blocked := m.r.root.Ephemeral && m.rebootstrapObstacle() != ""
	if partitioned || blocked || m.leaderlessSince > now {
		m.leaderlessSince = now
	}
	if m.forcedRebootstraps > 0 {
		return true
	}

	rank := m.rank()
	if !m.on(rules.RebootstrapOrder) && rank > 1 {
		return false
	}

	turn := m.cfg.RebootstrapAfter
	if m.r.root.Ephemeral { // no dead voter will return with its log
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
func (m *Machine) rebootstrap() Action {
	if m.rebootstrapObstacle() != "" {
		return nil
	}
	return m.formGroup(m.cfg.Nonce())
}

// rebootstrapObstacle returns why this node may not form a group, timing aside, or "".
func (m *Machine) rebootstrapObstacle() string {
	root := &m.r.root
	switch {
	case root.Pinned:
		return "the cluster is pinned in fallback mode"
	case !root.GraceDone:
		return "the grace period has not ended"
	case m.forcedRebootstraps > 0:
		return ""
	}

	names := m.absent.names(func(p *absentPeer) bool { return !p.dead() })
	if m.on(rules.RebootstrapWaits) && len(names) > 0 { // every unreachable member must be dead (H2, V13)
		if alive := m.Partitioned(); len(alive) > 0 {
			return "a new Raft group would exclude running members: " + strings.Join(alive, ", ")
		}
		return "checking the heartbeats of unreachable members: " + strings.Join(names, ", ")
	}
	if !root.Ephemeral && len(m.node.Alive) < 2 && !slices.Equal(root.Candidates, []string{m.cfg.Name}) {
		return "no other member is reachable"
	}
	return ""
}

// RebootstrapWait returns why this node has not replaced the Raft group yet. It returns "" unless
// the cluster is in fallback mode without a leader.
func (m *Machine) RebootstrapWait() string {
	if m.node.HasLeader || m.r.root.Mode != Fallback {
		return ""
	}
	if reason := m.rebootstrapObstacle(); reason != "" {
		return reason
	}
	return "the old Raft group may still elect a leader (--rebootstrap-after)"
}

// BlockingRebootstrap returns the partitioned members that keep the cluster in fallback mode.
func (m *Machine) BlockingRebootstrap() []string {
	if m.node.HasLeader || m.r.root.Mode != Fallback || m.forcedRebootstraps > 0 {
		return nil
	}
	return m.Partitioned()
}

// mayReplaceGroup reports whether this node may record its new group in the root register. Reads
// that started after the group was formed must show that all absent members are dead (H2).
func (m *Machine) mayReplaceGroup() bool {
	if !m.on(rules.RebootstrapRecheck) || m.forcedRebootstraps > 0 {
		return true
	}
	return !slices.ContainsFunc(m.absent, func(p *absentPeer) bool {
		return !p.unlisted && (!p.dead() || p.readAt < m.formedAt)
	})
}

// ForceRebootstrap lets this node replace a leaderless group at once, even if that excludes live
// members. The caller must call cancel exactly once, under the same lock as the Machine's methods.
func (m *Machine) ForceRebootstrap() (cancel func()) {
	m.forcedRebootstraps++
	return func() { m.forcedRebootstraps-- }
}
