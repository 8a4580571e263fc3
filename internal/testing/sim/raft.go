package sim

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// This file models Raft's log replication. Elections are in election.go, and changes of membership
// in membership.go. The real cluster uses hashicorp/raft, whose goroutines and timers cannot run here.
//
// The model keeps what the lease protocol must cope with: each server has its own term, vote and
// log, a deposed leader may not know it, and a proposal may commit after its caller was told that the
// outcome is unknown. The rest is simplified. An RPC and its response are one function call on the
// peer, a leader sends its whole log, and only leaders apply entries to the lease table.

// group is a Raft cluster. A run can have several, because nodes replace a group that stays without a
// leader. The root register of the arbiter, an external store, names the one that may act.
type group struct {
	sim        *Sim
	id         leases.ID
	firstEpoch uint32    // epoch at bootstrap
	servers    []*server // all that have ever tried to join

	// What the checks of the model itself remember.
	appliedTerms []uint64 // term of each entry that any server has applied
	leaderTerms  []uint64 // the terms that had a leader
}

// noServer stands for the absence of a server's id.
const noServer = -1

// server is one incarnation of a node in a group. A node that loses its disk or changes groups gets
// a new server, so that it cannot vote or acknowledge entries as its former self.
//
// Log indexes start at 1, so an index is also the number of entries up to that point.
type server struct {
	sim      *Sim
	group    *group
	node     *node
	id       int    // index in group.servers
	serverID string // unique across groups
	gone     bool   // its node was wiped or has left the group

	// State that survives a crash.
	term     uint64
	votedFor int // in term, or noServer
	log      []entry

	commit          int // index of the last entry that is known to be committed
	applied         int // index of the last entry that table reflects
	table           *table.Table
	isLeader        bool
	leader          int  // leader of term, or noServer
	lastContact     Time // when the election timeout last restarted
	electionTimeout time.Duration

	// State of a leader. The first two slices are indexed by the servers' ids.
	match     []int       // index of the last entry that each server has acknowledged
	contact   []Time      // when each server last responded
	termStart int         // index of the term's first entry
	proposals []*proposal // appended in this term, and without a result

	// State of a change of the voters; see changeVoters.
	changingVotersUntil Time // the arbiter's list of the voters stays empty until then
	changeDelayedUntil  Time // a delayed change reaches the log then
}

// entry is an entry of a Raft log: an op on the lease table, a change of membership, or a barrier,
// which does nothing but commit the entries before it.
type entry struct {
	term          uint64
	op            *table.Op      // nil for barriers and changes of membership
	decidedTerm   uint64         // the term in which the leader decided on op
	proposal      *proposal      // nil if no caller is waiting
	changesConfig bool           // this entry changes the membership
	config        *configuration // membership as of this entry
}

// skipped reports whether the entry's op must be ignored, because it was decided in one term and
// reached the log in another. What the leader knew when it decided may no longer be true (S41 in
// docs/design/protocol-rationale.md). set.On is always true, except in the test that shows why this
// rule is needed.
func (e *entry) skipped(set rules.Set) bool {
	return set.On(rules.DecidedTerm) && e.decidedTerm != e.term
}

// proposal is a caller that waits for an entry's result.
type proposal struct {
	done func(table.Result, error)
}

var (
	errNotLeading = &leases.UnavailableError{Reason: "not the leader"}
	errStaleTerm  = &leases.UnavailableError{Reason: "op was decided in another term"}
	errDeposed    = errors.Join(leases.ErrUnknownOutcome, errors.New("leadership was lost"))
)

// group returns the Raft group with the given ID, creating it if necessary.
func (s *Sim) group(id leases.ID) *group {
	for _, g := range s.groups {
		if g.id == id {
			return g
		}
	}

	g := &group{sim: s, id: id}
	s.groups = append(s.groups, g)
	return g
}

// newServer creates a server for n with an empty log. It is no member of g until a leader adds it.
func (s *Sim) newServer(g *group, n *node) *server {
	id := len(g.servers)
	srv := &server{
		sim:         s,
		group:       g,
		node:        n,
		id:          id,
		serverID:    fmt.Sprintf("%s.%d.%x", n.name, id, g.id[:4]),
		votedFor:    noServer,
		table:       table.New(s.rules),
		leader:      noServer,
		lastContact: s.now,
	}
	srv.electionTimeout = srv.randomElectionTimeout()

	g.servers = append(g.servers, srv)
	return srv
}

