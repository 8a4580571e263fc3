package authority

import (
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// leaderState is the state of one term as leader. It is discarded when the term ends (S7).
type lead struct {
	group leases.ID
	term  uint64
	since clock.Instant // when the table caught up; 0 until then
	ceded clock.Instant // last attempt to transfer leadership

	// Window state, reset when the cluster leaves Raft mode.
	wrote  arbiter.Version     // version of this term's last write; 0 if none
	takers map[string]struct{} // needed for unanimity, including those being added (S5)
	opened clock.Instant       // when the first window opened; 0 if none
	until  clock.Instant       // when the window closes
	by     WindowSource        // what last extended the window
	shut   bool                // closed by a handover

	nextWrite, nextRound clock.Instant
	lacking              clock.Instant // 0 while the window is open
	rounds               uint64
	round                *round

	import_  *task
	nextBeat clock.Instant // next write of the root register during an import
	raising  *task
	reaching map[string]uint64 // by node: the last poll in which it reached the arbiter
}

// task tracks an action that the driver performs for one epoch.
type task struct {
	epoch uint32
	busy  bool
	again clock.Instant
}

// due reports whether the task should start for epoch. t may be nil.
func (t *task) due(epoch uint32, now clock.Instant) bool {
	return t == nil || t.epoch != epoch || !t.busy && !now.Before(t.again)
}

// finish records that the driver completed the task for epoch. t may be nil.
func (t *task) answered(epoch uint32, again clock.Instant) {
	if t != nil && t.epoch == epoch {
		t.busy, t.again = false, again
	}
}

// trackLeadership updates m.leader from the node's Raft state.
func (m *Machine) follow(now clock.Instant) {
	f := m.facts
	if l := m.lead; l != nil && (!f.Leading || l.group != f.Group || l.term != f.Term && m.cfg.Rules.On(rules.WindowTerm)) {
		m.lead = nil
		m.breakOff("leadership lost")
	}
	if !f.Leading {
		return
	}
	if m.lead == nil {
		m.lead = &lead{group: f.Group, reaching: map[string]uint64{}}
	}
	l := m.lead
	l.term = f.Term
	if f.Ready && l.since == 0 {
		l.since = now
	}
	switch {
	case m.r.root.Mode != Raft || m.r.root.Group != l.group || now.Before(l.until):
		l.lacking = 0
	case l.lacking == 0:
		l.lacking = now
	}
}

// ready reports whether this node leads the current group and its table has caught up (S6).
func (m *Machine) ready() bool {
	l := m.lead
	return l != nil && l.group == m.r.root.Group && (l.since != 0 || !m.cfg.Rules.On(rules.WindowBarrier))
}

// raise applies an epoch bump that is in the root register but not yet in the table.
func (m *Machine) raise(now clock.Instant) Action {
	l, epoch := m.lead, m.r.root.Epoch
	if m.facts.Epoch < m.lastImport() {
		return nil // the table is missing an import, which a bump would hide
	}
	if m.facts.Epoch >= epoch || !l.raising.due(epoch, now) {
		return nil
	}
	l.raising = &task{epoch: epoch, busy: true}
	return RaiseEpoch{Epoch: epoch}
}

// lastImport returns the epoch of the latest import in the history, or 0.
func (m *Machine) lastImport() uint32 {
	h := m.r.root.History
	for i := len(h) - 1; i >= 0; i-- {
		if h[i].Reason == Imported {
			return h[i].Epoch
		}
	}
	return 0
}

// bump returns the epoch that the leader should move to, or 0 if no bump is needed.
func (m *Machine) bump() (epoch uint32, why Reason) {
	present := m.r.root.Epoch
	switch {
	case m.facts.Epoch > present: // a recovered log has a higher epoch
		return m.facts.Epoch, Bump
	case m.facts.Raise > present:
		return m.facts.Raise, Raised
	case m.facts.Bump && present < tokens.MaxEpoch:
		return present + 1, Bump
	}
	return 0, ""
}

// ReachedEpoch reports whether both the root register and the table have reached epoch.
func (m *Machine) Began(epoch uint32) bool { return m.r.root.Epoch >= epoch && m.facts.Epoch >= epoch }

// transferLeadership gives up leadership after half an authority lease without a window (V2).
func (m *Machine) cede(now clock.Instant) Action {
	l := m.lead
	patience := m.lease() / 2
	if l.lacking == 0 || now.Before(l.lacking.Add(patience)) || now.Before(l.ceded.Add(patience)) || now < l.since.Add(patience) || !m.cfg.Rules.On(rules.TransferLeadership) {
		return nil
	}
	l.ceded = now
	var reaching []string
	for n, nonce := range l.reaching {
		if nonce+1 >= l.rounds { // the current poll may have only just started
			reaching = append(reaching, n)
		}
	}
	slices.Sort(reaching)
	return TransferLeadership{Reaching: reaching}
}

// leaderDeadlines returns the times at which a leader has work to do.
func (m *Machine) leadWake() []clock.Instant {
	l := m.lead
	if l == nil {
		return nil
	}
	return []clock.Instant{l.nextWrite, l.nextRound, l.nextBeat, l.until}
}

// Done reports the result of an Import, RaiseEpoch, Drain or Install action. A failed Import or
// RaiseEpoch is retried. A failed Drain or Install ends the handover.
func (m *Machine) Done(now clock.Instant, a Action, err error) {
	again := now.Add(m.lease() / 10) // err does not matter: NodeState.Epoch shows success
	switch a := a.(type) {
	case Import:
		if m.lead != nil {
			m.lead.import_.answered(a.Epoch, again)
		}
	case RaiseEpoch:
		if m.lead != nil {
			m.lead.raising.answered(a.Epoch, again)
		}
	case Drain:
		m.drained(err)
	case Install:
		m.installed(a, err)
	}
}
