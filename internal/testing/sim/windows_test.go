package sim

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
)

// Scripts for windows and takeovers. See scripts_test.go.

// n2's promise is delayed until it has expired and n2 has taken over. It then arrives during a
// later request for promises (S25).
func promiseNonce(s *Sim) {
	var late func()
	n2 := s.nodes[2]
	s.script(stages(
		s.settled(0),
		do("n0 and n1 lose the arbiter, and n2's next response hangs", func() {
			s.nodes[0].arbiterCut, s.nodes[1].arbiterCut = forever, forever
			s.delayPromise = func(from *node, deliver func()) bool {
				if from == n2 && late == nil {
					late = deliver
					return true
				}
				return false
			}
		}),
		when("n2 has promised", func() bool { return late != nil }),
		do("n2 is isolated", func() { s.isolate(2) }),
		when("n2 has taken over", s.mode(authority.Fallback)),
		do("n2's response arrives", func() { late() }),
		s.wait(s.lease/10),
	)...)
}

// n0 misses n1's election, keeps writing the root register and keeps renewing a's lease (W1).
func ownerTerm(s *Sim) {
	s.leaderLease = forever
	s.script(stages(
		s.deposed(),
		s.tries(b, x, 2*time.Second, 2*s.lease),
	)...)
}

// n0 proposes to expire a's unconfirmed grant, but the entry does not commit. n0's window closes
// and reopens in the same term, and then a confirms the grant (S59).
func windowAgain(s *Sim) {
	n0, ttl := s.nodes[0], 5*s.lease
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		s.gets(b, x, 0, ttl),
		do("a waits for x", func() {
			s.connectOnly(a, 0)
			s.acquire(a, x, ttl, true)
		}),
		s.wait(s.lease/10),
		do("a pauses; b releases x", func() {
			s.clients[a].pausedUntil[driver] = forever
			s.clients[b].attempts[x].relinquish(release)
		}),
		when("x is granted to the paused client a", func() bool {
			l := n0.lessor.find(x)
			return l != nil && l.Session == s.clients[a].session
		}),
		do("n2 is down, and n1's Raft stalls", func() {
			s.nodes[2].crash(false)
			s.nodes[1].pausedUntil[raftLoop] = forever
		}),
		when("n0 has proposed to expire it", func() bool {
			return n0.lessor.deadlines[x].expiring && n0.server.commit < len(n0.server.log)
		}),
		do("n0 loses the arbiter", func() { n0.arbiterCut = forever }),
		when("n0's window has closed", func() bool { return !s.serving(0) }),
		do("n0 reaches it again", func() { n0.arbiterCut = 0 }),
		when("n0 has a window", func() bool { left, _ := n0.window(); return left > 0 }),
		do("a resumes and confirms", func() { s.resume(&s.clients[a].process) }),
		s.wait(s.lease/10),
		do("n1's Raft resumes, and b switches to n0", func() {
			s.resume(&s.nodes[1].process, raftLoop)
			s.connectOnly(b, 0)
		}),
		s.tries(b, x, ttl, s.lease/2),
	)...)
}

// n0's handover passes its barrier and waits behind a hanging write. Meanwhile n1 is elected and
// writes the root register. n0 reads that write but still considers itself leader (S58).
func handoverOwner(s *Sim) {
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		s.wait(s.lease*11/10),
		do("n0's writes hang", func() { s.delayWrites(0, rootKey, func([]byte) bool { return true }) }),
		when("n0 has sent a write", func() bool { return s.delayedWrites > 0 }),
		do("n0 hands over", func() { s.handOver(0) }),
		s.wait(s.lease/20),
		do("n0 is isolated, its writes work again, and n1 leads", func() {
			s.isolate(0)
			s.arbiter.delayWrite = nil
			s.lead(1)
		}),
		s.wait(s.lease),
	)...)
}

// Client a starts a new attempt while its release of the previous lease is delayed (S21).
func attemptMatches(s *Sim) {
	var delayed *request
	ttl := s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		do("a's release is delayed, and a starts a new attempt", func() {
			at := s.clients[a].attempts[x]
			delayed = &request{
				kind:    release,
				sender:  at,
				name:    x,
				session: at.client.session,
				token:   at.holder.Token(),
				sent:    at.client.clock(),
			}
			at.ended = at.holder.Release(at.client.clock())
			s.acquire(a, x, ttl, false)
		}),
		s.wait(s.lease/10),
		do("the release arrives", func() {
			s.nodes[0].handle(delayed)
			s.connectOnly(b, 0)
		}),
		s.tries(b, x, ttl, s.lease/4),
	)...)
}

// All takeover candidates are lost permanently, and only n3 remains (V4).
func forcedTakeover(s *Sim) {
	n3 := s.nodes[3]
	s.script(stages(
		s.settled(0),
		do("all candidates are wiped and n3 starts", func() {
			for _, n := range s.nodes[:3] {
				n.crash(true)
			}
			n3.start()
			s.connectOnly(a, 3)
		}),
		when("n3 has read the root register", func() bool { return n3.version != 0 }),
		do("n3 is forced to take over", func() {
			n3.machine.Force(n3.clock(), true)
			n3.drive()
		}),
		s.within(4*s.lease, s.retryAcquire(a, x, s.lease)),
	)...)
}

// within makes it a liveness violation if stage t takes longer than d.
func (s *Sim) within(d time.Duration, t stage) stage {
	t.timeout, t.invariant = d, "live"
	return t
}

// n0 is down and n2 keeps restarting. If n2 advertised each incarnation in the root register, those
// writes would postpone the takeover forever (V5).
func ownerWrites(s *Sim) {
	n2 := s.nodes[2]
	s.profile.Members = true
	var restart func()
	restart = func() {
		if s.root.Mode == authority.Raft && !s.healed {
			n2.crash(true)
			n2.start()
			s.after(s.lease/2, nil, driver, restart)
		}
	}
	s.script(stages(
		s.settled(0),
		do("n0 is down; n2 repeatedly restarts without its data", func() {
			s.nodes[0].crash(false)
			restart()
		}),
		s.within(3*s.lease, when("n1 has taken over", s.mode(authority.Fallback))),
	)...)
}

// A released lease with a long TTL must not lengthen later grace periods (V8).
func ceilingFollows(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, 6*s.lease),
		do("a releases x", func() { s.clients[a].attempts[x].relinquish(release) }),
		s.wait(2*s.lease),
		s.takeover(),
		s.within(3*s.lease, when("the grace period has ended", func() bool { return s.root.GraceDone })),
	)...)
}
