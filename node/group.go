package node

import (
	"slices"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/node/internal/raftgroup"
)

// group is a Raft group and the node's state that ends with it.
type group struct {
	*raftgroup.Group
	running sync.WaitGroup // the node's loops for this group
	joined  atomic.Bool    // a configuration has included this node at some point

	restart atomic.Pointer[func()] // restarts serving in the current term; nil on a follower
}

// restartServing makes a leader restart serving within its current term.
func (g *group) restartServing() {
	if restart := g.restart.Load(); restart != nil {
		(*restart)()
	}
}

// takeoverCandidates returns the members that are takeover candidates while they are alive. A
// removal counts once it is committed (W6).
func takeoverCandidates(g *group, members []authority.Member) (names []string) {
	for _, m := range members {
		names = append(names, m.Name)
	}
	for _, s := range slices.Concat(g.Committed(), g.Servers()) {
		names = append(names, identity.NameOf(string(s.ID)))
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// voters returns the voters of the latest configuration. They are stable only while this node leads
// term, because a later leader can truncate a configuration under which entries were committed.
func (g *group) voters(term uint64) authority.Voters {
	c := g.Configuration()
	ids := make([]string, 0, len(c.Servers))
	for _, s := range c.Servers {
		if s.Suffrage == raft.Voter {
			ids = append(ids, string(s.ID))
		}
	}
	slices.Sort(ids)
	return authority.Voters{IDs: ids, Stable: c.Stable && g.Leads(term)}
}
