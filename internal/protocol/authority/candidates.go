package authority

import (
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// nextCandidates returns the takeover candidates for the leader's next write: the members that are
// reachable or alive at the arbiter (W6). A member without a verdict keeps its status.
func (m *Machine) nextCandidates() []string {
	l := m.leader
	if len(m.node.Candidates) == 0 {
		return m.r.root.Candidates
	}

	// An addition needs the member's promise as soon as it is sent (S5). A member that started
	// during an arbiter outage cannot give one (V16).
	deferred := m.on(rules.CandidatesDeferred) && (m.awaitsFirstWrite() || l.lastWrite != 0 && l.unconfirmed)
	return slices.DeleteFunc(slices.Clone(m.node.Candidates), func(name string) bool {
		listed := slices.Contains(m.r.root.Candidates, name)
		switch p := m.absent.find(name); {
		case !m.on(rules.CandidatesLive) && p != nil && p.alive():
			return true
		case p == nil || p.alive():
			_, sent := l.candidates[name]
			return !listed && !sent && deferred && name != m.cfg.Name
		case m.on(rules.CandidatesDropped) && p.dead():
			return true // it would prevent unanimity (V15)
		default:
			return !listed
		}
	})
}

// hasMajority reports whether most voters have promised. That proves that no later leader was
// elected before the poll, which the candidates alone may be too few to show (S76).
func (p *promisePoll) hasMajority() bool {
	n := 0
	for _, name := range p.voters {
		if p.promised[name] {
			n++
		}
	}
	return n > len(p.voters)/2
}