// restart clears the state that does not survive a crash.
func (srv *server) restart() {
	srv.commit = 0
	srv.applied = 0
	srv.table = table.New(srv.sim.rules)
	srv.isLeader = false
	srv.leader = noServer
	srv.lastContact = srv.sim.now
	srv.proposals = nil
}

// entryAt returns the entry with the given index, or an empty entry for 0.
func (srv *server) entryAt(index int) entry {
	if index == 0 {
		return entry{config: emptyConfig}
	}
	return srv.log[index-1]
}

func (srv *server) last() entry { return srv.entryAt(len(srv.log)) }

// config returns the latest membership in the log. Raft uses it even before it is committed.
func (srv *server) config() *configuration { return srv.last().config }

func (srv *server) isVoter() bool { return srv.config().voters.contains(srv) }

// running reports whether the server can respond to messages.
func (srv *server) running() bool {
	n := srv.node
	return !srv.gone && n.up && n.server == srv && !n.paused(raftLoop, srv.sim.now)
}

// reaches reports whether peer receives the messages of srv. Links can fail in one direction.
func (srv *server) reaches(peer *server) bool {
	return peer.running() && srv.sim.linked(srv.node, peer.node)
}

// connectedTo reports whether messages pass in both directions.
func (srv *server) connectedTo(peer *server) bool { return srv.reaches(peer) && peer.reaches(srv) }

// majority calls agrees for every voter, and reports whether it returned true for most of them.
func (srv *server) majority(agrees func(voter *server) bool) bool {
	voters := srv.config().voters

	count := 0
	for _, voter := range voters {
		if agrees(voter) {
			count++
		}
	}
	return 2*count > len(voters)
}

// tick does a leader's periodic work or, after an election timeout, starts a campaign.
func (srv *server) tick() {
	if srv.isLeader {
		srv.tickLeader()
		return
	}

	now := srv.sim.now
	if srv.isVoter() && now-srv.lastContact > srv.electionTimeout {
		srv.electionTimeout = srv.randomElectionTimeout()
		srv.lastContact = now
		srv.leader = noServer
		srv.campaign(forVacancy)
	}
}

func (srv *server) tickLeader() {
	s := srv.sim

	srv.replicate() // also serves as the heartbeat
	if !srv.isLeader {
		return
	}

	inContact := func(voter *server) bool { return voter == srv || s.now-srv.contact[voter.id] < s.leaderLease }
	if !srv.majority(inContact) {
		srv.node.quorumLosses = append(srv.node.quorumLosses, s.now)
		srv.stepDown(srv.term)
		return
	}

	srv.reconcileMembers()
}

// append adds an entry to the leader's log.
func (srv *server) append(e entry) {
	e.term = srv.term
	if !e.changesConfig {
		e.config = srv.config()
	}
	srv.log = append(srv.log, e)

	if e.proposal != nil {
		srv.proposals = append(srv.proposals, e.proposal)
	}
}

// scheduleReplicate calls replicate after a network delay.
func (srv *server) scheduleReplicate() {
	srv.sim.after(srv.node.latency(), &srv.node.process, raftLoop, func() {
		if srv.isLeader && srv.running() {
			srv.replicate()
		}
	})
}

// replicate exchanges AppendEntries with every reachable follower, and commits what it can.
func (srv *server) replicate() {
	now := srv.sim.now

	// Make room for the servers that were created since the election.
	for len(srv.match) < len(srv.group.servers) {
		srv.match = append(srv.match, 0)
		srv.contact = append(srv.contact, now)
	}

	for _, peer := range srv.config().members {
		if peer == srv || !srv.reaches(peer) {
			continue
		}
		responseArrives := peer.reaches(srv)

		if peer.term > srv.term { // it rejects the request
			if responseArrives {
				srv.stepDown(peer.term)
				return
			}
			continue
		}

		peer.follow(srv)
		if responseArrives {
			srv.match[peer.id] = len(srv.log)
			srv.contact[peer.id] = now
		}
	}

	srv.advanceCommit()
}

// follow handles AppendEntries from leader.
func (srv *server) follow(leader *server) {
	srv.observeTerm(leader.term)
	srv.leader = leader.id
	srv.lastContact = srv.sim.now

	// The logs share their entries. Without spare capacity, an append to this one makes a copy.
	srv.log = slices.Clip(leader.log)
	srv.commit = max(srv.commit, min(leader.commit, len(srv.log)))
}

