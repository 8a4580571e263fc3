package sim

import (
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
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

// n3 is the only member and loses the arbiter, while n0 starts and reaches only the arbiter.
func onlyMemberCutOff(s *Sim) {
	s.script(stages(
		s.settled(0),
		do("all members crash, and n3 starts", func() {
			for _, n := range s.nodes[:3] {
				n.crash(true)
			}
			s.nodes[3].start()
		}),
		when("n3 leads alone", func() bool { return s.serving(3) && s.root.Mode == authority.Raft }),
		s.wait(s.lease),
		do("n3 loses the arbiter, and n0 starts in isolation", func() {
			s.nodes[3].arbiterCut = forever
			s.isolate(0)
			s.nodes[0].start()
		}),
		s.within(4*s.lease, when("n0 has taken over", s.mode(authority.Fallback))),
		s.wait(s.lease),
	)...)
}

// The replacement of an only member waits for no promises, so that member must not use any.
func TestOnlyMemberObservesLowerPromiseLimit(t *testing.T) {
	race.SkipSlow(t)

	n := ruleCase{"OnlyMember", "S100", rules.PromiseLimit, "I1", ephemeral(onlyMemberCutOff), nil}
	cfg := n.config(rules.Without(), n.search(t))
	if r := Run(cfg); r.Violation != nil {
		t.Error(Report(cfg, r))
	}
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
