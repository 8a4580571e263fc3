package sim

import (
	"slices"

	"github.com/coordd/coordd/internal/protocol/table"
)

// campaign runs a pre-vote and then an election.
func (v *server) campaign(transfer bool) {
	s := v.s
	if !v.majority(func(w *server) bool {
		if w == v {
			return true
		}
		if !v.reaches(w) || !w.reaches(v) {
			return false
		}
		if w.term > v.term {
			v.observeTerm(w.term)
		}
		quiet := !w.isLeader && (w.leader < 0 || s.now-w.lastContact > s.heartbeat*4)
		return (quiet || transfer) && !w.newer(v)
	}) {
		return
	}

	v.observeTerm(v.term + 1)
	v.voted = v.id
	if v.majority(func(w *server) bool {
		if w == v {
			return true
		}
		if !v.reaches(w) {
			return false
		}
		w.observeTerm(v.term)
		if w.term > v.term || w.voted >= 0 && w.voted != v.id || w.newer(v) {
			return false
		}
		w.voted = v.id
		w.lastContact = s.now
		return w.reaches(v)
	}) {
		v.becomeLeader()
	}
}

// newer reports whether w's log is more up to date than v's.
func (w *server) newer(v *server) bool {
	a := w.last().term
	b := v.last().term
	return a > b || a == b && len(w.log) > len(v.log)
}

func (v *server) observeTerm(term uint64) {
	if term > v.term {
		v.stepDown(term)
	}
}

// stepDown makes v a follower in term, with no known leader.
func (v *server) stepDown(term uint64) {
	if term > v.term {
		v.term = term
		v.voted = -1
	}

	v.leader = -1
	if !v.isLeader {
		return
	}

	v.isLeader = false
	v.lastContact = v.s.now
	if v.s.tracing {
		v.s.trace("%s steps down in term %d", v.n.name, v.term)
	}

	lost := v.proposals
	v.proposals = nil
	for _, p := range lost {
		v.respond(p, table.Result{}, errDeposed)
	}

	v.n.scheduleDrive()
}

func (v *server) becomeLeader() {
	s := v.s
	v.isLeader = true
	v.leader = v.id
	v.match = make([]int, len(v.g.servers), len(v.g.servers)+4)
	v.contact = make([]Time, len(v.g.servers), len(v.g.servers)+4)
	for i := range v.contact {
		v.contact[i] = s.now
	}
	if s.tracing {
		s.trace("%s leads term %d", v.n.name, v.term)
	}

	s.counts.Elections++
	if slices.Contains(v.g.leaders, v.term) {
		s.violate("raft", "term %d of group %.2v has two leaders", v.term, v.g.id)
	}

	v.g.leaders = append(v.g.leaders, v.term)
	v.append(entry{})
	v.termStart = len(v.log)
	v.n.scheduleDrive()
	v.scheduleReplicate()
}
