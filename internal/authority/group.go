package authority

import (
	"math"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// bootstrap creates the root register. If several nodes try, the CAS picks one (section 7).
func (m *Machine) birth(now clock.Instant) Action {
	if m.facts.Adopts != nil && m.lead != nil && m.lead.since != 0 && m.facts.Epoch < tokens.MaxEpoch {
		return m.adopt(now)
	}
	if !m.cfg.Cluster.IsZero() || !m.facts.Group.IsZero() {
		return nil // this node's cluster lost its root register or has not adopted the arbiter yet
	}
	root := Root{
		Cluster: m.cfg.Nonce(), Params: m.cfg.Params, Epoch: 1, Mode: Importing, GraceDone: true, Group: m.cfg.Nonce(),
		Owner: Owner{Node: m.cfg.Name}, Candidates: []string{m.cfg.Name}, CeilingMs: m.cfg.Params.FloorMs,
	}
	root.changed(m.cfg.Name, Bootstrap, m.facts.Now)
	return m.act(now, forBirth, root)
}

// adopt creates the root register for a running cluster that has committed an adoption (N9).
func (m *Machine) adopt(now clock.Instant) Action {
	root := Root{
		Cluster: m.cfg.Cluster, Params: *m.facts.Adopts, Epoch: m.facts.Epoch + 1, RaftEpoch: m.facts.Epoch + 1, Mode: Raft, GraceDone: true,
		Group: m.lead.group, Owner: Owner{Node: m.cfg.Name, Term: m.lead.term}, Candidates: m.facts.Candidates, Members: m.facts.Members,
		CeilingMs: max(m.facts.Adopts.FloorMs, m.facts.Ceiling.Milliseconds()),
	}
	root.changed(m.cfg.Name, Adopted, m.facts.Now)
	return m.act(now, forAdoption, root)
}

// reconcileGroup joins the Raft group recorded in the root register, or forms a new one.
func (m *Machine) move(now clock.Instant) Action {
	root := &m.r.root
	deserted := m.deserted(now)
	if m.moving {
		return nil
	}
	own := m.facts.Group
	switch {
	case m.forms == root.Group && own != m.forms && m.born(): // just bootstrapped
		return m.form(m.forms)
	case own == root.Group:
		if m.cfg.Rules.On(rules.FormedNamed) {
			m.forms = leases.ID{} // no longer pending, so a replacement is joined (S60)
		}
		if deserted {
			return m.reform()
		}
		return nil
	case root.Mode == Fallback && own == m.forms && !own.IsZero() && (!m.facts.Heard || m.naming()):
		return nil // wait for failback to record the new group
	case deserted:
		return m.reform()
	}
	m.moving = true
	return JoinGroup{Cluster: root.Cluster, Group: root.Group}
}

// justBootstrapped reports whether the root register still holds this node's bootstrap write.
func (m *Machine) born() bool {
	return m.r.root.Mode == Importing && m.r.root.Owner == Owner{Node: m.cfg.Name} && m.r.root.Epoch == 1
}

// failbackPending reports whether an unresolved write may still record this node's new group.
func (m *Machine) naming() bool {
	return m.mayTakeEffect(func(s *Swap) bool { return s.why == forFailback }) && m.cfg.Rules.On(rules.FormedKept)
}

func (m *Machine) form(group leases.ID) Action {
	m.moving, m.forms = true, group
	return FormGroup{Cluster: m.r.root.Cluster, Group: group}
}

// groupAbandoned reports whether the group has been leaderless long enough for this node to replace
// it. Live nodes take turns in name order, because the first may not reach the arbiter.
func (m *Machine) deserted(now clock.Instant) bool {
	if m.facts.Heard || m.r.root.Mode != Fallback {
		m.lonely = math.MaxInt64
		return false
	}
	if m.lonely > now {
		m.lonely = now
	}
	turn := 1
	for _, name := range m.facts.Alive {
		if name < m.cfg.Name {
			turn++
		}
	}
	if turn > 1 && !m.cfg.Rules.On(rules.RebootstrapOrder) {
		return false
	}
	return now.Sub(m.lonely) >= time.Duration(turn)*m.cfg.RebootstrapAfter
}

// rebootstrap forms a new group if this node sees a peer or is the only takeover candidate.
func (m *Machine) reform() Action {
	root := &m.r.root
	enough := len(m.facts.Alive) >= 2 || len(root.Candidates) == 1 && root.Candidates[0] == m.cfg.Name
	if !root.GraceDone || root.Pinned || !enough {
		return nil
	}
	return m.form(m.cfg.Nonce())
}

// GroupChanged reports the result of a FormGroup or JoinGroup action.
func (m *Machine) Moved(now clock.Instant, a Action, err error) {
	m.moving = false
	if _, ok := a.(FormGroup); ok && err == nil {
		m.lonely = now
	}
}

// advertise records this node's address in the root register in fallback mode. No leader does so in
// that mode, and nodes that lost their data need the addresses to find each other.
func (m *Machine) enlist(now clock.Instant) Action {
	root, self := &m.r.root, m.facts.Self
	i := slices.IndexFunc(root.Members, func(o Member) bool { return o.Name == m.cfg.Name })
	if root.Mode != Fallback && m.cfg.Rules.On(rules.OwnerWrites) || self.Address == "" || i >= 0 && root.Members[i] == self {
		return nil
	}
	if i < 0 && len(root.Members) >= maxMembers { // replace a disconnected member
		i = slices.IndexFunc(root.Members, func(o Member) bool { return !slices.Contains(m.facts.Alive, o.Name) })
		if i < 0 {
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
	return m.act(now, forMember, next)
}
