package sim

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
)

// Scripts for inherited windows (W11). See scripts_test.go.

// electsInOutage cuts the given nodes off from the arbiter, and waits until n1 has won an election.
func (s *Sim) electsInOutage(nodes ...int) []stage {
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
		s.electsInOutage(0, 1, 2),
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
		s.electsInOutage(0, 1, 2),
		do("n3 is isolated, n0 returns, and its write takes effect", func() {
			s.reconnectAll()
			s.isolate(3)
			free()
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
		s.electsInOutage(0, 1, 2, 3),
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
		s.electsInOutage(0, 1, 2),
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

// The profiles of TestSeeds rarely have an election during an outage, so this one has many.
func TestElectionsDuringOutages(t *testing.T) {
	race.SkipSlow(t)
	runs, inherited := tier.Seeds(t, 50, 2000), uint64(0)
	for seed := range runs {
		p := mixed()
		p.Name, p.Steps, p.Gap, p.FaultTime, p.Names = "elections", 160, 1.0/5, 0.5, 2
		p.Members, p.LoseSurvey, p.Lateness, p.Bump = seed%2 == 0, 0.3, 1, []uint32{3, 100, 100}[seed%3]
		p.Weights = [stepKinds]int{
			Crash: 1, Wipe: 1, Pause: 4, StallRaft: 3, StallDriver: 3, Isolate: 5, Split: 2, CutNodes: 1,
			IsolateClient: 3, Acquire: 70, Release: 25, Transfer: 3, MoveLeader: 45, Handover: 1, Unpin: 12,
		}
		cfg := Config{Seed: seed, Profile: &p, Script: func(s *Sim) { s.outages(rand.New(rand.NewPCG(seed, 0))) }}
		r := Run(cfg)
		if r.Violation != nil {
			t.Fatal(Report(cfg, r))
		}
		inherited += uint64(r.Counts.InheritedWindows)
	}
	if inherited < runs {
		t.Errorf("got %d inherited windows in %d runs, want at least one per run", inherited, runs)
	}
}

// outages repeatedly holds back all writes. One of them then takes effect, and the nodes recover one by one.
func (s *Sim) outages(rng *rand.Rand) {
	span := func(from, to float64) Time { return Time((from + rng.Float64()*(to-from)) * float64(s.lease)) }
	at := func(when Time, f func()) {
		s.at(when, nil, driver, func() {
			if !s.healed {
				f()
			}
		})
	}
	var held []func()
	var until [len(nodeNames)]Time
	s.arbiter.delayWrite = func(by *node, key int, _ arbiter.Write, effect func()) bool {
		if s.now < until[by.id] && key == rootKey {
			held = append(held, effect)
		}
		return s.now < until[by.id]
	}
	for start := span(3, 5); start < 30*s.lease; start += span(3, 6) {
		end, silent := start+span(2, 6), rng.IntN(3) > 0
		for i, n := range s.nodes {
			from, to := start+span(0, 0.4), end+span(0, 2)*Time(rng.IntN(2))
			at(from, func() { until[i] = to })
			if silent {
				at(from+span(0, 0.6), func() { extendFault(&n.arbiterCut, to) })
			}
		}
		at(end-span(0, 1), func() {
			if len(held) > 0 {
				held[rng.IntN(len(held))]()
			}
			held = nil
		})
		if step := (Step{Kind: Isolate, Node: rng.IntN(len(s.nodes)), For: span(1, 3)}); rng.IntN(2) == 0 {
			at(end-span(0, 0.5), func() { s.apply(step) })
		}
		start = end
	}
}
