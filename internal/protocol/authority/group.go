package authority

import (
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// bootstrap claims the root register. If several nodes try, the CAS picks one (section 7).
func (m *Machine) bootstrap(now clock.Instant) Action {
	params := m.r.root.Params
	if m.node.Adoption == params.Shards && m.leader != nil && m.leader.readyAt != 0 && m.node.Epoch < tokens.MaxEpoch {
		return m.adopt(now)
	}
	if !m.cfg.Cluster.IsZero() || !m.node.Group.IsZero() {
		return nil // this node's cluster has not adopted the arbiter yet
	}

	root := Root{
		Cluster: m.r.root.Cluster, Params: params, Epoch: 1, Mode: Importing, GraceDone: true, Group: m.cfg.Nonce(),
		Owner: Owner{Node: m.cfg.Name}, Candidates: []string{m.cfg.Name}, CeilingMs: params.MinGraceMs,
		ProofKey: m.cfg.ProofKey, Level: m.node.Level, Ephemeral: m.cfg.Ephemeral,
	}

	root.recordTransition(m.cfg.Name, Bootstrap, m.node.Now)
	return m.writeAction(now, forBootstrap, root)
}

// adopt claims the root register for a running cluster that has committed an adoption (N9).
func (m *Machine) adopt(now clock.Instant) Action {
	root := Root{
		Cluster: m.cfg.Cluster, Params: m.r.root.Params, Epoch: m.node.Epoch + 1, RaftEpoch: m.node.Epoch + 1,
		Mode: Raft, GraceDone: true,
		Group: m.leader.group, Owner: Owner{Node: m.cfg.Name, Term: m.leader.term}, Candidates: m.node.Candidates,
		Members: m.node.Members, Level: m.node.Level,
		CeilingMs: max(m.r.root.Params.MinGraceMs, m.node.Ceiling.Milliseconds()), ProofKey: m.cfg.ProofKey,
	}
	root.recordTransition(m.cfg.Name, Adopted, m.node.Now)
	return m.writeAction(now, forAdoption, root)
}

// reconcileGroup joins the Raft group recorded in the root register, or forms a new one.
func (m *Machine) reconcileGroup(now clock.Instant) Action {
	root := &m.r.root
	abandoned := m.groupAbandoned(now)
	if m.changingGroup || m.leaving {
		return nil
	}
	if m.wasRemoved() {
		m.changingGroup = true
		return Rejoin{Cluster: root.Cluster, Group: root.Group}
	}

	own := m.node.Group
	switch {
	case m.pendingGroup == root.Group && own != m.pendingGroup && m.justBootstrapped(): // just bootstrapped
		return m.formGroup(m.pendingGroup)
	case own == root.Group:
		if m.on(rules.PendingGroupCleared) {
			m.pendingGroup = leases.ID{} // no longer pending, so a replacement is joined (S60)
		}
		if abandoned {
			return m.rebootstrap()
		}
		return nil
	case root.Mode == Fallback && own == m.pendingGroup && !own.IsZero() && (!m.node.HasLeader || m.failbackPending()):
		return nil // wait for failback to record the new group
	case abandoned:
		return m.rebootstrap()
	}

	m.changingGroup = true
	return JoinGroup{Cluster: root.Cluster, Group: root.Group}
}

// justBootstrapped reports whether the root register still holds this node's bootstrap write.
func (m *Machine) justBootstrapped() bool {
	return m.r.root.Mode == Importing && m.r.root.Owner == Owner{Node: m.cfg.Name} && m.r.root.Epoch == 1
}

// failbackPending reports whether an unresolved write may still record this node's new group.
func (m *Machine) failbackPending() bool {
	return m.on(rules.PendingGroupKept) && m.mayTakeEffect(func(s *Swap) bool { return s.purpose == forFailback })
}

func (m *Machine) formGroup(group leases.ID) Action {
	m.changingGroup = true
	m.pendingGroup = group
	return FormGroup{Cluster: m.r.root.Cluster, Group: group}
}

// GroupChanged reports the result of a FormGroup, JoinGroup or Rejoin action.
func (m *Machine) GroupChanged(now clock.Instant, a Action, err error) {
	m.changingGroup = false
	if _, ok := a.(Rejoin); ok && err == nil {
		m.mustRejoin = false
	}
	if _, ok := a.(FormGroup); ok && err == nil {
		m.leaderlessSince = now
		m.formedAt = now
		for _, p := range m.absent {
			p.next = now // see mayReplaceGroup
		}
	}
}

// recordMembers puts the leader's members and removals into its next write.
func (m *Machine) recordMembers(next *Root) {
	if len(m.node.Members) == 0 {
		return
	}

	// The node's list may be based on an older version of the register, and the Raft configuration may still have
	// ephemeral members that are gone.
	next.Members = slices.DeleteFunc(slices.Clone(m.node.Members), func(o Member) bool {
		return m.isUnlisted(o.Name) && !m.reaches(o.Name)
	})

	next.remove(slices.Concat(m.node.Removed, m.deadMembers()))
	next.assignSlots(&m.r.root)
}

// isRemoved reports whether root records the removal of this node (H3). Absence from the members is not
// enough, because a new node is absent too. A listed node joined before its removal was recorded.
func (m *Machine) isRemoved(root *Root) bool {
	own := func(id string) bool { return m.cfg.IDPrefix != "" && strings.HasPrefix(id, m.cfg.IDPrefix) }
	return slices.ContainsFunc(root.Removed, own) &&
		!slices.ContainsFunc(root.Members, func(o Member) bool { return own(o.ServerID) })
}

// advertise records this node's address in the root register in fallback mode. No leader does so in
// that mode, and nodes that lost their data need the addresses to find each other.
func (m *Machine) advertise(now clock.Instant) Action {
	root := &m.r.root
	self := m.node.Self
	if m.on(rules.OwnerWrites) && root.Mode != Fallback {
		return nil // only the leader writes in the other modes (V5)
	}
	if m.leaving || m.wasRemoved() {
		return nil
	}

	i := slices.IndexFunc(root.Members, func(o Member) bool { return o.Name == m.cfg.Name })
	if i >= 0 {
		self.Slot = root.Members[i].Slot
	}
	if self.Address == "" || i >= 0 && root.Members[i] == self {
		return nil
	}
	if i < 0 && len(root.Members) >= maxMembers { // replace a disconnected member
		i = slices.IndexFunc(root.Members, func(o Member) bool { return !slices.Contains(m.node.Alive, o.Name) })
		if i < 0 || root.Ephemeral { // a dead one will be removed soon
			return nil
		}
	}

	next := root.clone()
	if i >= 0 {
		next.Members[i] = self
	} else {
		next.Members = append(next.Members, self)
	}

	slices.SortFunc(next.Members, func(a, b Member) int { return strings.Compare(a.Name, b.Name) })
	next.assignSlots(root)
	return m.writeAction(now, forMember, next)
}
