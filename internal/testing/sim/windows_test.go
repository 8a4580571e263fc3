package sim

import (
	"time"

	"github.com/coordd/coordd/internal/authority"
)

// Scripts of who may act: see scripts_test.go.

// S25: n2 has pledged, and its answer hangs for so long that its pledge runs out. n2 takes
// over, and the answer comes when n0 asks for pledges anew.
func pledgeRound(s *Sim) {
	var late func()
	n2 := s.nodes[2]
	s.script(stages(
		s.settled(0),
		do("n0 and n1 reach no arbiter, and n2's next answer hangs", func() {
			s.nodes[0].arbiterCut, s.nodes[1].arbiterCut = forever, forever
			s.pledges = func(from *node, tell func()) bool {
				if from == n2 && late == nil {
					late = tell
					return true
				}
				return false
			}
		}),
		when("n2 has pledged", func() bool { return late != nil }),
		do("n2 hears nobody", func() { s.part(2) }),
		when("n2 has taken over", s.mode(authority.Fallback)),
		do("n2's answer comes", func() { late() }),
		s.wait(s.lease/10),
	)...)
}

// W1: n0, which does not hear that n1 leads a later term, goes on to write R, and renews
// a's lease long after n1's first window.
func ownerTerm(s *Sim) {
	s.leaderLease = forever
	s.script(stages(
		s.deposed(),
		s.tries(b, x, 2*time.Second, 2*s.lease),
	)...)
}

// S20: n2 was started with a shorter L than the cluster was born with.
func paramsOfRoot(s *Sim) {
	n2 := s.nodes[2]
	n2.params.LeaseMs = authority.MinLease.Milliseconds()
	n2.arbiterCut = s.lease / 4 // another one brings the cluster forth
	s.script(stages(
		s.settled(0),
		do("n2 hears nobody", func() { s.part(2) }),
		s.wait(s.lease),
	)...)
}

// S59: a's grant waited, a sleeps, and n0 proposes to expire it. No other voter hears of
// that; n0's window closes, and opens again in the same term; a confirms.
func windowAgain(s *Sim) {
	n0, ttl := s.nodes[0], 5*s.lease
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		s.gets(b, x, 0, ttl),
		do("a waits for x", func() {
			s.only(a, 0)
			s.take(a, x, ttl, true)
		}),
		s.wait(s.lease/10),
		do("a sleeps; b gives x back", func() {
			s.clients[a].until[driver] = forever
			s.clients[b].now[x].giveBack(release)
		}),
		when("a has x, and knows it not", func() bool { l := n0.tenure.find(x); return l != nil && l.Session == s.clients[a].session }),
		do("n2 is down, and n1's Raft stands still", func() {
			s.nodes[2].crash(false)
			s.nodes[1].until[raftLoop] = forever
		}),
		when("n0 has proposed to expire it", func() bool { return n0.tenure.watched[x].expiring && n0.server.commit < len(n0.server.log) }),
		do("n0 reaches no arbiter", func() { n0.arbiterCut = forever }),
		when("n0's window has closed", func() bool { return !s.serving(0) }),
		do("n0 reaches it again", func() { n0.arbiterCut = 0 }),
		when("n0 has a window", func() bool { left, _ := n0.window(); return left > 0 }),
		do("a wakes up, and confirms", func() { s.resume(&s.clients[a].process) }),
		s.wait(s.lease/10),
		do("n1's Raft goes on, and b asks n0", func() {
			s.resume(&s.nodes[1].process, raftLoop)
			s.only(b, 0)
		}),
		s.tries(b, x, ttl, s.lease/2),
	)...)
}

// S58: n0 hands over while a write of its window hangs, so that it passes the barrier and
// cannot write yet. n1 leads, of which n0 does not hear, but it reads what n1 has written.
func handOverOwner(s *Sim) {
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		s.wait(s.lease*11/10),
		do("n0's writes hang", func() { s.hold(0, rootKey, func([]byte) bool { return true }) }),
		when("n0 has tried to write R", func() bool { return s.kept > 0 }),
		do("n0 hands over", func() { s.handOver(0) }),
		s.wait(s.lease/20),
		do("n0 hears nobody, its writes hang no more, and n1 leads", func() {
			s.part(0)
			s.arbiter.held = nil
			s.lead(1)
		}),
		s.wait(s.lease),
	)...)
}

// S21: a has given x back, which hangs, and asks anew.
func attemptNamed(s *Sim) {
	var given *request
	ttl := s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		do("a gives x back, which hangs, and asks anew", func() {
			at := s.clients[a].now[x]
			given = &request{kind: release, a: at, name: x, session: at.c.session, token: at.holder.Token(), sent: at.c.clock()}
			at.ended = at.holder.Release(at.c.clock())
			s.take(a, x, ttl, false)
		}),
		s.wait(s.lease/10),
		do("it is given back", func() {
			s.nodes[0].handle(given)
			s.only(b, 0)
		}),
		s.tries(b, x, ttl, s.lease/4),
	)...)
}

// V4: all takers are lost for good, and n3 is none.
func forcedTakeover(s *Sim) {
	n3 := s.nodes[3]
	s.script(stages(
		s.settled(0),
		do("all are lost for good, and n3 comes", func() {
			for _, n := range s.nodes[:3] {
				n.crash(true)
			}
			n3.start()
			s.only(a, 3)
		}),
		when("n3 has read R", func() bool { return n3.version != 0 }),
		do("n3 is made to take over", func() {
			n3.machine.Force(n3.clock(), true)
			n3.drive()
		}),
		s.within(4*s.lease, s.again(a, x, s.lease)),
	)...)
}

// within bounds how long it takes until the cluster serves.
func (s *Sim) within(d time.Duration, t stage) stage {
	t.in, t.wants = d, "live"
	return t
}

// V5: n0 is down, and n2 comes again and again as another one, which R is to have among
// its members.
func ownerWrites(s *Sim) {
	n2 := s.nodes[2]
	s.p.Members = true
	var comes func()
	comes = func() {
		if s.root.Mode == authority.Raft && !s.healed {
			n2.crash(true)
			n2.start()
			s.after(s.lease/2, nil, driver, comes)
		}
	}
	s.script(stages(
		s.settled(0),
		do("n0 is down; n2 forgets all, and does so again and again", func() {
			s.nodes[0].crash(false)
			comes()
		}),
		s.within(3*s.lease, when("n1 has taken over", s.mode(authority.Fallback))),
	)...)
}

// V8: there was a long lease once, and the nodes are not up for so long.
func ceilingFollows(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, 6*s.lease),
		do("a gives x back", func() { s.clients[a].now[x].giveBack(release) }),
		s.wait(2*s.lease),
		s.takeover(),
		s.within(3*s.lease, when("leases are granted anew", func() bool { return s.root.GraceDone })),
	)...)
}
