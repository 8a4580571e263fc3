package node

import (
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/tokens"
)

// nodeState collects the machine's inputs.
func (a *arbitration) facts() authority.NodeState {
	n := a.node
	self, g := n.here()
	root, known := a.root()
	f := authority.NodeState{Self: n.asMember(), Now: time.Now()}
	var counter uint32
	n.fsm.View(func(t *table.Table) { f.Epoch, counter = t.Epoch(), t.Counter() })
	f.Alive, f.HasLeader = n.book.seen(self.Name, root.Group, 2*n.cfg.ElectionTimeout)
	if g == nil {
		return f
	}
	f.Group = self.Group
	if _, id := g.raft.LeaderWithID(); id != "" && self.Group == root.Group {
		f.HasLeader = true
	}
	f.Leading, f.Term = g.raft.State() == raft.Leader, g.raft.CurrentTerm()
	if !f.Leading {
		return f
	}
	r := a.rules()
	f.Ready = r != nil && r.group == g && r.term == f.Term
	f.Bump, f.Raise = counter >= tokens.MaxCounter/2, a.raise.Load()
	f.SoleVoter = g.oneVoter()
	f.Candidates, f.Members = n.takers(g, root), n.everybody(g, root)
	if known {
		f.Ceiling = a.ceilingFor(root, r)
	} else if f.Adoption = n.adopts(); f.Adoption != nil {
		f.Ceiling = n.longestHeld()
	}
	return f
}

func (n *Node) asMember() authority.Member {
	self := n.who()
	return authority.Member{Name: self.Name, ServerID: self.ServerID(), Address: n.cfg.Advertise, Site: n.cfg.Site}
}

// takeoverCandidates returns the names that the root register should list: all voters and members
// about to become voters. During a membership change it also keeps the listed names (W6).
func (n *Node) takers(g *group, root authority.Root) []string {
	names := []string{n.cfg.Name}
	future := g.raft.GetConfiguration()
	if future.Error() != nil {
		return nil
	}
	if future.Index() > g.raft.CommitIndex() && root.Group == n.who().Group {
		names = append(names, root.Candidates...)
	}
	for _, s := range future.Configuration().Servers {
		_, alive := n.book.alive(string(s.ID), 2*n.cfg.ElectionTimeout)
		if s.Suffrage == raft.Voter || alive {
			names = append(names, identity.NameOf(string(s.ID)))
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// rootMembers returns the members that the root register should list. It keeps members of previous
// groups until they are removed, because they may hold checkpoints and topic messages.
func (n *Node) everybody(g *group, root authority.Root) []authority.Member {
	members := []authority.Member{n.asMember()}
	for _, s := range g.servers() {
		if e, ok := n.book.get(string(s.ID)); ok && e.address != "" {
			members = append(members, authority.Member{Name: identity.NameOf(string(s.ID)), ServerID: string(s.ID), Address: e.address, Site: e.site})
		}
	}
	for _, m := range root.Members {
		if len(members) < MaxMembers && !n.departed.has(m.ServerID) {
			members = append(members, m)
		}
	}
	slices.SortStableFunc(members, func(a, b authority.Member) int { return strings.Compare(a.Name, b.Name) })
	return slices.CompactFunc(members, func(a, b authority.Member) bool { return a.Name == b.Name })
}