// advanceCommit commits the latest entry of the leader's own term that a majority has stored, and
// with it all earlier entries.
func (srv *server) advanceCommit() {
	for index := len(srv.log); index > srv.commit && srv.log[index-1].term == srv.term; index-- {
		hasStored := func(voter *server) bool { return voter == srv || srv.match[voter.id] >= index }
		if srv.majority(hasStored) {
			srv.commit = index
			break
		}
	}

	if srv.applied < srv.commit {
		srv.applyCommitted()
		srv.node.scheduleDrive()
	}
}

// applyCommitted applies the committed entries to the table, and completes their proposals.
func (srv *server) applyCommitted() {
	for srv.applied < srv.commit {
		e := &srv.log[srv.applied]
		srv.applied++
		firstInGroup := srv.group.recordApplied(srv.applied, e.term)

		if e.op == nil {
			srv.complete(e.proposal, table.Result{}, nil)
			continue
		}
		if e.skipped(srv.sim.rules) {
			srv.complete(e.proposal, table.Result{}, errStaleTerm)
			continue
		}

		res := srv.table.Apply(*e.op)
		if firstInGroup {
			srv.sim.committed(srv, e, res)
		}

		ownProposal := srv.complete(e.proposal, res, nil)
		if !ownProposal && srv.isLeader {
			srv.node.appliedForeign(srv, res)
		}
	}
}

// recordApplied notes that a server applies an entry, and reports whether it is the first to do so.
// It checks Raft's promise that all servers apply the same entry at the same index.
func (g *group) recordApplied(index int, term uint64) (first bool) {
	if index > len(g.appliedTerms) {
		g.appliedTerms = append(g.appliedTerms, term)
		return true
	}

	if earlier := g.appliedTerms[index-1]; earlier != term {
		g.sim.violate("raft", "entry %d of group %.2v was applied with terms %d and %d", index, g.id, earlier, term)
	}
	return false
}

// complete responds to p and returns true if p is one of this leader's pending proposals. It may be
// nil, or come from an earlier leader.
func (srv *server) complete(p *proposal, res table.Result, err error) bool {
	i := slices.Index(srv.proposals, p)
	if i < 0 {
		return false
	}

	srv.proposals = slices.Delete(srv.proposals, i, i+1)
	srv.respond(p, res, err)
	return true
}

// respond passes a result from the Raft loop to the proposer, after a short delay.
func (srv *server) respond(p *proposal, res table.Result, err error) {
	srv.node.after(srv.node.latency()/8, func() { p.done(res, err) })
}

// propose submits op to the log, and calls done once with the result, unless the node crashes or
// leaves the group.
//
// As in the real node, the op passes through two goroutines, and either can stall: the proposing
// part, where it queues behind that part's earlier ops, and then the Raft loop. If check is not nil,
// it can reject the op between the two.
func (srv *server) propose(
	op *table.Op, decidedTerm uint64, part processPart, check func() error, done func(table.Result, error),
) {
	s := srv.sim
	n := srv.node
	p := &proposal{done: done}

	appendToLog := func() {
		if !srv.isLeader || n.server != srv {
			srv.respond(p, table.Result{}, errNotLeading)
			return
		}

		srv.append(entry{op: op, decidedTerm: decidedTerm, proposal: p})
		srv.scheduleReplicate()
	}

	n.lastProposal[part] = max(n.lastProposal[part], s.now+n.workDelay())
	s.at(n.lastProposal[part], &n.process, part, func() {
		if check != nil {
			if err := check(); err != nil {
				srv.respond(p, table.Result{}, err)
				return
			}
		}
		s.after(0, &n.process, raftLoop, appendToLog)
	})
}

// caughtUp reports whether a leader has applied an entry of its own term. Its table then reflects
// everything that earlier leaders committed.
func (srv *server) caughtUp() bool { return srv.isLeader && srv.applied >= srv.termStart }

// hasQuorum reports whether a majority of the voters confirms srv as the leader of term (rule N4 of
// docs/design/protocol.md).
func (srv *server) hasQuorum(term uint64) bool {
	if !srv.isLeader || srv.term != term {
		return false
	}

	return srv.majority(func(voter *server) bool {
		if voter == srv {
			return true
		}
		return srv.connectedTo(voter) && voter.term == term
	})
}
