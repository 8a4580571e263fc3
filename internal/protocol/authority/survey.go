package authority

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
)

// A takeover moves authority from a silent Raft leader to the arbiter, an external store, which
// does not know the leases that the leader granted. So nothing new is granted during a grace
// period, which is as long as the longest TTL. A survey ends it early: a node reads the Raft logs
// of enough voters to overlap every majority, and copies the leases that it finds to the arbiter
// (docs/design/protocol.md, section 5a).
//
// That works only if the node asks the right voters, and no grant is acknowledged behind its back.
// The leader therefore keeps a voter record, the list of its voters, in the arbiter's root
// register, and acknowledges an op only if a survey by any record that the register may hold would
// find it. An empty record allows no survey. The first half of this file is the leader's part, and
// the second decides when a node surveys.

// Voters describes the latest configuration in a leader's log. The driver must read it under the
// lock that guards the Machine. Otherwise the Machine could record voters that are older than an op
// that it has allowed to be acknowledged.
type Voters struct {
	IDs    []string // server IDs, sorted
	Stable bool     // a majority of these voters has committed an entry after the configuration
}

// stableIDs returns the voters' IDs if a majority of them stores every committed entry, and nil
// otherwise.
func (m *Machine) stableIDs(voters Voters) []string {
	if m.on(rules.VotersStable) && !voters.Stable { // m.on is always true outside tests
		return nil
	}

	return voters.IDs
}

// voterRecord returns the voters for the leader to record, or nil unless they are stable (A4).
func (m *Machine) voterRecord() []string {
	if m.node.ChangingVoters {
		return nil
	}

	return m.stableIDs(m.node.Voters)
}

// recordsOnly reports whether every voter record that a takeover could find is empty or equals ids.
// That includes the records in this node's writes that may still take effect.
func (m *Machine) recordsOnly(ids []string) bool {
	differs := func(r *Root) bool { return r.Mode == Raft && len(r.Voters) > 0 && !slices.Equal(r.Voters, ids) }
	if m.on(rules.AckUnresolved) && m.mayTakeEffect(func(s *Swap) bool { return differs(&s.root) }) {
		return false
	}

	return !differs(&m.root)
}

// MayChangeVoters reports whether the voters can change without blocking acknowledgements, which
// needs an empty voter record. Set NodeState.ChangingVoters to make the leader empty it (A4).
func (m *Machine) MayChangeVoters() bool {
	if m.on(rules.InheritedVoters) && m.awaitsFirstWrite() {
		return false // an earlier leader's write may still record the current voters (S96)
	}

	var noVoters []string

	return !m.on(rules.VotersCleared) || m.recordsOnly(noVoters)
}

// MayAcknowledge reports whether any survey will find the ops that have committed so far (A1, A4).
// That needs the leader's window, the period in which no takeover is possible, to be open: any
// survey then starts after the ops have committed.
//
// opened is the value of Opened(term) when they were proposed. Unlike Window, MayAcknowledge
// ignores that a handover, the planned move to the arbiter, has suspended service to wait for those
// ops.
func (m *Machine) MayAcknowledge(now clock.Instant, term uint64, opened clock.Instant, voters Voters) bool {
	l := m.leader
	open := l != nil && l.term == term && now.Before(l.until)
	if m.on(rules.AckSameWindow) && open && l.opened != opened {
		open = false // the cluster may have left Raft mode since the proposal (S64)
	}

	if m.on(rules.AckWindow) && !open {
		return false // a survey may already have read the logs (S63)
	}
	if m.on(rules.AckVoters) && !m.recordsOnly(m.stableIDs(voters)) {
		return false // a survey could ask voters that lack the ops (S68)
	}

	return true
}

// surveyable reports whether the cluster is in a grace period that a survey can end (A3).
func (m *Machine) surveyable() bool {
	return m.on(rules.Survey) && m.root.inGrace() && len(m.root.Voters) > 0
}

// survey starts a survey when it is this node's turn.
func (m *Machine) survey(now clock.Instant) Action {
	// A survey must wait until the takeover is confirmed (S65). Tests show why by not waiting.
	if s := m.inflight; !m.on(rules.SurveyAfterTakeover) && s != nil && s.purpose == forTakeover {
		return m.startSurvey(now, &s.root)
	}

	if !m.surveyable() || m.handover != nil { // a handover copies the leases itself
		return nil
	}
	if now.Before(m.epochFrom.Add(m.surveyDelay())) {
		return nil
	}

	return m.startSurvey(now, &m.root)
}

// startSurvey starts a survey for root's epoch, unless one has succeeded, runs or has just failed.
func (m *Machine) startSurvey(now clock.Instant, root *Root) Action {
	if m.surveyed == root.Epoch || !m.surveyTask.due(root.Epoch, now) {
		return nil
	}

	m.surveyTask = &task{epoch: root.Epoch, busy: true}
	if !m.on(rules.InstallComplete) {
		m.surveyed = root.Epoch
	}

	return Survey{Epoch: root.Epoch, RaftEpoch: root.RaftEpoch, Voters: root.Voters}
}

// surveyDelay returns how long after the start of the epoch this node surveys. Concurrent surveys
// are safe but load the arbiter. So the owner, which started the epoch, goes first, and the others
// follow in name order. By default, they start 1.7 s, 3.4 s, and so on after a takeover.
func (m *Machine) surveyDelay() time.Duration {
	owner := m.root.Owner
	if owner.Node == m.cfg.Name {
		return 0
	}

	delay := m.durations.SurveyStagger
	if owner.wroteAsLeader() { // this is a handover, which is unlikely to fail
		delay = m.durations.SurveyRetryDelay
	}

	for _, name := range m.node.Alive {
		if name < m.cfg.Name && name != owner.Node {
			delay += m.durations.SurveyStagger
		}
	}

	return delay
}

// surveyDone handles the result of a Survey. The driver retries transient errors itself. After a
// success, endGrace ends the grace period.
func (m *Machine) surveyDone(now clock.Instant, a Survey, err error) {
	m.surveyTask.finish(a.Epoch, now.Add(m.durations.SurveyRetryDelay))
	if err == nil {
		m.surveyed = max(m.surveyed, a.Epoch)
	}
}
