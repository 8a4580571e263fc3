package sim

import (
	"fmt"
	"slices"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
)

// configuration is a Raft group's membership. It is immutable and shared between logs.
type configuration struct {
	voters, members incarnations
	voterIDs        []string // cached by server.voters
}

var emptyConfig = &configuration{}

// incarnations is a set of servers, sorted by ID.
type incarnations []*server

// nodes returns the servers' nodes as a bit set.
func (l incarnations) nodes() (nodes uint32) {
	for _, w := range l {
		nodes |= 1 << w.n.id
	}
	return nodes
}

func (l incarnations) String() string {
	var text []string
	for _, w := range l {
		text = append(text, fmt.Sprint(w.n.name, ".", w.id))
	}
	return fmt.Sprint(text)
}

func (l incarnations) contains(w *server) bool { return slices.Contains(l, w) }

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

// reconcileMembers makes at most one membership change. A new incarnation joins as a nonvoter and
// is promoted once it is a takeover candidate (W6). A replaced incarnation is removed.
func (v *server) reconcileMembers() {
	switch {
	case !v.caughtUp() || v.changing() || v.s.now < v.changeDelayedUntil:
		return
	case v.table.Epoch() == 0:
		if v.commit == len(v.log) {
			v.append(entry{op: v.g.bootstrapOp(), decided: v.term})
			v.scheduleReplicate()
		}
		return
	}

	current := v.last().config
	for _, w := range v.g.servers {
		switch {
		case !current.members.contains(w):
			if w.n.server == w && v.reaches(w) && w.reaches(v) {
				v.configure(current.voters, current.members.with(w))
				return
			}
		case w != v && v.replaced(w):
			v.changeVoters(current.voters.without(w), current.members.without(w))
			return
		case !current.voters.contains(w) && v.match[w.id] == len(v.log) && v.reaches(w) && v.mayVote(w):
			v.changeVoters(current.voters.with(w), current.members)
			return
		}
	}
}

// changing reports whether a membership change is uncommitted.
func (v *server) changing() bool {
	for i := len(v.log) - 1; i >= v.commit; i-- {
		if v.log[i].changes {
			return true
		}
	}
	return false
}

// replaced reports whether a newer incarnation of w's node is connected to v.
func (v *server) replaced(w *server) bool {
	other := w.n.server
	return other != nil && other != w && other.g == v.g && v.reaches(other) && other.reaches(v)
}

func (v *server) mayVote(w *server) bool {
	return !v.s.rules.On(rules.CandidatesVoters) || v.n.machine.IsCandidate(w.n.name)
}

// changeVoters asks for the voter record to be cleared, and changes the voters if it has been. The
// change can be delayed until the voters are on record again, even into a later term (A4).
func (v *server) changeVoters(voters, members incarnations) {
	s := v.s
	n := v.n
	from := v.last().config
	v.changingVotersUntil = s.now + 2*s.heartbeat
	n.scheduleDrive()
	if !n.machine.MayChangeVoters() {
		return
	}
	if len(voters) < len(from.voters) && n.chance(10*s.p.SlowBatch) {
		v.changeDelayedUntil = s.now + Time(n.rng.Int64N(int64(s.lease)))
	}

	s.at(max(s.now, v.changeDelayedUntil), &n.process, raftLoop, func() {
		if v.caughtUp() && v.last().config == from {
			v.configure(voters, members)
		}
	})
}

func (v *server) configure(voters, members incarnations) {
	if v.s.tracing {
		v.s.trace("%s changes the configuration to voters %v of members %v", v.n.name, voters, members)
	}
	v.append(entry{changes: true, config: &configuration{voters: voters, members: members}})
	v.append(entry{}) // a barrier makes the configuration stable
	v.scheduleReplicate()
	v.n.scheduleDrive()
}

// candidates returns the bit set of nodes that are takeover candidates while alive: all members of
// the latest and the committed configuration (W6).
func (v *server) candidates() uint32 {
	nodes := v.last().config.members.nodes()
	if v.changing() {
		nodes |= v.entryAt(v.commit).config.members.nodes()
	}
	return nodes
}

func (v *server) asMember() authority.Member {
	return authority.Member{Name: v.n.name, ServerID: fmt.Sprint(v.n.name, ".", v.id), Address: v.n.name}
}

// rootMembers returns the members that leader v lists: those of its configuration, and those listed already.
func (v *server) rootMembers() (all []authority.Member) {
	for _, n := range v.s.nodes {
		member, found := v.n.root.Member(n.name)
		for _, w := range v.last().config.members {
			if w.n == n {
				member = w.asMember()
				found = true
			}
		}

		if found {
			all = append(all, member)
		}
	}

	return all
}

// bootstrapOp returns the first op in the group's log.
func (g *group) bootstrapOp() *table.Op {
	return &table.Op{
		Kind: table.KindBootstrap, Epoch: g.firstEpoch, Cluster: g.id, InitialVoters: 1, Shards: g.s.params.Shards,
	}
}
