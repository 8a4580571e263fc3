package sim

import (
	"fmt"
	"slices"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases/table"
)

// configuration is who is in a group. Logs share it, and it is never written to.
type configuration struct{ voters, members incarnations }

var nobody = &configuration{}

// incarnations are some of a group's servers, the first to come first.
type incarnations []*server

// nodes are whose they are, by bits.
func (l incarnations) nodes() (nodes uint32) {
	for _, w := range l {
		nodes |= 1 << w.n.id
	}
	return nodes
}

// String has them by the names of their nodes and their ids.
func (l incarnations) String() string {
	var text []string
	for _, w := range l {
		text = append(text, fmt.Sprint(w.n.name, ".", w.id))
	}
	return fmt.Sprint(text)
}

func (l incarnations) have(w *server) bool { return slices.Contains(l, w) }

func (l incarnations) with(w *server) incarnations {
	at := 0
	for at < len(l) && l[at].id < w.id {
		at++
	}
	return slices.Insert(slices.Clone(l), at, w)
}

func (l incarnations) without(w *server) incarnations {
	return slices.DeleteFunc(slices.Clone(l), func(o *server) bool { return o == w })
}

// govern changes the group's configuration, one server at a time: an incarnation that
// comes is taken in as a non-voter, and becomes a voter once it is a taker (W6); one
// that another has followed upon is removed.
func (v *server) govern() {
	switch {
	case !v.caughtUp() || v.changing():
		return
	case v.table.Epoch() == 0:
		if v.commit == len(v.log) {
			v.append(entry{op: v.g.birth(), decided: v.term})
			v.soon()
		}
		return
	}
	now := v.last().config
	for _, w := range v.g.servers {
		switch {
		case !now.members.have(w):
			if w.n.server == w && v.reaches(w) && w.reaches(v) {
				v.configure(now.voters, now.members.with(w))
				return
			}
		case w != v && v.followed(w):
			v.configure(now.voters.without(w), now.members.without(w))
			return
		case !now.voters.have(w) && v.match[w.id] == len(v.log) && v.reaches(w) && v.mayVote(w):
			v.configure(now.voters.with(w), now.members)
			return
		}
	}
}

// changing reports whether a change of the configuration is under way.
func (v *server) changing() bool {
	for i := len(v.log) - 1; i >= v.commit; i-- {
		if v.log[i].changes {
			return true
		}
	}
	return false
}

// followed reports whether another incarnation of w's node is in the group, and reached.
func (v *server) followed(w *server) bool {
	other := w.n.server
	return other != nil && other != w && other.g == v.g && v.reaches(other) && other.reaches(v)
}

func (v *server) mayVote(w *server) bool {
	return !v.s.rules.On(rules.CandidatesVoters) || v.n.machine.IsCandidate(w.n.name)
}

func (v *server) configure(voters, members incarnations) {
	if v.s.tracing {
		v.s.trace("%s changes the configuration to voters %v of members %v", v.n.name, voters, members)
	}
	v.append(entry{changes: true, config: &configuration{voters, members}})
	v.soon()
	v.n.soon()
}

// takers are the names that R is to have (W6): of the voters, of those about to be, and,
// until a change is committed, of those before.
func (v *server) takers() uint32 {
	nodes := v.last().config.members.nodes()
	if v.changing() {
		nodes |= v.upTo(v.commit).config.members.nodes()
	}
	return nodes
}

// birth is the first op of a group. Its epoch is R's when the group was formed.
func (g *group) birth() *table.Op {
	return &table.Op{Kind: table.KindBootstrap, Epoch: g.first, Cluster: g.id, InitialVoters: 1, Shards: g.s.params.Shards}
}
