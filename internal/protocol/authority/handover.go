package authority

import (
	"fmt"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// handover tracks a planned switch from Raft mode to fallback mode, in which every node serves
// leases from the shards in the arbiter (docs/design/protocol.md, section 8).
//
// After a takeover, the unplanned switch when a leader has stopped, nothing new is granted for a
// grace period, because the shards do not have the old leases. A leader that gives up authority
// itself can do better. It closes its window, which means that it stops serving. It then records
// fallback mode in the root register (the arbiter's record of who may serve), copies its leases to
// the shards, and ends the grace period at once.
type handover struct {
	stage      stage
	epoch      uint32      // the new fallback epoch; 0 before stageWrite
	installing bool        // Install has been issued
	done       func(error) // see Machine.Handover
}

// stage is the progress of a handover, which passes through the stages in order.
type stage uint8

const (
	stageWait     stage = iota // wait until any previous leader's window has expired (S8)
	stageDrain                 // close the window and finish pending proposals (S9)
	stageWrite                 // write the root register
	stageInstall               // copy the leases to the shards
	stageEndGrace              // end the grace period
)

// Handover starts a handover. The cluster is then pinned: it stays in fallback mode until Unpin,
// unless this node has called Leave. done is called once, when the grace period has ended or the
// handover has failed. It must not call the Machine.
func (m *Machine) Handover(now clock.Instant, done func(error)) {
	if err := m.checkHandover(now); err != nil {
		done(err)
		return
	}

	m.handover = &handover{done: done}
}

// checkHandover returns why a handover cannot start, or nil.
func (m *Machine) checkHandover(now clock.Instant) error {
	if m.handover != nil {
		return &leases.UnavailableError{Reason: "a handover is already in progress"}
	}
	if m.rootErr != nil {
		return errs.Errorf(leases.ErrUnavailable, "%v", m.rootErr)
	}

	leading := m.root.Mode == Raft && m.ready()
	windowOpen := leading && m.leader.hasOpened() && now.Before(m.leader.until)
	if !windowOpen {
		return &leases.UnavailableError{Reason: "this node is not the leader or its authority lease has expired"}
	}

	if m.root.Epoch >= tokens.MaxEpoch {
		return &leases.ExhaustedError{Resource: "epochs", Limit: uint64(tokens.MaxEpoch)}
	}

	return nil
}

// HandingOver reports whether a handover in progress has closed this leader's window.
func (m *Machine) HandingOver() bool { return m.handover != nil && m.handover.stage >= stageDrain }

// stepHandover returns the action of the handover's current stage, if it is due.
func (m *Machine) stepHandover(now clock.Instant) Action {
	h := m.handover
	if h == nil || m.leader == nil {
		return nil
	}

	if !m.handoverMayContinue() {
		m.leader.suspended = false // undo startDrain
		m.abortHandover("authority changed during the handover")
		return nil
	}

	switch h.stage {
	case stageWait:
		return m.startDrain(now)

	case stageWrite:
		return m.writeHandover(now)

	case stageInstall:
		if h.installing {
			return nil
		}
		h.installing = true

		return Install{Epoch: h.epoch, RaftEpoch: m.root.RaftEpoch}

	case stageEndGrace:
		if !m.root.GraceDone {
			return m.writeGraceDone(now)
		}
		m.finishHandover(nil)
	}

	return nil
}

// handoverMayContinue reports whether the root register is as the handover's stage expects.
func (m *Machine) handoverMayContinue() bool {
	if h := m.handover; h.stage > stageWrite {
		return m.root.Mode == Fallback && m.root.Epoch == h.epoch
	}

	// If another leader has written the root register since, it may have an open window (S58). Like
	// every m.on, this one is always true outside tests.
	superseded := m.on(rules.HandoverOwner) && m.root.Owner != m.leaderOwner()

	return m.root.Mode == Raft && !superseded
}

// startDrain closes the window, once this leader is the only one that can have one. An earlier
// leader's window ends at most one authority lease, the longest that a window reaches ahead, after
// this leader's first one opened.
func (m *Machine) startDrain(now clock.Instant) Action {
	l := m.leader
	if !l.hasOpened() {
		return nil
	}
	if m.on(rules.HandoverWait) && now.Before(l.opened.Add(leases.AddDrift(m.lease()))) {
		return nil // an earlier leader's window may still be open (S8)
	}

	l.suspended = true
	if !m.on(rules.HandoverDrain) {
		m.handover.stage = stageWrite
		return m.writeHandover(now)
	}

	m.handover.stage = stageDrain

	return Drain{}
}

// drained handles the result of Drain.
func (m *Machine) drained(err error) {
	h := m.handover
	if h == nil || h.stage != stageDrain {
		return
	}

	if err != nil {
		// Nothing was written, so this leader can resume serving.
		if m.leader != nil {
			m.leader.suspended = false
		}

		err = errs.Errorf(leases.ErrUnavailable, "handover aborted: cannot finish pending proposals: %v", err)
		m.finishHandover(err)
		return
	}

	h.stage = stageWrite
}

// writeHandover starts the fallback epoch. It also pins the cluster in that mode, or this leader
// would return to Raft mode at once. A leader that is leaving wants the other nodes to do just that
// (E5).
func (m *Machine) writeHandover(now clock.Instant) Action {
	next := m.root.clone()
	next.Epoch++
	next.Mode = Fallback
	next.GraceDone = false
	next.Pinned = !m.leaving
	next.Owner = m.leaderOwner()
	next.recordTransition(m.cfg.Name, Handover, m.node.Now)

	m.handover.epoch = next.Epoch

	return m.write(now, forHandover, next)
}

// handoverWritten handles the success of writeHandover's write.
func (m *Machine) handoverWritten() {
	if h := m.handover; h != nil && h.stage == stageWrite && m.root.Epoch == h.epoch {
		h.stage = stageInstall
	}
}

// handoverWriteFailed handles a write of the root register that failed or has an unknown outcome.
func (m *Machine) handoverWriteFailed() {
	h := m.handover
	if h == nil || m.leader == nil || h.stage != stageWrite {
		return
	}

	// While the write can still take effect, the window stays closed and this node promises no
	// leader to refrain from a takeover (S2). A later read or retry resolves the outcome.
	if m.takeoverPending() {
		return
	}

	m.leader.suspended = false
	m.abortHandover("cannot confirm the write to the root register")
}

// installed handles the result of Install. After a failure, the grace period continues as it would
// after a takeover, and holders can reclaim their leases by presenting them again.
func (m *Machine) installed(a Install, err error) {
	h := m.handover
	if h == nil || h.stage != stageInstall || h.epoch != a.Epoch {
		return
	}

	if err != nil {
		err = fmt.Errorf("the cluster is pinned in fallback mode, but some leases were not copied and their "+
			"holders must reclaim them: %w", err)
		m.finishHandover(err)
		return
	}

	h.stage = stageEndGrace
}

// abortHandover fails the current handover, if any. The error matches leases.ErrUnknownOutcome if
// the write took effect or still can, and leases.ErrUnavailable otherwise.
func (m *Machine) abortHandover(reason string) {
	h := m.handover
	if h == nil {
		return
	}

	attempted := h.epoch != 0
	tookEffect := m.root.Mode == Fallback && m.root.Epoch == h.epoch && m.root.Pinned
	mayBePinned := tookEffect || m.takeoverPending()
	if attempted && mayBePinned {
		err := fmt.Errorf("%w: the cluster may now be pinned in fallback mode: %s", leases.ErrUnknownOutcome, reason)
		m.finishHandover(err)
		return
	}

	m.finishHandover(&leases.UnavailableError{Reason: reason})
}

// finishHandover ends the handover in progress, and reports its result.
func (m *Machine) finishHandover(err error) {
	done := m.handover.done
	m.handover = nil
	done(err)
}
