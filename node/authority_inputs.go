package node

import (
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/node/internal/raftgroup"
	"github.com/coordd/coordd/tokens"
)

// nodeState collects the authority state machine's inputs.
func (a *authorityDriver) nodeState() authority.NodeState {
	n := a.node
	self, g := n.identityAndGroup()
	root, known := a.root()
	f := authority.NodeState{Self: n.asMember(), Now: time.Now()}
	var counter uint32
	n.fsm.View(func(t *table.Table) { f.Epoch, counter = t.Epoch(), t.Counter() })
	f.Alive, f.HasLeader = n.addresses.liveNames(self.Name, root.Group, 2*n.cfg.ElectionTimeout)
	if g == nil {
		return f
	}
	f.Group = self.Group
	if _, id := g.Raft.LeaderWithID(); id != "" && self.Group == root.Group {
		f.HasLeader = true
	}
	f.Leading, f.Term = g.Raft.State() == raft.Leader, g.Raft.CurrentTerm()
	if !f.Leading {
		return f
	}
	r := a.currentTerm()
	f.Ready = r != nil && r.group == g && r.term == f.Term
	f.Bump, f.Raise = counter >= tokens.MaxCounter/2, a.raise.Load()
	f.SoleVoter = raftgroup.Voters(g.Servers()) == 1
	f.Candidates, f.Members = n.takeoverCandidates(g, root), n.rootMembers(g, root)
	if known {
		f.Ceiling = a.ceilingFor(root, r)
	} else if f.Adoption = n.adoptionParams(); f.Adoption != nil {
		f.Ceiling = n.longestTTL()
	}
	return f
}

func (n *Node) asMember() authority.Member {
	self := n.identity()
	return authority.Member{Name: self.Name, ServerID: self.ServerID(), Address: n.cfg.Advertise, Site: n.cfg.Site}
}

// takeoverCandidates returns the names that the root register should list: all voters and members
// about to become voters. During a membership change it also keeps the listed names (W6).
func (n *Node) takeoverCandidates(g *group, root authority.Root) []string {
	names := []string{n.cfg.Name}
	config := g.Configuration()
	if !config.Committed && root.Group == n.identity().Group {
		names = append(names, root.Candidates...)
	}
	for _, s := range config.Servers {
		_, alive := n.addresses.alive(string(s.ID), 2*n.cfg.ElectionTimeout)
		if s.Suffrage == raft.Voter || alive {
			names = append(names, identity.NameOf(string(s.ID)))
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// rootMembers returns the members that the root register should list. It keeps members of previous
// groups until they are removed, because they may hold checkpoints and topic messages.
func (n *Node) rootMembers(g *group, root authority.Root) []authority.Member {
	members := []authority.Member{n.asMember()}
	for _, s := range g.Servers() {
		if e, ok := n.addresses.get(string(s.ID)); ok && e.address != "" {
			members = append(members, authority.Member{Name: identity.NameOf(string(s.ID)), ServerID: string(s.ID), Address: e.address, Site: e.site})
		}
	}
	for _, m := range root.Members {
		if len(members) < MaxMembers && !n.removed.has(m.ServerID) {
			members = append(members, m)
		}
	}
	slices.SortStableFunc(members, func(a, b authority.Member) int { return strings.Compare(a.Name, b.Name) })
	return slices.CompactFunc(members, func(a, b authority.Member) bool { return a.Name == b.Name })
}
