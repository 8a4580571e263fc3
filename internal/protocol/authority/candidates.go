package authority

import (
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// The takeover candidates are the nodes that may take authority from a Raft leader that has stopped
// writing the root register. That register, a value in the external arbiter, says who may grant
// leases. The leader lists the candidates in it (W6).
//
// The list is a trade-off. Every live member should be on it, because any of them may be the one
// that survives. But during an arbiter outage the leader can serve only while every candidate
// promises not to take over, so a candidate that cannot promise would stop the cluster.

// nextCandidates returns the takeover candidates for the leader's next write.
func (m *Machine) nextCandidates() []string {
	if len(m.node.Candidates) == 0 {
		return m.root.Candidates // the driver has no list
	}

	return slices.DeleteFunc(slices.Clone(m.node.Candidates), func(name string) bool {
		return !m.shouldBeCandidate(name)
	})
}

// shouldBeCandidate decides about one member, by whether the leader reaches it and otherwise by its
// heartbeats in the arbiter. Those show that it is alive or dead, or neither yet.
func (m *Machine) shouldBeCandidate(name string) bool {
	listed := slices.Contains(m.root.Candidates, name)
	peer := m.absent.find(name)
	reachable := peer == nil

	switch {
	case !m.on(rules.CandidatesLive) && !reachable && peer.alive(): // m.on is always true outside tests
		return false

	case reachable || peer.alive():
		_, promiseNeeded := m.leader.candidates[name] // an earlier write has tried to add it
		return listed || promiseNeeded || name == m.cfg.Name || m.mayAddCandidates()

	case m.on(rules.CandidatesDropped) && peer.dead():
		return false // it would never promise (V15)

	default:
		return listed // its heartbeats do not show yet whether it is alive
	}
}

// mayAddCandidates reports whether the arbiter seems to accept this leader's writes. The leader
// needs a new candidate's promise as soon as it sends the write that adds it (S5). A member that
// started during an arbiter outage cannot give one, because it must first read the root register
// (V16).
func (m *Machine) mayAddCandidates() bool {
	if !m.on(rules.CandidatesDeferred) {
		return true
	}

	writeInDoubt := m.leader.hasWritten() && m.leader.unconfirmed

	return !m.awaitsFirstWrite() && !writeInDoubt
}

// IsCandidate reports whether this leader has recorded name as a takeover candidate in its term.
func (m *Machine) IsCandidate(name string) bool {
	if m.leader == nil || !m.leader.hasWritten() {
		return false
	}

	return m.root.Owner == m.leaderOwner() && slices.Contains(m.root.Candidates, name)
}
