package sim

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
)

// splitSites cuts the links between n0 and n1 at one site, and n2 and n3 at the other.
func (s *Sim) splitSites() {
	for _, i := range []int{0, 1} {
		for _, j := range []int{2, 3} {
			s.cut[i][j] = forever
			s.cut[j][i] = forever
		}
	}
}

// blip splits the sites only until the leader steps down, which is too short for a takeover.
func (s *Sim) blip() []stage {
	var leader *node

	return stages(
		when("there is a leader", func() bool {
			for _, n := range s.nodes {
				if n.leads() {
					leader = n
				}
			}
			return leader != nil
		}),
		do("the link fails", s.splitSites),
		when("the leader has stepped down", func() bool { return !leader.leads() }),
		do("the link returns", s.reconnectAll),
	)
}

// outage splits the sites until there has been a takeover.
func (s *Sim) outage() []stage {
	return stages(
		do("the link fails", s.splitSites),
		when("a node has taken over", s.mode(authority.Fallback)),
		do("the link returns", s.reconnectAll),
	)
}

// failsBackWithin requires Raft mode within d.
func (s *Sim) failsBackWithin(d time.Duration) stage {
	return stage{desc: "Raft serves", when: s.mode(authority.Raft), timeout: d, invariant: "live"}
}

// The link fails briefly every 15 s. One failure causes no takeover, but two do (V38).
func takeoverFlapping(s *Sim) {
	s.leaderLease = s.contactTimeout()

	s.script(stages(
		s.settled(0),
		s.wait(s.lease),
		s.blip(),
		s.wait(15*time.Second),
		stage{desc: "Raft still serves", when: s.mode(authority.Raft), timeout: time.Millisecond, invariant: "live"},
		s.blip(),
		stage{desc: "a node has taken over", when: s.mode(authority.Fallback), timeout: 3 * s.lease, invariant: "live"},
		s.staysInFallback(s.root.Ceiling()+25*time.Second),
		s.failsBackWithin(15*time.Second),
	)...)
}

// The link returns after a takeover, and fails again before the new leader has lasted (V39).
func failbackStable(s *Sim) {
	s.leaderLease = s.contactTimeout()

	s.script(stages(
		s.settled(0),
		s.wait(s.lease),
		s.outage(),
		s.staysInFallback(20*time.Second),
		s.blip(),
		s.staysInFallback(24*time.Second),
		s.failsBackWithin(15*time.Second),
	)...)
}

// The link fails again after the failback, too late to count as unstable (V40).
func failbackRelapse(s *Sim) {
	s.leaderLease = s.contactTimeout()

	s.script(stages(
		s.settled(0),
		s.wait(s.lease),
		s.outage(),
		s.failsBackWithin(35*time.Second),
		s.wait(30*time.Second),
		s.outage(),
		s.staysInFallback(49*time.Second),
		s.failsBackWithin(10*time.Second),
	)...)
}
