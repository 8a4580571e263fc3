package sim

import (
	"bytes"

	"github.com/coordd/coordd/internal/protocol/authority"
)

// Scripts for inherited windows (W11). See scripts_test.go.

// electsRootGone cuts the given nodes off from the arbiter, and waits until n1 has won an election.
func (s *Sim) electsRootGone(nodes ...int) []stage {
	return stages(
		do("the arbiter fails", func() {
			for _, i := range nodes {
				s.nodes[i].arbiterCut = forever
			}
		}),
		s.leads(1),
	)
}

func (s *Sim) leads(i int) stage {
	var next Time
	return when(nodeNames[i]+" leads", func() bool {
		if s.now >= next {
			next = s.now + s.lease/10
			s.lead(i)
		}
		return s.nodes[i].server != nil && s.nodes[i].server.caughtUp()
	})
}

// n1 is elected during an arbiter outage, and all members are running (V32).
func windowInherited(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.wait(s.lease),
		s.electsRootGone(0, 1, 2),
		do("a switches to n1", func() { s.connectOnly(a, 1) }),
		s.within(s.lease, s.retryAcquire(a, x, s.lease)),
		s.lasts(3*s.lease, "n1 serves", func() bool { return s.serving(1) }),
	)...)
}

// n2 is no candidate in n1's copy of the root register, but has led since and added itself (S94).
func inheritedNodes(s *Sim) {
	s.leaderLease = 4 * s.heartbeat
	s.script(stages(
		s.settled(0),
		s.crashes(2),
		when("n2 is dropped", func() bool { return len(s.nodes[1].root.Candidates) == 2 }),
		do("n0 and n1 lose the arbiter", func() { s.nodes[0].arbiterCut, s.nodes[1].arbiterCut = forever, forever }),
		s.wait(s.lease/2), // n0 adds no candidate after a failed write
		do("n2 returns", s.nodes[2].start),
		s.wait(s.lease/5),
		s.leads(2),
		when("n2 is a candidate", func() bool { return len(s.root.Candidates) == 3 }),
		do("n2 is isolated", func() { s.isolate(2) }),
		s.wait(s.lease/5),
		s.leads(1),
		when("n2 has taken over", s.mode(authority.Fallback)),
	)...)
}

// Only n0 knows of n3, and its write that makes n3 a candidate takes effect late (S95).
func inheritedCandidates(s *Sim) {
	var free func()
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		s.wait(s.lease),
		do("n3 joins n0 behind a partition, and the write that adds it hangs", func() {
			free = s.delayWrites(
				0,
				rootKey,
				func(data []byte) bool { return bytes.Contains(data, []byte(nodeNames[3])) },
			)
			s.nodes[3].start()
			s.isolate(0)
			s.isolate(3)
			s.link(0, 3)
		}),
		when("n0 has sent the write", func() bool { return s.delayedWrites > 0 }),
		s.electsRootGone(0, 1, 2),
		do("n3 is isolated, n0 returns, and its write takes effect", func() {
			s.reconnectAll()
			s.isolate(3)
			free()
			s.listed &^= 1 << 3 // no leader has read that version
		}),
		when("n3 has taken over", s.mode(authority.Fallback)),
	)...)
}

// n0's late write records four voters, but n1 has three. n2 and n3 then miss a grant (S96).
func inheritedVoters(s *Sim) {
	var free func()
	n0 := s.nodes[0]
	s.script(stages(
		s.withLongGrace(),
		do("n0 prepares a voter change", func() { n0.server.changingVotersUntil = forever }),
		when("the record is empty", func() bool { return len(s.nodes[1].root.Voters) == 0 }),
		do("the change times out, and n0's writes hang", func() {
			n0.server.changingVotersUntil = 0
			free = s.delayWrites(0, rootKey, func([]byte) bool { return true })
		}),
		when("n0 has sent the record", func() bool { return s.delayedWrites > 0 }),
		do("n3's demotion reaches the log", func() {
			v := n0.server
			v.configure(v.last().config.voters.without(s.nodes[3].server), v.last().config.members)
			v.changeDelayedUntil = forever
		}),
		s.wait(s.lease/10),
		s.electsRootGone(0, 1, 2, 3),
		s.wait(s.lease),
		s.cutsFirstSite(),
		do("a switches to n1", func() { s.connectOnly(a, 1) }),
		s.tries(a, x, s.longTTL(), s.lease/5),
		do("the write takes effect, and n2 and n3 reach the arbiter", func() {
			free()
			s.nodes[2].arbiterCut, s.nodes[3].arbiterCut = 0, 0
		}),
		s.competesAt(2),
	)...)
}

// n0's late write lowers the TTL ceiling after n1 has granted a longer TTL (S97).
func inheritedCeiling(s *Sim) {
	var free func()
	s.script(stages(
		s.withLongGrace(),
		s.wait(s.lease/2),
		do("c releases z, and the write that lowers the ceiling hangs", func() {
			free = s.delayWrites(0, rootKey, func(data []byte) bool {
				root, _ := authority.DecodeRoot(data)
				return root.Ceiling() < s.longTTL()
			})
			s.clients[c].attempts[z].relinquish(release)
		}),
		when("n0 has sent the write", func() bool { return s.delayedWrites > 0 }),
		s.electsRootGone(0, 1, 2),
		do("a switches to n1", func() { s.connectOnly(a, 1) }),
		s.tries(a, x, s.longTTL(), s.lease),
		s.crashes(0, 1),
		do("the write takes effect, and n2 reaches the arbiter", func() {
			free()
			s.nodes[2].arbiterCut = 0
		}),
		s.competesAt(2),
		s.tries(b, x, s.lease, 3*s.lease),
	)...)
}
