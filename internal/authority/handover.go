package authority

import (
	"fmt"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// handover tracks a planned switch from Raft to fallback mode (section 8).
type hand struct {
	stage stage
	sent  uint32 // the new fallback epoch; 0 before stageWrite
	asked bool   // Install has been issued
	done  func(error)
}

type stage uint8

const (
	waits    stage = iota // wait until any previous leader's window has expired (S8)
	drains                // close the window and finish pending proposals (S9)
	writes                // write the root register
	installs              // copy the leases to the shards
	ends                  // end the grace period
)

// HandOver starts a handover. The cluster then stays in fallback mode until Unpin. done is called
// once, when the grace period has ended or the handover has failed. It must not call the Machine.
func (m *Machine) HandOver(now clock.Instant, done func(error)) {
	switch {
	case m.hand != nil:
		done(&leases.UnavailableError{Reason: "a handover is already in progress"})
	case m.r.root.Mode != Raft || !m.ready() || m.lead.opened == 0 || !now.Before(m.lead.until):
		done(&leases.UnavailableError{Reason: "this node is not the leader or its authority lease has expired"})
	case m.r.root.Epoch >= tokens.MaxEpoch:
		done(&leases.ExhaustedError{Resource: "epochs", Limit: uint64(tokens.MaxEpoch)})
	default:
		m.hand = &hand{done: done}
	}
}

func (m *Machine) endHand(err error) {
	if h := m.hand; h != nil {
		m.hand = nil
		h.done(err)
	}
}

// abortHandover fails the current handover, if any. The error matches leases.ErrUnknownOutcome if
// the write took effect or still can, and leases.ErrUnavailable otherwise.
func (m *Machine) breakOff(reason string) {
	h, root := m.hand, &m.r.root
	if h != nil && h.sent != 0 && (m.doubt() != 0 || root.Mode == Fallback && root.Epoch == h.sent && root.Pinned) {
		m.endHand(fmt.Errorf("%w: the cluster may now be pinned in fallback mode: %s", leases.ErrUnknownOutcome, reason))
		return
	}
	m.endHand(&leases.UnavailableError{Reason: reason})
}

func (m *Machine) handOver(now clock.Instant) Action {
	h, l := m.hand, m.lead
	if h == nil || l == nil {
		return nil
	}
	// If another leader has written the root register since, it may have an open window (S8).
	owns := m.r.root.Owner == Owner{Node: m.cfg.Name, Term: l.term} || !m.cfg.Rules.On(rules.HandOverOwner)
	lasts := m.r.root.Mode == Raft && owns
	if h.stage > writes {
		lasts = m.r.root.Mode == Fallback && m.r.root.Epoch == h.sent
	}
	if !lasts {
		l.shut = false
		m.breakOff("authority changed during the handover")
		return nil
	}
	switch h.stage {
	case waits:
		if l.opened == 0 || now.Before(l.opened.Add(leases.AddDrift(m.lease()))) && m.cfg.Rules.On(rules.HandOverWait) {
			return nil
		}
		h.stage, l.shut = drains, true
		if !m.cfg.Rules.On(rules.HandOverDrain) {
			h.stage = writes
			return m.handOver(now)
		}
		return Drain{}
	case writes:
		next := m.r.root.clone()
		next.Epoch++
		next.Mode, next.GraceDone, next.Pinned = Fallback, false, true
		next.Owner = Owner{Node: m.cfg.Name, Term: l.term}
		next.changed(m.cfg.Name, HandOver, m.facts.Now)
		h.sent = next.Epoch
		return m.act(now, forHandOver, next)
	case installs:
		if h.asked {
			return nil
		}
		h.asked = true
		return Install{Epoch: h.sent, RaftEpoch: m.r.root.RaftEpoch}
	case ends:
		if m.r.root.GraceDone {
			m.endHand(nil)
			return nil
		}
		next := m.r.root.clone()
		next.GraceDone = true
		return m.act(now, forGrace, next)
	}
	return nil
}

func (m *Machine) drained(err error) {
	h := m.hand
	switch {
	case h == nil || h.stage != drains:
	case err != nil: // nothing was written, so this leader can resume serving
		if m.lead != nil {
			m.lead.shut = false
		}
		m.endHand(&leases.UnavailableError{Reason: fmt.Sprintf("handover aborted: cannot finish pending proposals: %v", err)})
	default:
		h.stage = writes
	}
}

func (m *Machine) handed() {
	if h := m.hand; h != nil && h.stage == writes && m.r.root.Epoch == h.sent {
		h.stage = installs
	}
}

// handoverWriteFailed handles a write of the root register that failed or has an unknown outcome.
// This node makes no promises while the write can still take effect (S2).
func (m *Machine) handFailed() {
	h, l := m.hand, m.lead
	if h == nil || l == nil || h.stage != writes || m.doubt() != 0 {
		return // the next read resolves an unknown outcome
	}
	l.shut = false
	m.breakOff("cannot confirm the write to the root register; check coordd status")
}

// installed handles the result of Install. After a failure the grace period runs its full length.
func (m *Machine) installed(a Install, err error) {
	h := m.hand
	switch {
	case h == nil || h.stage != installs || h.sent != a.Epoch:
	case err != nil:
		m.endHand(fmt.Errorf("the cluster is pinned in fallback mode, but some leases were not copied and their holders must reclaim them: %w", err))
	default:
		h.stage = ends
	}
}

// HandingOver reports whether a handover in progress has closed this leader's window.
func (m *Machine) HandingOver() bool { return m.hand != nil && m.hand.stage >= drains }
