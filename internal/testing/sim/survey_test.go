package sim

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
)

// Scripts for surveys. See scripts_test.go. Most have four voters, and end with b trying to get x
// while a holds it.

// longTTL outlasts each script.
func (s *Sim) longTTL() time.Duration { return 8 * s.lease }

// withLongGrace waits until n0 leads with all voters on record and a TTL ceiling of longTTL.
func (s *Sim) withLongGrace() []stage {
	s.leaderLease = 4 * s.heartbeat
	return stages(
		s.settled(0),
		s.wait(s.lease), // until the windows have their full length
		s.gets(c, z, 0, s.longTTL()),
		s.votersRecorded(),
	)
}

func (s *Sim) votersRecorded() stage {
	return when("the voters are on record", func() bool { return len(s.nodes[0].root.Voters) > 0 })
}

func (s *Sim) graceEnded() stage {
	return when("the grace period has ended", func() bool {
		return s.root.Mode == authority.Fallback && s.root.GraceDone
	})
}

func (s *Sim) crashes(nodes ...int) stage {
	return do("nodes crash", func() {
		for _, i := range nodes {
			s.nodes[i].crash(false)
		}
	})
}

// cutsFirstSite cuts n0 and n1 off from the other nodes and the arbiter.
func (s *Sim) cutsFirstSite() stage {
	return do("n0 and n1 are cut off", func() {
		s.split(0, 1, forever)
		s.nodes[0].arbiterCut, s.nodes[1].arbiterCut = forever, forever
	})
}

func (s *Sim) restoresArbiter() stage {
	return do("n0 and n1 reach the arbiter", func() { s.nodes[0].arbiterCut, s.nodes[1].arbiterCut = 0, 0 })
}

// requestsX sends an acquire to n0 and allows time for a response.
func (s *Sim) requestsX(client int) []stage {
	return stages(
		do(s.clients[client].name+" requests x", func() {
			s.connectOnly(client, 0)
			s.acquire(client, x, s.longTTL(), true)
		}),
		s.wait(s.lease/5),
	)
}

// competesAt makes b request x at a node after the takeover. Client a cannot reclaim it.
func (s *Sim) competesAt(node int) []stage {
	return stages(
		do("a is cut off", func() {
			s.connectOnly(a)
			s.connectOnly(b, node)
		}),
		when("a node has taken over", s.mode(authority.Fallback)),
		s.tries(b, x, s.lease, s.lease),
	)
}

// A free name is granted soon after the loss of a site, despite a high ceiling (V12).
func surveyEndsGrace(s *Sim) {
	s.connectOnly(b, 2)
	s.script(stages(
		s.withLongGrace(),
		s.crashes(0, 1),
		s.within(s.lease*3/2, s.retryAcquire(b, x, s.lease)),
	)...)
}

// commitsAfterSurvey commits a's grant of x after the fallback has granted x to b.
func (s *Sim) commitsAfterSurvey() []stage {
	return stages(
		do("", func() { s.leaderLease = forever }),
		s.cutsFirstSite(),
		s.requestsX(a),
		do("a's retries are lost", func() { s.clientCut[a][0] = forever }),
		s.gets(b, x, 2, s.longTTL()),
		do("partitions heal", s.reconnectAll),
	)
}

// n0 acknowledges a grant that the survey missed (S63).
func ackWindow(s *Sim) { s.script(stages(s.withLongGrace(), s.commitsAfterSurvey())...) }

// Like ackWindow, but n0 handles the result only after its failback in the same term (S64).
func ackSameWindow(s *Sim) {
	deliver := func() {}
	s.script(stages(
		s.withLongGrace(),
		do("n0's next result is delayed", func() {
			s.delayResult = func(f func()) bool {
				deliver, s.delayResult = f, nil
				return true
			}
		}),
		s.commitsAfterSurvey(),
		s.restoresArbiter(),
		when("n0 has a window again", func() bool { left, _ := s.nodes[0].window(); return left > 0 }),
		do("n0 handles the result", func() { deliver() }),
	)...)
}

