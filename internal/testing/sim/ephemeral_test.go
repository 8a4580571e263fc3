package sim

import (
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
)

// Scripts for ephemeral members (section 7b). See scripts_test.go.

// The members serve by unanimity, while n3 starts and reaches only the arbiter (S100, S101).
func newNodeDuringOutage(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.wait(s.lease),
		do("the members lose the arbiter, and n3 starts in isolation", func() {
			for _, n := range s.nodes[:3] {
				n.arbiterCut = forever
			}
			s.isolate(3)
			s.nodes[3].start()
		}),
		s.lasts(s.params.DefaultPromiseLimit()-s.lease, "n0 serves", func() bool { return s.serving(0) }),
		s.within(3*s.lease, when("n3 has taken over", s.mode(authority.Fallback))),
	)...)
}

// All members crash, and only n3 replaces them (V36).
func allMembersReplaced(s *Sim) {
	s.script(stages(
		s.settled(0),
		do("all members crash, and n3 starts", func() {
			for _, n := range s.nodes[:3] {
				n.crash(true)
			}
			s.nodes[3].start()
		}),
		s.within(s.params.DefaultPromiseLimit()+8*s.lease, when("n3 leads alone", func() bool {
			return s.serving(3) && len(s.root.Members) == 1
		})),
	)...)
}

// n1 becomes the leader after it has long been unable to reach n2 (V37).
func leaderBehindCutLink(s *Sim) {
	s.script(stages(
		s.settled(0),
		do("the link between n1 and n2 fails", func() { s.cut[1][2], s.cut[2][1] = forever, forever }),
		s.wait(4*s.lease),
		s.leads(1),
		s.lasts(6*s.lease, "n2 is a member", func() bool { return s.root.Lists("n2") }),
	)...)
}

// The faults last long enough for removals, and for takeovers by nodes that are no candidates.
func TestEphemeralMembersKeepInvariants(t *testing.T) {
	race.SkipSlow(t)

	p := mixed()
	p.Name = "ephemeral"
	p.Members = true
	p.Ephemeral = true
	p.Leases = []time.Duration{authority.DefaultLease}
	p.Steps = 100
	p.Gap = 1
	p.FaultTime = 10

	for seed := range tier.Seeds(t, tier.Sample[uint64](5, 50), 2000) {
		cfg := Config{Seed: seed, Profile: &p}
		if r := Run(cfg); r.Violation != nil {
			t.Fatal(Report(cfg, r))
		}
	}
}
