package authority

import (
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// leaderState is the state of one term as Raft leader. It is discarded when the term ends, because
// another leader may serve before this node leads again (S7).
//
// Winning the election is not enough to serve. The leader also needs an open window: a period in
// which no other node can take over. It gets one by writing the root register in the arbiter, or
// from the takeover candidates, the nodes that may take over, when all of them answer a poll with a
// promise not to; see window.go. This file follows the term, keeps the lease table's epoch (the
// upper part of its fencing tokens) in step with the register, and passes leadership on if no
// window opens.
//
// Labels such as S7 and V2 name the failure scenarios in docs/design/protocol-rationale.md.
type leaderState struct {
	group   leases.ID
	term    uint64
	readyAt clock.Instant // when the table applied an entry of this term; 0 until then

	// The window and what extends it. dropStaleWindow resets these when the group loses authority.
	opened     clock.Instant       // when the first window opened; 0 if none has
	until      clock.Instant       // when the window closes
	source     WindowSource        // what last extended the window
	suspended  bool                // a handover has closed the window
	lastWrite  arbiter.Version     // version of this term's last confirmed write; 0 if none
	candidates map[string]struct{} // whose promises are needed (S5); nil while promises do not count
	poll       *promisePoll        // the latest request for promises, or nil
	nextWrite  clock.Instant
	nextPoll   clock.Instant
	raiseTask  *task // the latest RaiseEpoch, or nil

	promisesEnd clock.Instant // the latest end of a window that ephemeral members' promises extend (E1)
	unconfirmed bool          // the latest window write is not known to have succeeded
	polls       uint64        // number of polls so far, which is also the latest one's nonce

	// The search for a successor.
	closedSince  clock.Instant     // since when the leader has needed a window and had none; otherwise 0
	lastTransfer clock.Instant     // last attempt to transfer leadership
	canLead      map[string]uint64 // by node: the poll in which it said that it can lead

	// The return from fallback mode to Raft mode. See failback.go.
	verification  *verification // nil until the first one starts
	importTask    *task
	nextHeartbeat clock.Instant // next write of the root register during an import
}

// caughtUp reports whether the lease table has applied every entry of the earlier terms.
func (l *leaderState) caughtUp() bool { return l.readyAt != 0 }

// hasWritten reports whether a write of the root register for a window has been confirmed.
func (l *leaderState) hasWritten() bool { return l.lastWrite != 0 }

// hasOpened reports whether the leader has had a window, even if that is closed now.
func (l *leaderState) hasOpened() bool { return l.opened != 0 }

// lacksWindow reports whether the leader should be serving, but its window is closed.
func (l *leaderState) lacksWindow() bool { return l.closedSince != 0 }

// trackLeadership updates m.leader from the node's Raft state.
func (m *Machine) trackLeadership(now clock.Instant) {
	node := &m.node
	if l := m.leader; l != nil {
		// A window ends with its term (S7). Like every m.on, this one is always true outside tests.
		newTerm := m.on(rules.WindowTerm) && l.term != node.Term
		if !node.Leading || l.group != node.Group || newTerm {
			m.leader = nil
			m.abortHandover("leadership lost")
		}
	}

	if !node.Leading {
		return
	}
	if m.leader == nil {
		m.leader = &leaderState{group: node.Group, canLead: map[string]uint64{}}
	}

	l := m.leader
	l.term = node.Term
	if node.Ready && !l.caughtUp() {
		l.readyAt = now
	}

	// A closed window counts only while this group should be serving.
	closed := m.root.authorizes(l.group) && !now.Before(l.until)
	if !closed {
		l.closedSince = 0
	} else if !l.lacksWindow() {
		l.closedSince = now
	}
}

// leadsRootGroup reports whether this node leads the Raft group that the root register names.
func (m *Machine) leadsRootGroup() bool { return m.leader != nil && m.leader.group == m.root.Group }

// ready reports whether this node leads the current group and its table has caught up (S6).
func (m *Machine) ready() bool {
	if !m.leadsRootGroup() {
		return false
	}

	return !m.on(rules.WindowBarrier) || m.leader.caughtUp()
}

// leaderOwner returns the Owner that this node writes as the leader. m.leader must not be nil.
func (m *Machine) leaderOwner() Owner { return Owner{Node: m.cfg.Name, Term: m.leader.term} }

// awaitsFirstWrite reports whether this node leads in Raft mode and has no confirmed write in its
// term.
func (m *Machine) awaitsFirstWrite() bool {
	return m.leader != nil && !m.leader.hasWritten() && m.root.Mode == Raft
}

// wantedEpoch returns the epoch that the leader should move to, if any, and the reason for the root
// register's history: Raised if an operator asked for it, and otherwise Bump. Either way the change
// is called a bump, and has two steps. It is written to the root register first. raise then applies
// it to the table.
func (m *Machine) wantedEpoch() (epoch uint32, reason Reason, ok bool) {
	current := m.root.Epoch

	switch {
	case m.node.Epoch > current: // a recovered log has a higher epoch
		return m.node.Epoch, Bump, true
	case m.node.Raise > current: // an operator asks for a higher one
		return m.node.Raise, Raised, true
	case m.node.Bump && current < tokens.MaxEpoch: // half of this epoch's tokens are used
		return current + 1, Bump, true
	}

	return 0, "", false
}

// raise applies an epoch bump that is in the root register but not yet in the table.
func (m *Machine) raise(now clock.Instant) Action {
	if m.node.Epoch < m.root.lastImport() {
		return nil // the table lacks the leases from fallback mode, which a bump would hide
	}

	// Every call of Next can get here. The task is not due while a RaiseEpoch for this epoch is in
	// progress, or waits for its retry.
	epoch := m.root.Epoch
	if m.node.Epoch >= epoch || !m.leader.raiseTask.due(epoch, now) {
		return nil
	}

	m.leader.raiseTask = &task{epoch: epoch, busy: true}

	return RaiseEpoch{Epoch: epoch}
}

// ReachedEpoch reports whether both the root register and the table have reached epoch.
func (m *Machine) ReachedEpoch(epoch uint32) bool {
	return m.root.Epoch >= epoch && m.node.Epoch >= epoch
}

// transferLeadership passes leadership to a node that can lead, which means that it could write the
// root register (see CanLead). It does so in two cases, each after StallTimeout (2.5 s by default):
//   - The leader has no window, so nobody serves (V2).
//   - It has served only on promises in this term, and cannot write. Its window then depends on
//     every candidate, whereas a successor's would not.
func (m *Machine) transferLeadership(now clock.Instant) Action {
	if !m.on(rules.TransferLeadership) {
		return nil
	}

	l := m.leader
	// One confirmed write in this term rules out the second case, even if writes fail now.
	canWrite := l.hasWritten() || m.CanLead(now)
	if !l.lacksWindow() && canWrite {
		return nil
	}

	// Each attempt at a transfer starts the wait again, and so does catching up in a new term. In
	// the second case closedSince is 0, so only those two count.
	stalledSince := max(l.closedSince, l.lastTransfer, l.readyAt)
	if now.Before(stalledSince.Add(m.durations.StallTimeout)) {
		return nil
	}

	targets := m.Successors(now)
	if len(targets) == 0 {
		return nil
	}

	l.lastTransfer = now

	return TransferLeadership{Targets: targets}
}

// Successors returns the sorted names of the nodes that have just told this leader that they can
// lead. See CanLead.
func (m *Machine) Successors(now clock.Instant) []string {
	l := m.leader
	if l == nil {
		return nil
	}
	if m.on(rules.TransferWritable) && m.onlyRootWritesFail(now) {
		return nil // the others' heartbeats do not show that they would do better (V29)
	}

	var names []string
	for name, poll := range l.canLead {
		if poll+1 >= l.polls { // the previous poll counts too, because this one may have only just started
			names = append(names, name)
		}
	}

	slices.Sort(names)

	return names
}

// onlyRootWritesFail reports whether this leader can write its heartbeat, a register of its own in
// the arbiter, but not the root register. A successor would probably fail in the same way, and the
// transfer would discard a window that promises can keep open or reopen.
func (m *Machine) onlyRootWritesFail(now clock.Instant) bool {
	if !m.CanLead(now) {
		return false
	}
	if m.rejected { // its latest write of the root register failed without effect
		return true
	}

	// A write without a response is weaker evidence: writes may hang for this node alone, and then
	// a successor would help. So the leader stays only while it can expect promises to open the
	// window. That needs every candidate, so no member may be out of reach (m.absent). It stops
	// expecting them once the window has been closed for OutageTimeout, which is twice
	// StallTimeout.
	l := m.leader
	closedForLong := l.lacksWindow() && now.Sub(l.closedSince) >= m.durations.OutageTimeout
	reachesAll := len(m.absent) == 0
	promisesMayOpen := reachesAll && !closedForLong

	return l.unconfirmed && promisesMayOpen
}

// leaderDeadlines returns the times at which a leader has work to do.
func (m *Machine) leaderDeadlines() []clock.Instant {
	l := m.leader
	if l == nil {
		return nil
	}

	return []clock.Instant{m.writeDue(), l.nextPoll, l.nextHeartbeat, l.until}
}
