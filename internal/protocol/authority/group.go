package authority

import (
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// The root register in the arbiter names the one Raft group that may serve, and lists the members
// so that nodes can find each other. This file claims the register for a cluster, keeps the node in
// the group that it names, and maintains the list (docs/design/protocol.md, section 7).
//
// A cluster can have several groups in its life, because one that has lost most of its voters is
// replaced; see rebootstrap.go. A new group is pending until the register names it.

// bootstrapEpoch is the first epoch of a cluster that starts with an arbiter.
const bootstrapEpoch = 1

// bootstrap claims the unclaimed root register. If several nodes try, the CAS picks one.
func (m *Machine) bootstrap(now clock.Instant) Action {
	if m.mayAdopt() {
		return m.adopt(now)
	}
	if !m.cfg.Cluster.IsZero() || !m.node.Group.IsZero() {
		return nil // this node's cluster has not adopted the arbiter yet
	}

	// A new cluster starts as a failback (the return from fallback mode to Raft mode) does, by
	// importing the leases from the arbiter. There are just none to import, and none to wait for in
	// a grace period.
	root := Root{
		Cluster:    m.root.Cluster,
		Params:     m.root.Params,
		Epoch:      bootstrapEpoch,
		Mode:       Importing,
		GraceDone:  true,
		Group:      m.cfg.Nonce(),
		Owner:      Owner{Node: m.cfg.Name},
		Candidates: []string{m.cfg.Name},
		CeilingMs:  m.root.Params.MinGraceMs,
		ProofKey:   m.cfg.ProofKey,
		Level:      m.node.Level,
		Ephemeral:  m.cfg.Ephemeral,
	}
	root.recordTransition(m.cfg.Name, Bootstrap, m.node.Now)

	return m.write(now, forBootstrap, root)
}

// mayAdopt reports whether this node leads a running cluster that has committed the adoption of an
// arbiter with this one's layout of shards (N9). An adoption adds an arbiter to a cluster that has
// had none.
func (m *Machine) mayAdopt() bool {
	if m.leader == nil || !m.leader.caughtUp() {
		return false
	}

	return m.node.Adoption == m.root.Params.Shards && m.node.Epoch < tokens.MaxEpoch
}

// adopt claims the root register for a running cluster, which keeps its ID, group and leases (N9).
func (m *Machine) adopt(now clock.Instant) Action {
	epoch := m.node.Epoch + 1
	root := Root{
		Cluster:    m.cfg.Cluster,
		Params:     m.root.Params,
		Epoch:      epoch,
		RaftEpoch:  epoch,
		Mode:       Raft,
		GraceDone:  true,
		Group:      m.leader.group,
		Owner:      m.leaderOwner(),
		Candidates: m.node.Candidates,
		Members:    m.node.Members,
		CeilingMs:  max(m.root.Params.MinGraceMs, m.node.Ceiling.Milliseconds()),
		ProofKey:   m.cfg.ProofKey,
		Level:      m.node.Level,
	}
	root.recordTransition(m.cfg.Name, Adopted, m.node.Now)

	return m.write(now, forAdoption, root)
}

// reconcileGroup joins the Raft group recorded in the root register, or forms a new one.
func (m *Machine) reconcileGroup(now clock.Instant) Action {
	m.trackLeaderless(now)
	if m.changingGroup || m.leaving {
		return nil
	}

	root := &m.root
	if m.wasRemoved() {
		m.changingGroup = true
		return Rejoin{Cluster: root.Cluster, Group: root.Group}
	}

	// Stay in the recorded group for as long as it may have a leader. Here and below, m.on is
	// always true outside tests.
	if m.node.Group == root.Group {
		if m.on(rules.PendingGroupCleared) {
			m.pendingGroup = leases.ID{} // no longer pending, so a replacement is joined (S60)
		}
		if m.groupAbandoned(now) {
			return m.rebootstrap(now)
		}

		return nil
	}

	// The node is in another group, or in none.
	switch {
	case m.justBootstrapped(): // the register names a group that this node has yet to start
		return m.formGroup(m.pendingGroup)
	case m.keepsPendingGroup():
		return nil
	case m.groupAbandoned(now):
		return m.rebootstrap(now)
	}

	m.changingGroup = true

	return JoinGroup{Cluster: root.Cluster, Group: root.Group}
}

// justBootstrapped reports whether the root register still holds this node's bootstrap write.
func (m *Machine) justBootstrapped() bool {
	root := &m.root
	bootstrapping := root.Mode == Importing && root.Epoch == bootstrapEpoch

	return bootstrapping && root.Group == m.pendingGroup && root.Owner == Owner{Node: m.cfg.Name}
}

// keepsPendingGroup reports whether this node should stay in a group that it formed, and wait for
// its failback to record that group. It gives up if the old group has a leader again, but not while
// its write may still take effect: the register would then name a group without a voter (S61).
func (m *Machine) keepsPendingGroup() bool {
	inPendingGroup := !m.pendingGroup.IsZero() && m.node.Group == m.pendingGroup
	if m.root.Mode != Fallback || !inPendingGroup {
		return false
	}
	if !m.node.HasLeader { // this refers to the group in the root register
		return true
	}

	return m.on(rules.PendingGroupKept) && m.mayTakeEffect(func(s *Swap) bool { return s.purpose == forFailback })
}

func (m *Machine) formGroup(group leases.ID) Action {
	m.changingGroup = true
	m.pendingGroup = group

	return FormGroup{Cluster: m.root.Cluster, Group: group}
}

// GroupChanged reports the result of a FormGroup, JoinGroup or Rejoin action.
func (m *Machine) GroupChanged(now clock.Instant, a Action, err error) {
	m.changingGroup = false
	if err != nil {
		return
	}

	switch a.(type) {
	case Rejoin:
		m.mustRejoin = false

	case FormGroup:
		m.leaderlessSince = now
		m.formedAt = now
		for _, peer := range m.absent {
			peer.next = now // mayReplaceGroup needs a new read of its heartbeat
		}
	}
}

// recordMembers puts the leader's members and removals into its next write.
func (m *Machine) recordMembers(next *Root) {
	if len(m.node.Members) == 0 {
		return
	}

	// Do not bring back ephemeral (diskless) members that are gone, and that the register no longer
	// lists. The node's list may be based on an older version of the register, and the Raft
	// configuration may still have them.
	next.Members = slices.DeleteFunc(slices.Clone(m.node.Members), func(member Member) bool {
		return m.isUnlisted(member.Name) && !m.reaches(member.Name)
	})

	next.remove(slices.Concat(m.node.Removed, m.deadMembers()))
	next.assignSlots(&m.root)
}

// isRemoved reports whether root records the removal of this node (H3). A node's server ID changes
// with its group, but keeps Config.IDPrefix. Absence from the members is not enough, because a new
// node is absent too. Nor is a removed server ID, because the node may have joined under another
// one before that removal was recorded.
func (m *Machine) isRemoved(root *Root) bool {
	isOwnID := func(id string) bool { return m.cfg.IDPrefix != "" && strings.HasPrefix(id, m.cfg.IDPrefix) }
	isSelf := func(member Member) bool { return isOwnID(member.ServerID) }

	return slices.ContainsFunc(root.Removed, isOwnID) && !slices.ContainsFunc(root.Members, isSelf)
}

// advertise records this node's address in the root register in fallback mode. No leader does so in
// that mode, and nodes that lost their data need the addresses to find each other.
func (m *Machine) advertise(now clock.Instant) Action {
	root := &m.root
	if m.on(rules.OwnerWrites) && root.Mode != Fallback {
		return nil // only the leader writes in the other modes (V5)
	}

	self := m.node.Self
	if m.leaving || m.wasRemoved() || self.Address == "" {
		return nil
	}

	// Find the entry to replace, if any: this node's own or, in a full list, a disconnected member's.
	replaced := slices.IndexFunc(root.Members, func(member Member) bool { return member.Name == m.cfg.Name })
	if replaced >= 0 {
		self.Slot = root.Members[replaced].Slot
		if root.Members[replaced] == self {
			return nil // the entry is up to date
		}
	} else if len(root.Members) >= maxMembers {
		if root.Ephemeral {
			return nil // a dead member will be removed soon
		}

		disconnected := func(member Member) bool { return !slices.Contains(m.node.Alive, member.Name) }
		replaced = slices.IndexFunc(root.Members, disconnected)
		if replaced < 0 {
			return nil
		}
	}

	next := root.clone()
	if replaced >= 0 {
		next.Members[replaced] = self
	} else {
		next.Members = append(next.Members, self)
	}

	slices.SortFunc(next.Members, func(a, b Member) int { return strings.Compare(a.Name, b.Name) })
	next.assignSlots(root)

	return m.write(now, forMember, next)
}
