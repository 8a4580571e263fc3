package authority

import (
	"fmt"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// handover tracks a planned switch from Raft to fallback mode (section 8).
type handover struct {
	stage      stage
	epoch      uint32 // the new fallback epoch; 0 before stageWrite
	installing bool   // Install has been issued
	done       func(error)
}

type stage uint8

const (
	stageWait     stage = iota // wait until any previous leader's window has expired (S8)
	stageDrain                 // close the window and finish pending proposals (S9)
	stageWrite                 // write the root register
	stageInstall               // copy the leases to the shards
	stageEndGrace              // end the grace period
)

// Handover starts a handover. The cluster then stays in fallback mode until Unpin. done is called
// once, when the grace period has ended or the handover has failed. It must not call the Machine.
func (m *Machine) Handover(now clock.Instant, done func(error)) {
	switch {
	case m.handover != nil:
		done(&leases.UnavailableError{Reason: "a handover is already in progress"})
	case m.rootErr != nil:
		done(errs.Errorf(leases.ErrUnavailable, "%v", m.rootErr))
	case m.r.root.Mode != Raft || !m.ready() || m.leader.opened == 0 || !now.Before(m.leader.until):
		done(&leases.UnavailableError{Reason: "this node is not the leader or its authority lease has expired"})
	case m.r.root.Epoch >= tokens.MaxEpoch:
		done(&leases.ExhaustedError{Resource: "epochs", Limit: uint64(tokens.MaxEpoch)})
	default:
		m.handover = &handover{done: done}
	}
}

func (m *Machine) finishHandover(err error) {
	if h := m.handover; h != nil {
		m.handover = nil
		h.done(err)
	}
}

// abortHandover fails the current handover, if any. The error matches leases.ErrUnknownOutcome if
// the write took effect or still can, and leases.ErrUnavailable otherwise.
func (m *Machine) abortHandover(reason string) {
	h := m.handover
	root := &m.r.root
	if h != nil && h.epoch != 0 &&
		(m.pendingTakeover() != 0 || root.Mode == Fallback && root.Epoch == h.epoch && root.Pinned) {
		m.finishHandover(fmt.Errorf("%w: the cluster may now be pinned in fallback mode: %s",
			leases.ErrUnknownOutcome, reason))
		return
	}
	m.finishHandover(&leases.UnavailableError{Reason: reason})
}

func (m *Machine) stepHandover(now clock.Instant) Action {
	h := m.handover
	l := m.leader
	if h == nil || l == nil {
		return nil
	}

	// If another leader has written the root register since, it may have an open window (S58).
	superseded := m.on(rules.HandoverOwner) && m.r.root.Owner != Owner{Node: m.cfg.Name, Term: l.term}
	valid := m.r.root.Mode == Raft && !superseded
	if h.stage > stageWrite {
		valid = m.r.root.Mode == Fallback && m.r.root.Epoch == h.epoch
	}
	if !valid {
		l.suspended = false
		m.abortHandover("authority changed during the handover")
		return nil
	}

	switch h.stage {
	case stageWait:
		if l.opened == 0 {
			return nil
		}
		if m.on(rules.HandoverWait) && now.Before(l.opened.Add(leases.AddDrift(m.lease()))) {
			return nil // an earlier leader's window may still be open (S8)
		}
		h.stage = stageDrain
		l.suspended = true
		if !m.on(rules.HandoverDrain) {
			h.stage = stageWrite
			return m.stepHandover(now)
		}
		return Drain{}
	case stageWrite:
		next := m.r.root.clone()
		next.Epoch++
		next.Mode = Fallback
		next.GraceDone = false
		next.Pinned = !m.leaving
		next.Owner = Owner{Node: m.cfg.Name, Term: l.term}
		next.recordTransition(m.cfg.Name, Handover, m.node.Now)
		h.epoch = next.Epoch
		return m.writeAction(now, forHandover, next)
	case stageInstall:
		if h.installing {
			return nil
		}
		h.installing = true
		return Install{Epoch: h.epoch, RaftEpoch: m.r.root.RaftEpoch}
	case stageEndGrace:
		if m.r.root.GraceDone {
			m.finishHandover(nil)
			return nil
		}
		next := m.r.root.clone()
		next.GraceDone = true
		return m.writeAction(now, forGrace, next)
	}
	return nil
}

func (m *Machine) drained(err error) {
	h := m.handover
	switch {
	case h == nil || h.stage != stageDrain:
	case err != nil: // nothing was written, so this leader can resume serving
		if m.leader != nil {
			m.leader.suspended = false
		}
		m.finishHandover(errs.Errorf(leases.ErrUnavailable, "handover aborted: cannot finish pending proposals: %v",
			err))
	default:
		h.stage = stageWrite
	}
}

func (m *Machine) handoverWritten() {
	if h := m.handover; h != nil && h.stage == stageWrite && m.r.root.Epoch == h.epoch {
		h.stage = stageInstall
	}
}

// handoverWriteFailed handles a write of the root register that failed or has an unknown outcome.
// This node makes no promises while the write can still take effect (S2).
func (m *Machine) handoverWriteFailed() {
	h := m.handover
	l := m.leader
	if h == nil || l == nil || h.stage != stageWrite || m.pendingTakeover() != 0 {
		return // the next read resolves an unknown outcome
	}
	l.suspended = false
	m.abortHandover("cannot confirm the write to the root register")
}

// installed handles the result of Install. After a failure the grace period runs its full length.
func (m *Machine) installed(a Install, err error) {
	h := m.handover
	switch {
	case h == nil || h.stage != stageInstall || h.epoch != a.Epoch:
	case err != nil:
		m.finishHandover(
			fmt.Errorf(
				"the cluster is pinned in fallback mode, but some leases were not copied and their holders must "+
					"reclaim them: %w", err,
			),
		)
	default:
		h.stage = stageEndGrace
	}
}

// HandingOver reports whether a handover in progress has closed this leader's window.
func (m *Machine) HandingOver() bool { return m.handover != nil && m.handover.stage >= stageDrain }
