package sim

import (
	"fmt"
	"slices"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
)

// This file changes the membership of a simulated Raft group, as the real leader does without an
// operator: it adds the servers that join, promotes them to voters and removes those that were
// replaced. It must keep two lists in the arbiter's root register in step:
//
//   - The takeover candidates are the nodes that may end Raft mode when the leader falls silent. A
//     node becomes a candidate before it becomes a voter (W6).
//   - The voter record tells a node that has taken over whose logs to search for leases. It must be
//     empty while the voters change, or that search could ask the wrong servers (A4).
//
// The labels are rules of docs/design/protocol.md. The arbiter is the external store that says who may
// grant leases.

// configuration is a Raft group's membership. Logs share it, so a change creates a new one.
type configuration struct {
	voters   serverSet
	members  serverSet // includes the voters
	voterIDs []string  // sorted server IDs of the voters; nil until server.voters needs them
}

var emptyConfig = &configuration{}

// serverSet is an immutable set of servers, sorted by id.
type serverSet []*server

func (set serverSet) contains(srv *server) bool { return slices.Contains(set, srv) }

func (set serverSet) with(srv *server) serverSet {
	i := 0
	for i < len(set) && set[i].id < srv.id {
		i++
	}
	return slices.Insert(slices.Clone(set), i, srv)
}

func (set serverSet) without(srv *server) serverSet {
	return slices.DeleteFunc(slices.Clone(set), func(other *server) bool { return other == srv })
}

func (set serverSet) nodes() nodeSet {
	var nodes nodeSet
	for _, srv := range set {
		nodes.add(srv.node.id)
	}
	return nodes
}

func (set serverSet) String() string {
	var labels []string
	for _, srv := range set {
		labels = append(labels, srv.label())
	}
	return fmt.Sprint(labels)
}

// label identifies the server within its group.
func (srv *server) label() string { return fmt.Sprint(srv.node.name, ".", srv.id) }

// reconcileMembers runs on every tick of a leader, and starts at most one change. Raft allows only
// one uncommitted change at a time.
func (srv *server) reconcileMembers() {
	changePending := srv.hasUncommittedChange() || srv.sim.now < srv.changeDelayedUntil
	if !srv.caughtUp() || changePending {
		return
	}

	// A new group initializes its lease table before it admits anyone.
	if srv.table.Epoch() == 0 {
		if srv.commit == len(srv.log) {
			srv.append(entry{op: srv.group.bootstrapOp(), decidedTerm: srv.term})
			srv.scheduleReplicate()
		}
		return
	}

	current := srv.config()
	for _, peer := range srv.group.servers {
		switch {
		case !current.members.contains(peer): // add it, without a vote, if its node still runs it
			if peer.node.server == peer && srv.connectedTo(peer) {
				srv.configure(current.voters, current.members.with(peer))
				return
			}
		case peer != srv && srv.seesReplacement(peer):
			srv.changeVoters(current.voters.without(peer), current.members.without(peer))
			return
		case !current.voters.contains(peer) && srv.mayPromote(peer):
			srv.changeVoters(current.voters.with(peer), current.members)
			return
		}
	}
}

// bootstrapOp returns the first op in the group's log.
func (g *group) bootstrapOp() *table.Op {
	return &table.Op{
		Kind:          table.KindBootstrap,
		Epoch:         g.firstEpoch,
		Cluster:       g.id,
		InitialVoters: 1,
		Shards:        g.sim.params.Shards,
	}
}

func (srv *server) hasUncommittedChange() bool {
	for i := len(srv.log) - 1; i >= srv.commit; i-- {
		if srv.log[i].changesConfig {
			return true
		}
	}
	return false
}

// seesReplacement reports whether peer's node is connected to srv as a newer server of the group.
func (srv *server) seesReplacement(peer *server) bool {
	current := peer.node.server
	if current == nil || current == peer {
		return false
	}
	return current.group == srv.group && srv.connectedTo(current)
}

