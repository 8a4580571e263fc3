package authority

import (
	"slices"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// importing reports whether this node owns the current import in its current term.
func (m *Machine) importing() bool {
	root, l := &m.r.root, m.leader
	return root.Mode == Importing && l != nil && l.group == root.Group && root.Owner == Owner{Node: m.cfg.Name, Term: l.term}
}

// failback takes the next step in returning authority to a Raft group (F1 to F3).
func (m *Machine) failback(now clock.Instant) Action {
	root := &m.r.root
	switch {
	case m.node.Epoch == 0 && root.Mode != Fallback:
		return nil // an uninitialized table would get the import's epoch without its leases
	case root.Mode == Fallback:
		return m.startFailback(now)
	case root.Mode != Importing || m.leader == nil || m.leader.group != root.Group || m.leader.readyAt == 0:
		return nil
	case m.importing():
		return m.continueImport(now)
	case m.leader.term > root.Owner.Term && m.cfg.Rules.On(rules.Resume):
		if m.node.Epoch == root.Epoch {
			return m.finishImport(now)
		}
		return m.startImport(now)
	}
	return nil
}

// startFailback applies a pending Pin or Unpin. Otherwise it starts an import, provided that the
// grace period has ended and the cluster is not pinned.
func (m *Machine) startFailback(now clock.Instant) Action {
	root, l := &m.r.root, m.leader
	if m.wantUnpin && root.Pinned {
		next := root.clone()
		next.Pinned = false
		return m.writeAction(now, forUnpin, next)
	}
	if m.wantPin {
		next := root.clone()
		next.Pinned = true
		return m.writeAction(now, forPin, next)
	}
	eligible := l != nil && (l.group == root.Group || l.group == m.pendingGroup && m.mayReplaceGroup())
	if !eligible || l.readyAt == 0 || m.node.Epoch == 0 || root.Pinned || !root.GraceDone && m.cfg.Rules.On(rules.FailbackGrace) {
		return nil
	}
	if m.node.ShardLost { // the import would seal the other shards and never finish
		return nil
	}
	return m.startImport(now)
}

// startImport starts an import in a new epoch, or restarts that of an earlier leader (F1).
func (m *Machine) startImport(now clock.Instant) Action {
	root, l := &m.r.root, m.leader
	epoch := max(root.Epoch, m.node.Epoch) // a recovered log may have a higher epoch
	if epoch >= tokens.MaxEpoch {
		return nil
	}
	next := root.clone()
	next.Epoch = epoch + 1
	next.Mode, next.Group, next.GraceDone = Importing, l.group, true
	next.Owner = Owner{Node: m.cfg.Name, Term: l.term}
	// Include all live nodes, because they may have to take over if this one fails (W6).
	next.Candidates = slices.Compact(slices.Sorted(slices.Values(slices.Concat(m.nextCandidates(), m.node.Alive, []string{m.cfg.Name}))))
	next.recordTransition(m.cfg.Name, Failback, m.node.Now)
	return m.writeAction(now, forFailback, next)
}

// continueImport runs the import (F2). It keeps writing the root register so that a slow import
// does not cause a takeover.
func (m *Machine) continueImport(now clock.Instant) Action {
	root, l := &m.r.root, m.leader
	switch {
	case m.node.Epoch == root.Epoch:
		return m.finishImport(now)
	case l.importTask.due(root.Epoch, now):
		l.importTask = &task{epoch: root.Epoch, busy: true}
		l.nextHeartbeat = now.Add(m.lease() / 4)
		return Import{Epoch: root.Epoch, RaftEpoch: root.RaftEpoch}
	case now.Before(l.nextHeartbeat) || !m.cfg.Rules.On(rules.ImportHeartbeat):
		return nil
	}
	a := m.writeAction(now, forHeartbeat, root.clone())
	if a != nil {
		l.nextHeartbeat = now.Add(m.lease() / 4)
	}
	return a
}

// finishImport switches to Raft mode once the table contains the imported leases (F3).
func (m *Machine) finishImport(now clock.Instant) Action {
	next := m.r.root.clone()
	next.Mode, next.RaftEpoch, next.Voters = Raft, next.Epoch, m.voterRecord()
	next.Owner = Owner{Node: m.cfg.Name, Term: m.leader.term}
	next.Candidates = m.nextCandidates()
	if c := m.node.Ceiling; c > next.Ceiling() {
		next.CeilingMs = c.Milliseconds()
	}
	if len(m.node.Members) > 0 {
		next.Members = m.node.Members
	}
	next.recordTransition(m.cfg.Name, Imported, m.node.Now)
	return m.writeAction(now, forImported, next)
}

// Unpin allows failback if the cluster is pinned now. It does not affect later pins. It reports
// whether this call started the unpinning.
func (m *Machine) Unpin() bool {
	before := m.wantUnpin
	m.wantUnpin, m.wantPin = m.r.root.Mode == Fallback && m.r.root.Pinned, false
	return m.wantUnpin && !before
}

// Pin keeps the cluster in fallback mode until Unpin. It has no effect in other modes.
//
// It writes the root register even if the cluster is pinned. An earlier unpin whose response was
// lost can take effect until the register's version changes.
func (m *Machine) Pin() { m.wantPin, m.wantUnpin = m.r.root.Mode == Fallback, false }

// Pinning reports whether a Pin is still in progress.
func (m *Machine) Pinning() bool { return m.wantPin }
