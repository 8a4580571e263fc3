package authority

import (
	"fmt"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// hand is a planned hand-over from Raft to the registers (section 8), by its stages.
type hand struct {
	stage stage
	sent  uint32 // the fallback epoch that is to begin
	asked bool   // for the Install
	done  func(error)
}

type stage uint8

const (
	waits    stage = iota // until L(1+ρ) has passed since the term's first window (S8)
	drains                // the window is closed; what was proposed finishes (S9)
	writes                // the write of R
	installs              // the leases into the shards
	ends                  // the grace
)

// HandOver begins a planned hand-over to the registers, where an operator keeps
// authority until Release. done is called once, when fresh grants have begun
// there or it has failed; it must not call the machine.
func (m *Machine) HandOver(now clock.Instant, done func(error)) {
	switch {
	case m.hand != nil:
		done(&leases.UnavailableError{Reason: "a hand-over is under way"})
	case m.r.root.Mode != Raft || !m.ready() || m.lead.opened == 0 || !now.Before(m.lead.until):
		done(&leases.UnavailableError{Reason: "this node does not lead with an open window"})
	case m.r.root.Epoch >= tokens.MaxEpoch:
		done(&leases.ExhaustedError{Resource: "epochs", Limit: uint64(tokens.MaxEpoch)})
	default:
		m.hand = &hand{done: done}
	}
}

// endHand ends the hand-over, with what is to be said of it.
func (m *Machine) endHand(err error) {
	if h := m.hand; h != nil {
		m.hand = nil
		h.done(err)
	}
}

// breakOff ends the hand-over, if there is one, before its time. It is "unavailable" only
// where its write does not hold authority with the registers, and cannot come to.
func (m *Machine) breakOff(reason string) {
	h, root := m.hand, &m.r.root
	if h != nil && h.sent != 0 && (m.doubt() != 0 || root.Mode == Fallback && root.Epoch == h.sent && root.Pinned) {
		m.endHand(fmt.Errorf("%w: authority may have been handed over, and then stays with the registers until it is handed back: %s", leases.ErrUnknownOutcome, reason))
		return
	}
	m.endHand(&leases.UnavailableError{Reason: reason})
}

// handOver takes the next step of a hand-over.
func (m *Machine) handOver(now clock.Instant) Action {
	h, l := m.hand, m.lead
	if h == nil || l == nil {
		return nil
	}
	// Only the leader that wrote R last may: another one may have a window (S8).
	owns := m.r.root.Owner == Owner{Node: m.cfg.Name, Term: l.term} || !m.cfg.Rules.On(rules.HandOverOwner)
	lasts := m.r.root.Mode == Raft && owns
	if h.stage > writes {
		lasts = m.r.root.Mode == Fallback && m.r.root.Epoch == h.sent
	}
	if !lasts {
		l.shut = false
		m.breakOff("the authority has changed meanwhile")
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
	case err != nil: // certainly nothing was written: this leader goes on
		if m.lead != nil {
			m.lead.shut = false
		}
		m.endHand(&leases.UnavailableError{Reason: fmt.Sprintf("nothing was handed over: the leader could not finish what it had begun: %v", err)})
	default:
		h.stage = writes
	}
}

// handed takes the success of the write.
func (m *Machine) handed() {
	if h := m.hand; h != nil && h.stage == writes && m.r.root.Epoch == h.sent {
		h.stage = installs
	}
}

// handFailed takes note that the write of R was not, or may not have been, done.
// While it may take effect this node pledges to nobody (S2).
func (m *Machine) handFailed() {
	h, l := m.hand, m.lead
	if h == nil || l == nil || h.stage != writes || m.doubt() != 0 {
		return // a read will show
	}
	l.shut = false
	m.breakOff("the root register could not be written, or it is not known to have been: its status tells who has authority")
}

// installed goes on to the end of the grace; where the leases could not be written it
// comes by itself.
func (m *Machine) installed(a Install, err error) {
	h := m.hand
	switch {
	case h == nil || h.stage != installs || h.sent != a.Epoch:
	case err != nil:
		m.endHand(fmt.Errorf("authority was handed over, and stays with the registers until it is handed back, but not all leases were: holders reclaim them in a grace: %w", err))
	default:
		h.stage = ends
	}
}

// HandingOver reports whether a hand-over has closed this leader's window, and is not done.
func (m *Machine) HandingOver() bool { return m.hand != nil && m.hand.stage >= drains }
