package sim

import (
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// group is a simulated Raft group. Each server has its own term, vote and log, and membership is
// stored in the log. Messages are simplified: an RPC and its response take a single step.
type group struct {
	s          *Sim
	id         leases.ID
	firstEpoch uint32 // epoch at bootstrap
	servers    []*server
	observed   []uint64 // term of each entry that any server has applied
	leaders    []uint64 // the terms that had a leader
}

// server is one incarnation of a node in a group.
type server struct {
	s  *Sim
	g  *group
	n  *node
	id int // index in g.servers

	serverID string // unique across groups

	// Persistent state.
	term  uint64
	voted int // server voted for in term, or -1
	log   []entry
	gone  bool // its data was wiped

	commit, applied int
	table           *table.Table
	isLeader        bool
	leader          int // leader of term, or -1
	lastContact     Time
	electionTimeout time.Duration

	// Leader state.
	termStart int // index of the term's first entry
	match     []int
	contact   []Time
	proposals []*proposal

	changingVotersUntil Time // the voter record stays empty until then
	changeDelayedUntil  Time // a voter change reaches the log then
}

type entry struct {
	term     uint64
	decided  uint64         // the term in which the op was decided
	op       *table.Op      // nil for barriers and membership changes
	proposal *proposal      // nil if no caller is waiting
	changes  bool           // this entry changes the membership
	config   *configuration // membership as of this entry
}

// proposal is a caller waiting for an op's result.
type proposal struct {
	done func(table.Result, error)
}

var (
	errNotLeading = &leases.UnavailableError{Reason: "not the leader"}
	errStaleTerm  = &leases.UnavailableError{Reason: "op was decided in another term"}
	errDeposed    = errors.Join(leases.ErrUnknownOutcome, errors.New("leadership was lost"))
)

// newServer adds a server with an empty log to g.
func (s *Sim) newServer(g *group, n *node) *server {
	v := &server{
		s: s, g: g, n: n, id: len(g.servers), voted: -1, leader: -1, lastContact: s.now, table: table.New(s.rules),
	}
	v.serverID = fmt.Sprintf("%s.%d.%x", n.name, v.id, g.id[:4])
	g.servers = append(g.servers, v)
	v.electionTimeout = v.randomTimeout()
	return v
}

func (v *server) randomTimeout() time.Duration {
	return v.s.heartbeat*5 + time.Duration(v.n.rng.Int64N(int64(v.s.heartbeat*5)))
}

// restart clears the volatile state.
func (v *server) restart() {
	v.commit, v.applied, v.table = 0, 0, table.New(v.s.rules)
	v.isLeader = false
	v.leader = -1
	v.lastContact = v.s.now
	v.proposals = nil
}

func (v *server) last() entry { return v.entryAt(len(v.log)) }

// entryAt returns the entry with 1-based index n, or an empty entry for 0.
func (v *server) entryAt(n int) entry {
	if n == 0 {
		return entry{config: emptyConfig}
	}
	return v.log[n-1]
}

func (v *server) voter() bool { return v.last().config.voters.contains(v) }

// running reports whether the server can respond to messages.
func (v *server) running() bool {
	return !v.gone && v.n.up && v.n.server == v && v.n.pausedUntil[raftLoop] <= v.s.now
}

// reaches reports whether w receives messages from v.
func (v *server) reaches(w *server) bool { return w.running() && v.s.linked(v.n, w.n) }

// majority reports whether count returns true for a majority of the voters.
func (v *server) majority(count func(*server) bool) bool {
	voters := v.last().config.voters
	yes := 0
	for _, w := range voters {
		if count(w) {
			yes++
		}
	}
	return 2*yes > len(voters)
}

// tick sends heartbeats or, after an election timeout, starts a campaign.
func (v *server) tick() {
	s := v.s
	switch {
	case v.isLeader:
		v.replicate()
		if v.isLeader && !v.majority(func(w *server) bool { return w == v || s.now-v.contact[w.id] < s.leaderLease }) {
			v.stepDown(v.term)
		}
		if v.isLeader {
			v.reconcileMembers()
		}
	case v.voter() && s.now-v.lastContact > v.electionTimeout:
		v.electionTimeout = v.randomTimeout()
		v.lastContact = s.now
		v.leader = -1
		v.campaign(false)
	}
}

// append adds an entry to the leader's log.
func (v *server) append(e entry) {
	e.term = v.term
	if !e.changes {
		e.config = v.last().config
	}
	v.log = append(v.log, e)
	if e.proposal != nil {
		v.proposals = append(v.proposals, e.proposal)
	}
}

// scheduleReplicate calls replicate after a network delay.
func (v *server) scheduleReplicate() {
	v.s.after(v.n.latency(), &v.n.process, raftLoop, func() {
		if v.isLeader && v.running() {
			v.replicate()
		}
	})
}

// replicate exchanges AppendEntries with every reachable follower.
func (v *server) replicate() {
	for len(v.match) < len(v.g.servers) {
		v.match, v.contact = append(v.match, 0), append(v.contact, v.s.now)
	}

	for _, w := range v.last().config.members {
		if w == v || !v.reaches(w) {
			continue
		}
		if w.term > v.term {
			if w.reaches(v) {
				v.stepDown(w.term)
				return
			}
			continue
		}
		w.follow(v)
		if w.reaches(v) {
			v.match[w.id], v.contact[w.id] = len(v.log), v.s.now
		}
	}

	v.advance()
}

// follow handles AppendEntries from leader v.
func (w *server) follow(v *server) {
	w.observeTerm(v.term)
	w.leader = v.id
	w.lastContact = w.s.now
	w.log = v.log[:len(v.log):len(v.log)]
	w.commit = max(w.commit, min(v.commit, len(w.log)))
}

// advance commits the latest entry of the leader's term that a majority has stored.
func (v *server) advance() {
	for n := len(v.log); n > v.commit && v.log[n-1].term == v.term; n-- {
		if v.majority(func(w *server) bool { return w == v || v.match[w.id] >= n }) {
			v.commit = n
			break
		}
	}
	if v.applied < v.commit {
		v.apply()
		v.n.scheduleDrive()
	}
}

// apply applies the committed entries to the table.
func (v *server) apply() {
	for v.applied < v.commit {
		e := &v.log[v.applied]
		v.applied++
		first := v.g.observe(v.applied, e.term)
		if e.op == nil {
			if e.proposal != nil {
				v.settle(e.proposal, table.Result{}, nil)
			}
			continue
		}
		if v.s.rules.On(rules.DecidedTerm) && e.decided != e.term {
			v.settle(e.proposal, table.Result{}, errStaleTerm)
			continue
		}
		res := v.table.Apply(*e.op)
		if first {
			v.s.committed(v, e, res)
		}
		if !v.settle(e.proposal, res, nil) && v.isLeader {
			v.n.appliedForeign(v, res)
		}
	}
}

// observe reports whether this is the entry's first application. It also checks the simulated Raft
// itself: all servers must apply the same entries.
func (g *group) observe(index int, term uint64) (first bool) {
	if index > len(g.observed) {
		g.observed = append(g.observed, term)
		return true
	}
	if was := g.observed[index-1]; was != term {
		g.s.violate("raft", "entry %d of group %.2v was applied with terms %d and %d", index, g.id, was, term)
	}
	return false
}

// settle completes p and returns true if p is one of this leader's pending proposals.
func (v *server) settle(p *proposal, res table.Result, err error) bool {
	for i, q := range v.proposals {
		if q == p && p != nil {
			v.proposals = append(v.proposals[:i], v.proposals[i+1:]...)
			v.respond(p, res, err)
			return true
		}
	}
	return false
}

// respond calls the proposal's callback after a short delay.
func (v *server) respond(p *proposal, res table.Result, err error) {
	v.s.after(v.n.latency()/8, &v.n.process, driver, func() { p.done(res, err) })
}

// propose queues op behind earlier ops of the same class. If check is not nil, it can reject the op
// just before the append. done is called once, unless the node crashes.
func (v *server) propose(op *table.Op, decided uint64, part class, check func() error, done func(table.Result, error)) {
	n := v.n
	n.batched[part] = max(n.batched[part], v.s.now+n.proposalDelay())
	v.s.at(n.batched[part], &n.process, part, func() {
		p := &proposal{done}
		if check != nil {
			if err := check(); err != nil {
				v.respond(p, table.Result{}, err)
				return
			}
		}
		v.s.after(0, &n.process, raftLoop, func() {
			if !v.isLeader || n.server != v {
				v.respond(p, table.Result{}, errNotLeading)
				return
			}
			v.append(entry{op: op, decided: decided, proposal: p})
			v.scheduleReplicate()
		})
	})
}

// caughtUp reports whether a leader's table has applied an entry of its term.
func (v *server) caughtUp() bool { return v.isLeader && v.applied >= v.termStart }

// hasQuorum reports whether a majority of voters confirms v as the leader of term (N4).
func (v *server) hasQuorum(term uint64) bool {
	return v.isLeader && v.term == term && v.majority(func(w *server) bool {
		return w == v || v.reaches(w) && w.reaches(v) && w.term == term
	})
}