// mayPromote reports whether peer has the whole log, is reachable and is a takeover candidate.
// rules.On is always true, except in the test that shows why the last condition is needed.
func (srv *server) mayPromote(peer *server) bool {
	if srv.match[peer.id] != len(srv.log) || !srv.reaches(peer) {
		return false
	}
	return !srv.sim.rules.On(rules.CandidatesVoters) || srv.node.machine.IsCandidate(peer.node.name)
}

// changeVoters asks the authority state machine to empty the voter record. If it has done so already,
// changeVoters goes on to change the voters. Otherwise a later tick tries again.
func (srv *server) changeVoters(voters, members serverSet) {
	s := srv.sim
	n := srv.node
	from := srv.config()

	// The node reports this to the machine as its request. It lapses unless a later tick repeats it.
	srv.changingVotersUntil = s.now + 2*s.heartbeat
	n.scheduleDrive()
	if !n.machine.MayChangeVoters() {
		return
	}

	// Sometimes hold up a removal. It may then reach the log when the old voters are on record again,
	// even in a later term, and the protocol must cope with that (A4).
	removesVoter := len(voters) < len(from.voters)
	if removesVoter && n.chance(10*s.profile.SlowBatch) {
		srv.changeDelayedUntil = s.now + randomDuration(n.rng, s.lease)
	}

	s.at(max(s.now, srv.changeDelayedUntil), &n.process, raftLoop, func() {
		if srv.caughtUp() && srv.config() == from {
			srv.configure(voters, members)
		}
	})
}

// configure appends a new membership to the leader's log.
func (srv *server) configure(voters, members serverSet) {
	if s := srv.sim; s.tracing {
		s.trace("%s changes the configuration to voters %v of members %v", srv.node.name, voters, members)
	}

	srv.append(entry{changesConfig: true, config: &configuration{voters: voters, members: members}})
	srv.append(entry{}) // a barrier, so that the voters become stable

	srv.scheduleReplicate()
	srv.node.scheduleDrive()
}

// voters returns the latest voters, for the voter record. They are stable, and may be recorded, once
// they have committed an entry after the one that made them voters (A4).
func (srv *server) voters() authority.Voters {
	config := srv.config()
	if config.voterIDs == nil && len(config.voters) > 0 {
		for _, voter := range config.voters {
			config.voterIDs = append(config.voterIDs, voter.serverID)
		}
		slices.Sort(config.voterIDs)
	}

	// Each entry points to the configuration in force. If the one before the last committed entry has
	// this one, then the change is committed, and so is an entry after it.
	stable := srv.isLeader && srv.commit > 0 && srv.entryAt(srv.commit-1).config == config
	return authority.Voters{IDs: config.voterIDs, Stable: stable}
}

// candidates returns the nodes that should be takeover candidates while they are alive. A member
// that is being removed stays one until its removal is committed (W6).
func (srv *server) candidates() nodeSet {
	nodes := srv.config().members.nodes()
	if srv.hasUncommittedChange() {
		nodes |= srv.entryAt(srv.commit).config.members.nodes()
	}
	return nodes
}

// asMember returns the server's entry in the root register's list of members.
func (srv *server) asMember() authority.Member {
	return authority.Member{Name: srv.node.name, ServerID: srv.label(), Address: srv.node.name}
}

// rootMembers returns the members that the leader wants the root register to list: those of its
// configuration, and those that are listed already.
func (srv *server) rootMembers() []authority.Member {
	var members []authority.Member
	for _, n := range srv.sim.nodes {
		// If a node has several servers in the configuration, the newest counts.
		member, found := srv.node.root.Member(n.name)
		for _, peer := range srv.config().members {
			if peer.node == n {
				member = peer.asMember()
				found = true
			}
		}

		if found {
			members = append(members, member)
		}
	}
	return members
}
