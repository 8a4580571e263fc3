package authority

import (
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// lead is what this node knows as the leader of one term. It goes with the term (S7).
type lead struct {
	group leases.ID
	term  uint64
	since clock.Instant // when its table had caught up; 0: it has not
	ceded clock.Instant // when leadership was to be handed on last

	// Of its window. They go when the mode is no longer raft.
	wrote  arbiter.Version     // R's after its last write by W1; 0: none in this term
	takers map[string]struct{} // that unanimity needs: in R as written, or on their way into it (S5)
	opened clock.Instant       // when the first window was obtained; 0: there was none
	until  clock.Instant       // of the window
	by     WindowSource        // what until rests on
	shut   bool                // for a hand-over

	nextWrite, nextRound clock.Instant
	lacking              clock.Instant // since when there is no window
	rounds               uint64
	round                *round

	import_  *task         // F2
	nextBeat clock.Instant // of R, while it imports
	raising  *task
	reaching map[string]uint64 // by name: the newest round in which it said that it reaches the arbiter
}

// task is something for an epoch that the driver does, and answers.
type task struct {
	epoch uint32
	busy  bool
	again clock.Instant // not before, once it is answered
}

// due reports whether the task for epoch is to be begun. t may be nil.
func (t *task) due(epoch uint32, now clock.Instant) bool {
	return t == nil || t.epoch != epoch || !t.busy && !now.Before(t.again)
}

// answered notes that the task for epoch is. t may be nil.
func (t *task) answered(epoch uint32, again clock.Instant) {
	if t != nil && t.epoch == epoch {
		t.busy, t.again = false, again
	}
}

// follow notes whether and what this node leads.
func (m *Machine) follow(now clock.Instant) {
	f := m.facts
	if l := m.lead; l != nil && (!f.Leading || l.group != f.Group || l.term != f.Term && m.cfg.Rules.On(rules.WindowTerm)) {
		m.lead = nil
		m.breakOff("this node no longer leads")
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

// ready reports whether this node leads the group that the root names, and its table has
// applied an entry of its term (S6).
func (m *Machine) ready() bool {
	l := m.lead
	return l != nil && l.group == m.r.root.Group && (l.since != 0 || !m.cfg.Rules.On(rules.WindowBarrier))
}

// raise finishes a bump that R shows and the table does not.
func (m *Machine) raise(now clock.Instant) Action {
	l, epoch := m.lead, m.r.root.Epoch
	if m.facts.Epoch < m.lastImport() {
		return nil // no bump is missing but an import: this table is not the group's
	}
	if m.facts.Epoch >= epoch || !l.raising.due(epoch, now) {
		return nil
	}
	l.raising = &task{epoch: epoch, busy: true}
	return RaiseEpoch{Epoch: epoch}
}

// lastImport is the epoch of the newest import that R remembers.
func (m *Machine) lastImport() uint32 {
	h := m.r.root.History
	for i := len(h) - 1; i >= 0; i-- {
		if h[i].Reason == Imported {
			return h[i].Epoch
		}
	}
	return 0
}

// bump is the greater epoch that a leader is to begin, and why; 0: none.
func (m *Machine) bump() (epoch uint32, why Reason) {
	present := m.r.root.Epoch
	switch {
	case m.facts.Epoch > present: // a log that was recovered began a greater one
		return m.facts.Epoch, Bump
	case m.facts.Raise > present:
		return m.facts.Raise, Raised
	case m.facts.Bump && present < tokens.MaxEpoch:
		return present + 1, Bump
	}
	return 0, ""
}

// Began reports whether R and this node's table have that epoch, or a greater one.
func (m *Machine) Began(epoch uint32) bool { return m.r.root.Epoch >= epoch && m.facts.Epoch >= epoch }

// cede hands leadership on where there has been no window for L/2 (V2).
func (m *Machine) cede(now clock.Instant) Action {
	l := m.lead
	patience := m.lease() / 2
	if l.lacking == 0 || now.Before(l.lacking.Add(patience)) || now.Before(l.ceded.Add(patience)) || now < l.since.Add(patience) || !m.cfg.Rules.On(rules.TransferLeadership) {
		return nil
	}
	l.ceded = now
	var reaching []string
	for n, nonce := range l.reaching {
		if nonce+1 >= l.rounds { // this round may have begun just now
			reaching = append(reaching, n)
		}
	}
	slices.Sort(reaching)
	return TransferLeadership{Reaching: reaching}
}

// leadWake is when a leader's next duties come.
func (m *Machine) leadWake() []clock.Instant {
	l := m.lead
	if l == nil {
		return nil
	}
	return []clock.Instant{l.nextWrite, l.nextRound, l.nextBeat, l.until}
}

// Done takes the answer to an Import, a RaiseEpoch, a Drain or an Install. A nil err is its
// success; after another one it is tried again, or given up where that is said.
func (m *Machine) Done(now clock.Instant, a Action, err error) {
	again := now.Add(m.lease() / 10) // whatever the answer: facts will show its success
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