// n2 surveys for a takeover that never takes effect. The next takeover finds closed shards (S65).
func surveyAfterTakeover(s *Sim) {
	var free func()
	s.script(stages(
		s.withLongGrace(),
		s.cutsFirstSite(),
		do("n3 loses the arbiter, and n2's root writes hang", func() {
			s.nodes[3].arbiterCut = forever
			free = s.delayWrites(2, rootKey, func([]byte) bool { return true })
		}),
		when("n2 has sent a takeover", func() bool { return s.delayedWrites > 0 }),
		s.wait(s.lease/10),
		do("partitions heal", s.reconnectAll),
		when("n0 leads", func() bool { s.lead(0); return s.nodes[0].server.caughtUp() }),
		s.restoresArbiter(),
		s.gets(a, x, 0, s.longTTL()),
		do("n2's writes fail", func() { free() }),
		s.crashes(0, 1),
		s.competesAt(2),
	)...)
}

func (s *Sim) grantsWithoutN3() []stage {
	return stages(
		s.withLongGrace(),
		do("n3 is isolated", func() { s.isolate(3) }),
		s.gets(a, x, 0, s.longTTL()),
	)
}

// The only survivor missed the grant, so its survey must not finish (S66, S74).
func surveyQuorum(s *Sim) {
	s.script(stages(s.grantsWithoutN3(), s.crashes(0, 1, 2), s.competesAt(3))...)
}

// One survivor missed the grant, and the other lost its log (S66).
func surveyVoters(s *Sim) {
	s.script(stages(
		s.grantsWithoutN3(),
		s.crashes(0, 1),
		do("n2 restarts without its data", func() {
			s.nodes[2].crash(true)
			s.nodes[2].start()
			s.link(2, 3)
		}),
		s.competesAt(3),
	)...)
}

// An operator forces a takeover while n0 still has a window by unanimity (S67).
func surveyForced(s *Sim) {
	n3 := s.nodes[3]
	s.script(stages(
		s.withLongGrace(),
		do("the voters lose the arbiter, and n3 is forced to take over", func() {
			for _, n := range s.nodes[:3] {
				n.arbiterCut = forever
			}
			n3.start()
			n3.pausedUntil[raftLoop] = forever // keeps it out of the group
			n3.machine.Force(n3.clock(), true)
		}),
		when("n3 has taken over", s.mode(authority.Fallback)),
		s.wait(s.lease/10),
		s.gets(a, x, 0, s.lease),
		s.crashes(0, 1, 2),
		s.competesAt(3),
	)...)
}

// commitsWithTwoVoters makes n0 and n1 commit a delayed removal of n3, and then a grant.
func (s *Sim) commitsWithTwoVoters() []stage {
	return stages(
		s.cutsFirstSite(),
		do("n3's removal reaches the log", func() {
			v := s.nodes[0].server
			v.configure(v.last().config.voters.without(s.nodes[3].server), v.last().config.members)
		}),
		s.requestsX(a),
	)
}

// n2 and n3 are two of the four voters on record, and neither has the grant (S68).
func ackVoters(s *Sim) {
	s.script(stages(s.withLongGrace(), s.commitsWithTwoVoters(), s.competesAt(2))...)
}

// Like ackVoters, but the record is empty until a delayed write takes effect (S68).
func ackUnresolved(s *Sim) {
	var free func()
	n0 := s.nodes[0]
	s.script(stages(
		s.withLongGrace(),
		do("n0 prepares a voter change", func() { n0.server.changingVotersUntil = forever }),
		when("the record is empty", func() bool { return len(n0.root.Voters) == 0 }),
		do("the change times out, and n0's writes hang", func() {
			n0.server.changingVotersUntil = 0
			free = s.delayWrites(0, rootKey, func([]byte) bool { return true })
		}),
		when("n0 has sent the record", func() bool { return s.delayedWrites > 0 }),
		s.commitsWithTwoVoters(),
		s.wait(s.lease/2), // later writes with other records time out too
		do("the write takes effect", func() { free() }),
		s.competesAt(2),
	)...)
}

// Like ackVoters, but an uncommitted change makes the voters match the record again (S69).
func votersStable(s *Sim) {
	s.script(stages(
		s.withLongGrace(),
		s.commitsWithTwoVoters(),
		do("n3's promotion reaches the log", func() {
			v := s.nodes[0].server
			v.configure(v.last().config.members, v.last().config.members)
		}),
		s.wait(s.lease/10),
		s.competesAt(2),
	)...)
}

