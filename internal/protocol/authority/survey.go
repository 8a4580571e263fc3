package authority

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases/clock"
)

// Voters describes the latest configuration in a leader's log. The driver must read it under the
// lock that guards the Machine. Otherwise the Machine could record voters that are older than an op
// that it has allowed to be acknowledged.
type Voters struct {
	IDs    []string // server IDs, sorted
	Stable bool     // a majority of these voters has committed an entry after the configuration
}

// stable returns v's IDs if a majority of them stores every committed entry, and nil otherwise.
func (m *Machine) stable(v Voters) []string {
	if m.on(rules.VotersStable) && !v.Stable {
		return nil
	}
	return v.IDs
}

// voterRecord returns the voters for the leader to record, or nil unless they are stable (A4).
func (m *Machine) voterRecord() []string {
	if m.node.ChangingVoters {
		return nil
	}
	return m.stable(m.node.Voters)
}

// recordsOnly reports whether every voter record that a takeover could find is empty or equals ids.
func (m *Machine) recordsOnly(ids []string) bool {
	differs := func(r *Root) bool { return r.Mode == Raft && len(r.Voters) > 0 && !slices.Equal(r.Voters, ids) }
	pending := m.on(rules.AckUnresolved) && m.mayTakeEffect(func(s *Swap) bool { return differs(&s.root) })
	return !pending && !differs(&m.r.root)
}

// MayChangeVoters reports whether the voters can change without blocking acknowledgements. Set
// NodeState.ChangingVoters to make it true (A4).
func (m *Machine) MayChangeVoters() bool {
	if m.on(rules.InheritedVoters) && m.awaitsFirstWrite() {
		return false // an earlier leader's write may still record the current voters (S96)
	}
	return !m.on(rules.VotersCleared) || m.recordsOnly(nil)
}

// MayAcknowledge reports whether any survey will find the ops that have committed so far (A1, A4).
// opened is the value of Opened(term) when they were proposed. Unlike Window, it stays true while a
// handover waits for those ops.
func (m *Machine) MayAcknowledge(now clock.Instant, term uint64, opened clock.Instant, v Voters) bool {
	l := m.leader
	open := l != nil && l.term == term && now.Before(l.until)
	if m.on(rules.AckSameWindow) && open && l.opened != opened {
		open = false // the cluster may have left Raft mode since the proposal (S64)
	}
	if m.on(rules.AckWindow) && !open {
		return false // a survey may already have read the logs (S63)
	}
	if m.on(rules.AckVoters) && !m.recordsOnly(m.stable(v)) {
		return false // a survey could ask voters that lack the ops (S68)
	}
	return true
}

// surveyable reports whether the cluster is in a grace period that a survey can end (A3).
func (m *Machine) surveyable() bool {
	return m.on(rules.Survey) && m.graceEnd() != 0 && len(m.r.root.Voters) > 0
}

// survey starts a survey when it is this node's turn.
func (m *Machine) survey(now clock.Instant) Action {
	root := &m.r.root
	if s := m.inflight; !m.on(rules.SurveyAfterTakeover) && s != nil && s.purpose == forTakeover {
		root = &s.root
	} else if !m.surveyable() || m.handover != nil || now.Before(m.epochFrom.Add(m.surveyDelay())) {
		return nil
	}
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
// are safe but load the arbiter, so the owner goes first and the others follow in name order.
func (m *Machine) surveyDelay() time.Duration {
	owner := m.r.root.Owner
	turn := m.durations.SurveyStagger
	if owner.Node == m.cfg.Name {
		return 0
	}

	delay := turn
	if owner.Term != 0 { // a leader is handing over, and is unlikely to fail
		delay = m.durations.SurveyRetryDelay
	}

	for _, name := range m.node.Alive {
		if name < m.cfg.Name && name != owner.Node {
			delay += turn
		}
	}
	return delay
}

// surveyDone handles the result of a Survey. The driver retries transient errors itself.
func (m *Machine) surveyDone(now clock.Instant, a Survey, err error) {
	m.surveyTask.finish(a.Epoch, now.Add(m.durations.SurveyRetryDelay))
	if err == nil {
		m.surveyed = max(m.surveyed, a.Epoch)
	}
}

// readInterval returns the time between reads of the root register. It is shorter while a survey is
// likely to end the grace period at any moment.
func (m *Machine) readInterval(now clock.Instant) time.Duration {
	if m.surveyable() && now.Sub(m.epochFrom) < m.durations.SurveyPeriod {
		return m.durations.SurveyReadInterval
	}
	if m.r.root.Failback.Started { // renewals resume only when this node sees the import end
		return min(m.durations.RootReadInterval, timing.ImportLimit/16)
	}
	return m.durations.RootReadInterval
}
