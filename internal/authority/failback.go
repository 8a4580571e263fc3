package authority

import (
	"slices"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// importing reports whether this node owns the current import in its current term.
func (m *Machine) importing() bool {
	root, l := &m.r.root, m.lead
	return root.Mode == Importing && l != nil && l.group == root.Group && root.Owner == Owner{Node: m.cfg.Name, Term: l.term}
}

// failback takes the next step in returning authority to a Raft group (F1 to F3).
func (m *Machine) failback(now clock.Instant) Action {
	root := &m.r.root
	switch {
	case m.facts.Epoch == 0 && root.Mode != Fallback:
		return nil // an uninitialized table would get the import's epoch without its leases
	case root.Mode == Fallback:
		return m.begin(now)
	case root.Mode != Importing || m.lead == nil || m.lead.group != root.Group || m.lead.since == 0:
		return nil
	case m.importing():
		return m.goOn(now)
	case m.lead.term > root.Owner.Term && m.cfg.Rules.On(rules.Resume):
		if m.facts.Epoch == root.Epoch {
			return m.imported(now)
		}
		return m.import1(now)
	}
	return nil
}

// startFailback applies a pending Pin or Unpin. Otherwise it starts an import, provided that the
// grace period has ended and the cluster is not pinned.
func (m *Machine) begin(now clock.Instant) Action {
	root, l := &m.r.root, m.lead
	if m.back && root.Pinned {
		next := root.clone()
		next.Pinned = false
		return m.act(now, forRelease, next)
	}
	if m.keep && !root.Pinned {
		next := root.clone()
		next.Pinned = true
		return m.act(now, forHold, next)
	}
	mine := l != nil && (l.group == root.Group || l.group == m.forms)
	if !mine || l.since == 0 || m.facts.Epoch == 0 || root.Pinned || !root.GraceDone && m.cfg.Rules.On(rules.FailbackGrace) {
		return nil
	}
	return m.import1(now)
}

// startImport starts an import in a new epoch, or restarts that of an earlier leader (F1).
func (m *Machine) import1(now clock.Instant) Action {
	root, l := &m.r.root, m.lead
	epoch := max(root.Epoch, m.facts.Epoch) // a recovered log may have a higher epoch
	if epoch >= tokens.MaxEpoch {
		return nil
	}
	next := root.clone()
	next.Epoch = epoch + 1
	next.Mode, next.Group, next.GraceDone = Importing, l.group, true
	next.Owner = Owner{Node: m.cfg.Name, Term: l.term}
	// Include all live nodes, because they may have to take over if this one fails (W6).
	next.Candidates = slices.Compact(slices.Sorted(slices.Values(slices.Concat(m.facts.Candidates, m.facts.Alive, []string{m.cfg.Name}))))
	next.changed(m.cfg.Name, Failback, m.facts.Now)
	return m.act(now, forFailback, next)
}

// continueImport runs the import (F2). It keeps writing the root register so that a slow import
// does not cause a takeover.
func (m *Machine) goOn(now clock.Instant) Action {
	root, l := &m.r.root, m.lead
	switch {
	case m.facts.Epoch == root.Epoch:
		return m.imported(now)
	case l.import_.due(root.Epoch, now):
		l.import_ = &task{epoch: root.Epoch, busy: true}
		l.nextBeat = now.Add(m.lease() / 4)
		return Import{Epoch: root.Epoch, RaftEpoch: root.RaftEpoch}
	case now.Before(l.nextBeat) || !m.cfg.Rules.On(rules.ImportingBeat):
		return nil
	}
	a := m.act(now, forBeat, root.clone())
	if a != nil {
		l.nextBeat = now.Add(m.lease() / 4)
	}
	return a
}

// finishImport switches to Raft mode once the table contains the imported leases (F3).
func (m *Machine) imported(now clock.Instant) Action {
	next := m.r.root.clone()
	next.Mode, next.RaftEpoch = Raft, next.Epoch
	next.Owner = Owner{Node: m.cfg.Name, Term: m.lead.term}
	if t := m.facts.Candidates; len(t) > 0 {
		next.Candidates = t
	}
	if c := m.facts.Ceiling; c > next.Ceiling() {
		next.CeilingMs = c.Milliseconds()
	}
	if len(m.facts.Members) > 0 {
		next.Members = m.facts.Members
	}
	next.changed(m.cfg.Name, Imported, m.facts.Now)
	return m.act(now, forImported, next)
}

// Unpin allows failback if the cluster is pinned now. It does not affect later pins. It reports
// whether this call started the unpinning.
func (m *Machine) Unpin() bool {
	before := m.back
	m.back, m.keep = m.r.root.Mode == Fallback && m.r.root.Pinned, false
	return m.back && !before
}

// Pin keeps the cluster in fallback mode until Unpin. It has no effect in other modes.
func (m *Machine) Pin() { m.keep, m.back = m.r.root.Mode == Fallback && !m.r.root.Pinned, false }