// A voter change during an arbiter outage would block all acknowledgements (V12).
func votersCleared(s *Sim) {
	s.connectOnly(a, 0)
	s.script(stages(
		s.withLongGrace(),
		do("the arbiter fails, and n0 tries to remove n3", func() {
			for _, n := range s.nodes {
				n.arbiterCut = forever
			}
			s.nodes[3].pausedUntil[raftLoop] = forever
			v := s.nodes[0].server
			v.changeVoters(v.last().config.voters.without(s.nodes[3].server), v.last().config.members)
		}),
		s.within(s.lease, s.retryAcquire(a, x, s.lease)),
	)...)
}

// leavesStaleLog makes n1 grant x. The log of the former leader n0 is longer by extra entries.
func (s *Sim) leavesStaleLog(extra int) []stage {
	return stages(
		s.withLongGrace(),
		do("n0 is isolated, and n1 leads", func() {
			s.isolate(0)
			s.lead(1)
		}),
		s.gets(a, x, 1, s.longTTL()),
		do("both append entries", func() {
			old, leader := s.nodes[0].server, s.nodes[1].server
			leader.append(entry{})
			leader.replicate()
			for len(old.log) < len(leader.log)+extra {
				old.append(entry{})
			}
		}),
		s.crashes(1, 3),
	)
}

// n0 reads stale entries, and then the last entry of the log that replaced them (S70).
func surveyConsistent(s *Sim) {
	var finish func()
	s.script(stages(
		s.leavesStaleLog(0),
		do("n2 loses the arbiter, and n0 reads its log slowly", func() {
			s.nodes[2].arbiterCut = forever
			s.delayLogRead = func(_ *node, f func()) bool {
				finish, s.delayLogRead = f, nil
				return true
			}
		}),
		when("n0 is reading its log", func() bool { return finish != nil }),
		do("n1's entries reach n0, which finishes the read", func() {
			s.nodes[0].server.follow(s.nodes[1].server)
			finish()
		}),
		s.wait(s.lease/10),
		do("n0 reaches n2", func() { s.link(0, 2) }),
		s.competesAt(0),
	)...)
}

// The survivors store the grant, but do not know that it is committed (S71).
func surveyTail(s *Sim) {
	s.script(stages(s.withLongGrace(), s.gets(a, x, 0, s.longTTL()), s.crashes(0, 1), s.competesAt(2))...)
}

// The longer of the two surviving logs is the stale one (S72).
func surveyLastTerm(s *Sim) {
	s.script(stages(s.leavesStaleLog(1), do("n0 reaches n2", func() { s.link(0, 2) }), s.competesAt(2))...)
}

// Client a requests x just after the quorum is lost. Its retry must match the installed lease (V12).
func installAttempts(s *Sim) {
	s.script(stages(
		s.withLongGrace(),
		s.crashes(2, 3),
		s.requestsX(a),
		s.within(3*s.lease, when("a gets x", func() bool { return s.holds(a, x) })),
	)...)
}

// One site's survey includes a transfer of x from a to b. The other's does not, and is installed
// after b has released x (S73).
func installCloses(s *Sim) {
	var free func()
	s.script(stages(
		s.withLongGrace(),
		s.gets(a, x, 0, s.longTTL()),
		s.requestsX(b),
		s.cutsFirstSite(),
		do("a transfers x, n3 loses the arbiter, and n2's shard writes hang", func() {
			s.clients[a].attempts[x].relinquish(transfer)
			s.nodes[3].arbiterCut = forever
			free = s.delayWrites(2, 1+s.shardOf(leaseNames[x]), func([]byte) bool { return true })
		}),
		when("n2 is installing", func() bool { return s.delayedWrites > 0 }),
		do("b's retries are lost", func() { s.connectOnly(b) }),
		s.restoresArbiter(),
		s.graceEnded(),
		s.gets(b, x, 0, s.longTTL()),
		do("b releases x", func() { s.clients[b].attempts[x].relinquish(release) }),
		s.wait(s.lease/10),
		do("n2 continues", func() { free() }),
	)...)
}
