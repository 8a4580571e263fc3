package sim

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
)

// This file holds the elections of the simulated Raft; see raft.go for the model. A whole election is
// one event, in which the candidate calls each voter directly. Partitions still matter: a voter may
// get a request and change its state although its response is lost.

// campaignReason says why a server stands for election.
type campaignReason uint8

const (
	forVacancy  campaignReason = iota // it has not heard from a leader
	forTransfer                       // leadership is being transferred to it, so a working leader is no obstacle
)

// randomElectionTimeout returns 5 to 10 heartbeats. The randomness keeps candidates apart.
func (srv *server) randomElectionTimeout() time.Duration {
	minimum := 5 * srv.sim.heartbeat
	return minimum + randomDuration(srv.node.rng, minimum)
}

// campaign tries to make srv the leader of a new term.
func (srv *server) campaign(reason campaignReason) {
	// The pre-vote keeps a server that cannot win from raising the term, which would depose the leader.
	if !srv.majority(func(voter *server) bool { return srv.requestPreVote(voter, reason) }) {
		return
	}

	srv.observeTerm(srv.term + 1)
	srv.votedFor = srv.id
	if srv.majority(srv.requestVote) {
		srv.becomeLeader()
	}
}

// requestPreVote reports whether voter says that it would vote for srv. The voter's state is unchanged.
func (srv *server) requestPreVote(voter *server, reason campaignReason) bool {
	if voter == srv {
		return true
	}
	if !srv.connectedTo(voter) {
		return false
	}

	srv.observeTerm(voter.term)

	s := srv.sim
	followsLeader := voter.leader != noServer && s.now-voter.lastContact <= s.contactTimeout()
	hasLeader := voter.isLeader || followsLeader
	if hasLeader && reason != forTransfer {
		return false
	}
	return !voter.hasNewerLog(srv)
}

// requestVote asks for voter's vote, and reports whether srv learns that it got it.
func (srv *server) requestVote(voter *server) bool {
	if voter == srv {
		return true
	}
	if !srv.reaches(voter) {
		return false
	}

	voter.observeTerm(srv.term)

	votedForOther := voter.votedFor != noServer && voter.votedFor != srv.id
	if voter.term > srv.term || votedForOther || voter.hasNewerLog(srv) {
		return false
	}

	voter.votedFor = srv.id
	voter.lastContact = srv.sim.now
	return voter.reaches(srv)
}

// hasNewerLog reports whether srv's log is more up to date than the candidate's. It must then refuse
// its vote, because the candidate may lack a committed entry.
func (srv *server) hasNewerLog(candidate *server) bool {
	ownTerm := srv.last().term
	candidateTerm := candidate.last().term
	if ownTerm != candidateTerm {
		return ownTerm > candidateTerm
	}
	return len(srv.log) > len(candidate.log)
}

// canTransferTo reports whether the leader srv can ask successor, which may be nil, to campaign.
func (srv *server) canTransferTo(successor *server) bool {
	return successor != nil && successor.group == srv.group && successor.isVoter() && srv.reaches(successor)
}

// observeTerm moves srv to term, as a follower, if that term is later than its own.
func (srv *server) observeTerm(term uint64) {
	if term > srv.term {
		srv.stepDown(term)
	}
}

// stepDown makes srv a follower in term, with no known leader.
func (srv *server) stepDown(term uint64) {
	if term > srv.term {
		srv.term = term
		srv.votedFor = noServer
	}

	srv.leader = noServer
	if !srv.isLeader {
		return
	}

	s := srv.sim
	srv.isLeader = false
	srv.lastContact = s.now
	if s.tracing {
		s.trace("%s steps down in term %d", srv.node.name, srv.term)
	}

	// The next leader may still commit the pending entries, so their outcome is unknown.
	pending := srv.proposals
	srv.proposals = nil
	for _, p := range pending {
		srv.respond(p, table.Result{}, errDeposed)
	}

	srv.node.scheduleDrive()
}

func (srv *server) becomeLeader() {
	s := srv.sim

	srv.isLeader = true
	srv.leader = srv.id
	srv.match = make([]int, len(srv.group.servers))
	srv.contact = slices.Repeat([]Time{s.now}, len(srv.group.servers))

	if s.tracing {
		s.trace("%s leads term %d", srv.node.name, srv.term)
	}
	s.counts.Elections++
	srv.group.recordLeader(srv.term)

	// Entries of earlier terms commit only along with one of this term, so start with a barrier, an
	// entry that does nothing.
	srv.append(entry{})
	srv.termStart = len(srv.log)

	srv.node.scheduleDrive()
	srv.scheduleReplicate()
}

// recordLeader notes an election, and checks Raft's promise that a term has at most one leader.
func (g *group) recordLeader(term uint64) {
	if slices.Contains(g.leaderTerms, term) {
		g.sim.violate("raft", "term %d of group %.2v has two leaders", term, g.id)
	}
	g.leaderTerms = append(g.leaderTerms, term)
}
