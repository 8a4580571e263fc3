package sim

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
)

// Scripts for heartbeats and takeover candidates. See scripts_test.go.

// lasts makes it a liveness violation if ok becomes false within d.
func (s *Sim) lasts(d time.Duration, desc string, ok func() bool) stage {
	elapsed := s.wait(d).when
	return when(desc, func() bool {
		if !ok() {
			s.violate("live", "no longer true: %s", desc)
		}
		return elapsed()
	})
}

// n0's write that drops n2 never arrives. n2 returns in isolation and takes over (S75).
func candidatesConfirmed(s *Sim) {
	s.script(stages(
		s.settled(0),
		do("n2 is down, and the write that drops it will hang", func() {
			s.nodes[2].crash(false)
			s.delayWrites(0, rootKey, func(data []byte) bool {
				root, err := authority.DecodeRoot(data)
				return err == nil && len(root.Candidates) == 2
			})
		}),
		when("n0 has sent the write", func() bool { return s.delayedWrites > 0 }),
		do("n0 and n1 lose the arbiter, and n2 starts in isolation", func() {
			s.nodes[0].arbiterCut, s.nodes[1].arbiterCut = forever, forever
			s.isolate(2)
			s.nodes[2].start()
		}),
		when("n2 has taken over", s.mode(authority.Fallback)),
	)...)
}

// n0 drops both followers. They return and elect n1, while n0 keeps promising to itself (S76).
func promiseMajority(s *Sim) {
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, 2*time.Second),
		do("n1 and n2 are down", func() { s.nodes[1].crash(false); s.nodes[2].crash(false) }),
		when("n0 is the only candidate", func() bool { return len(s.root.Candidates) == 1 }),
		s.wait(s.lease/2),
		do("n0 is cut off, and the others return", func() {
			s.isolate(0)
			s.nodes[0].arbiterCut = forever
			s.nodes[1].start()
			s.nodes[2].start()
			s.lead(1)
			s.connectOnly(b, 1)
		}),
		s.tries(b, x, 2*time.Second, 4*s.lease),
	)...)
}

// n2 is dead when the arbiter fails (V15), and returns during the outage (V16).
func deadFollowerThenOutage(s *Sim) {
	serves := func() bool { return s.serving(0) }
	s.script(stages(
		s.settled(0),
		do("n2 is down", func() { s.nodes[2].crash(false) }),
		s.wait(4*s.lease),
		do("the arbiter fails", func() { s.apply(Step{Kind: CutArbiterAll, For: forever}) }),
		s.lasts(2*s.lease, "n0 serves", serves),
		do("n2 returns", s.nodes[2].start),
		s.lasts(2*s.lease, "n0 still serves", serves),
	)...)
}

// leaderless crashes n0 behind a partition. n1 and n2 reach each other but have lost their logs.
func (s *Sim) leaderless() []stage {
	s.leaderLease = 4 * s.heartbeat
	return stages(
		s.settled(0),
		do("n0 is down and isolated; n1 and n2 lose their data", func() {
			s.nodes[0].crash(false)
			s.isolate(0)
			for _, n := range s.nodes[1:] {
				n.crash(true)
				n.start()
			}
		}),
		when("a node has taken over", s.mode(authority.Fallback)),
	)
}

// n0 serves in fallback mode behind a partition. No node may leave the group (V13).
func rebootstrapWaits(s *Sim) {
	s.script(stages(
		s.leaderless(),
		do("n0 returns", s.nodes[0].start),
		s.lasts(8*s.lease, "n1 stays in the group", func() bool {
			return s.nodes[1].server.group.id == s.nodes[0].server.group.id
		}),
	)...)
}

// n0 returns after n1 has formed a group, but before the failback (V13).
func rebootstrapRecheck(s *Sim) {
	n1 := s.nodes[1]
	s.script(stages(
		s.leaderless(),
		when("n1 has formed a group", func() bool { return n1.server.group.id != s.root.Group }),
		do("n1's Raft stalls, and n0 returns", func() {
			n1.pausedUntil[raftLoop] = s.now + 3*s.lease/2
			s.nodes[0].start()
		}),
		s.lasts(4*s.lease, "all nodes serve in fallback mode", s.mode(authority.Fallback)),
	)...)
}

// n0 returns too late for the new group and cannot reach it. Then that group dies (V14).
func candidatesLive(s *Sim) {
	s.script(stages(
		s.leaderless(),
		when("the new group serves without n0", func() bool {
			return s.root.Mode == authority.Raft && !slices.Contains(s.root.Candidates, "n0")
		}),
		do("n0 returns", s.nodes[0].start),
		s.wait(2*s.lease),
		do("n1 and n2 are down", func() { s.nodes[1].crash(false); s.nodes[2].crash(false) }),
		s.within(2*s.lease, when("n0 has taken over", s.mode(authority.Fallback))),
	)...)
}
