package authority

import (
	"errors"
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// leaderState is the state of one term as leader. It is discarded when the term ends (S7).
type leaderState struct {
	group        leases.ID
	term         uint64
	readyAt      clock.Instant // when the table caught up; 0 until then
	lastTransfer clock.Instant // last attempt to transfer leadership

	// Window state, reset when the cluster leaves Raft mode.
	lastWrite  arbiter.Version     // version of this term's last write; 0 if none
	candidates map[string]struct{} // needed for unanimity, including those being added (S5)
	opened     clock.Instant       // when the first window opened; 0 if none
	until      clock.Instant       // when the window closes
	source     WindowSource        // what last extended the window
	suspended  bool                // closed by a handover

	lastWriteSent       clock.Instant // start of the request that wrote lastWrite
	unconfirmed         bool          // the latest window write is not known to have succeeded
	nextWrite, nextPoll clock.Instant
	closedSince         clock.Instant // 0 while the window is open
	polls               uint64
	poll                *promisePoll

	verification  *verification // nil until the first one starts
	importTask    *task
	nextHeartbeat clock.Instant // next write of the root register during an import
	raiseTask     *task
	arbiterSeen   map[string]uint64 // by node: the last poll in which it could write to the arbiter
}

// task tracks an action that the driver performs for one epoch.
type task struct {
	epoch   uint32
	busy    bool
	retryAt clock.Instant
	fatal   error // set if the failure of an import must end the failback
}

// due reports whether the task should start for epoch. t may be nil.
func (t *task) due(epoch uint32, now clock.Instant) bool {
	return t == nil || t.epoch != epoch || !t.busy && !now.Before(t.retryAt)
}

// finish records that the driver completed the task for epoch. t may be nil.
func (t *task) finish(epoch uint32, retryAt clock.Instant) {
	if t != nil && t.epoch == epoch {
		t.busy = false
		t.retryAt = retryAt
	}
}

// trackLeadership updates m.leader from the node's Raft state.
func (m *Machine) trackLeadership(now clock.Instant) {
	f := m.node
	if l := m.leader; l != nil {
		newTerm := m.on(rules.WindowTerm) && l.term != f.Term // a window ends with its term (S7)
		if !f.Leading || l.group != f.Group || newTerm {
			m.leader = nil
			m.abortHandover("leadership lost")
		}
	}
	if !f.Leading {
		return
	}
	if m.leader == nil {
		m.leader = &leaderState{group: f.Group, arbiterSeen: map[string]uint64{}}
	}

	l := m.leader
	l.term = f.Term
	if f.Ready && l.readyAt == 0 {
		l.readyAt = now
	}

	switch {
	case m.r.root.Mode != Raft || m.r.root.Group != l.group || now.Before(l.until):
		l.closedSince = 0
	case l.closedSince == 0:
		l.closedSince = now
	}
}

// ready reports whether this node leads the current group and its table has caught up (S6).
func (m *Machine) ready() bool {
	l := m.leader
	if l == nil || l.group != m.r.root.Group {
		return false
	}
	return !m.on(rules.WindowBarrier) || l.readyAt != 0
}

// awaitsFirstWrite reports whether this node leads in Raft mode and has no confirmed write in its term.
func (m *Machine) awaitsFirstWrite() bool {
	return m.leader != nil && m.leader.lastWrite == 0 && m.r.root.Mode == Raft
}

// raise applies an epoch bump that is in the root register but not yet in the table.
func (m *Machine) raise(now clock.Instant) Action {
	l := m.leader
	epoch := m.r.root.Epoch
	if m.node.Epoch < m.lastImport() {
		return nil // the table is missing an import, which a bump would hide
	}
	if m.node.Epoch >= epoch || !l.raiseTask.due(epoch, now) {
		return nil
	}
	l.raiseTask = &task{epoch: epoch, busy: true}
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
func (m *Machine) bump() (epoch uint32, reason Reason) {
	current := m.r.root.Epoch
	switch {
	case m.node.Epoch > current: // a recovered log has a higher epoch
		return m.node.Epoch, Bump
	case m.node.Raise > current:
		return m.node.Raise, Raised
	case m.node.Bump && current < tokens.MaxEpoch:
		return current + 1, Bump
	}
	return 0, ""
}

// ReachedEpoch reports whether both the root register and the table have reached epoch.
func (m *Machine) ReachedEpoch(epoch uint32) bool {
	return m.r.root.Epoch >= epoch && m.node.Epoch >= epoch
}

// transferLeadership gives up leadership after the stall timeout without a window (V2). A
// leader with an inherited window also makes way for a node that can write, which needs no unanimity.
func (m *Machine) transferLeadership(now clock.Instant) Action {
	l := m.leader
	timeout := m.durations.StallTimeout
	if !m.on(rules.TransferLeadership) || l.closedSince == 0 && (l.lastWrite != 0 || m.CanLead(now)) {
		return nil
	}
	if now.Before(max(l.closedSince, l.lastTransfer, l.readyAt).Add(timeout)) {
		return nil
	}

	targets := m.Successors(now)
	if len(targets) == 0 {
		return nil
	}

	l.lastTransfer = now
	return TransferLeadership{Targets: targets}
}

// Successors returns the sorted names of the nodes that have just told this leader that they can lead.
// See CanLead.
func (m *Machine) Successors(now clock.Instant) (names []string) {
	l := m.leader
	if l == nil {
		return nil
	}

	// If only writes of the root register fail, the heartbeats of others prove nothing. But writes may hang for
	// this node alone, so that counts only while promises can open the window.
	mayOpen := len(m.absent) == 0 && (l.closedSince == 0 || now.Sub(l.closedSince) < m.durations.OutageTimeout)
	if m.on(rules.TransferWritable) && (m.rejected || l.unconfirmed && mayOpen) && m.CanLead(now) {
		return nil
	}

	for n, nonce := range l.arbiterSeen {
		if nonce+1 >= l.polls { // the current poll may have only just started
			names = append(names, n)
		}
	}

	slices.Sort(names)
	return names
}

// leaderDeadlines returns the times at which a leader has work to do.
func (m *Machine) leaderDeadlines() []clock.Instant {
	l := m.leader
	if l == nil {
		return nil
	}
	return []clock.Instant{m.writeDue(), l.nextPoll, l.nextHeartbeat, l.until}
}

// Done reports the result of a Verify, Import, RaiseEpoch, Drain, Install or Survey action. A failed
// Drain or Install ends the handover. The others are retried.
func (m *Machine) Done(now clock.Instant, a Action, err error) {
	retryAt := now.Add(m.durations.RetryDelay) // NodeState.Epoch shows success
	switch a := a.(type) {
	case Verify:
		m.verified(now, a, err)
	case Import:
		if l := m.leader; l != nil {
			l.importTask.finish(a.Epoch, retryAt)
			if t := l.importTask; t != nil && t.epoch == a.Epoch &&
				(errors.Is(err, arbiter.ErrDamaged) || errors.Is(err, leases.ErrExhausted)) {
				t.fatal = err
			}
		}
	case RaiseEpoch:
		if m.leader != nil {
			m.leader.raiseTask.finish(a.Epoch, retryAt)
		}
	case Drain:
		m.drained(err)
	case Install:
		m.installed(a, err)
	case Survey:
		m.surveyDone(now, a, err)
	}
}
