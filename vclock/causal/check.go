package causal

import (
	"fmt"

	"github.com/coordd/coordd/vclock"
)

// check rejects a message that no correct process could have published.
func (e *Endpoint) check(m Message) error {
	if own := m.Clock.Get(m.Dot.Actor); own != m.Dot.Counter-1 {
		return fmt.Errorf("%w: message %v depends on %d messages from its own actor, want %d",
			ErrInconsistent, m.Dot, own, m.Dot.Counter-1)
	}
	if m.Dot.Actor.IsZero() {
		return fmt.Errorf("%w: message has no actor", ErrInconsistent)
	}
	if m.Dot.Actor == e.actor && !e.seen.Has(m.Dot) {
		return e.reusedActorError(m.Dot.Counter)
	}
	if err := e.checkClock(m.Clock); err != nil {
		return fmt.Errorf("message %v: %w", m.Dot, err)
	}
	return e.checkActorLimit(m.Dot.Actor)
}

// checkDigest rejects a digest that no correct process could have sent.
func (e *Endpoint) checkDigest(d digest) error {
	switch {
	case d.sender.IsZero():
		return fmt.Errorf("%w: digest has no sender", ErrInconsistent)
	case !covers(d.seen, d.floor) || !covers(d.floor, d.missed):
		return fmt.Errorf("%w: digest from %v: its floor must be between its last missed and last seen messages",
			ErrInconsistent, d.sender)
	case e.peers[d.sender] == nil && len(e.peers) >= MaxActors:
		return fmt.Errorf("%w: group already has %d active peers", ErrFull, len(e.peers))
	}

	total := uint64(0)
	for seen := range d.seen.All() {
		total += seen.Counter - d.floor.Get(seen.Actor)
		if total > MaxKeep {
			return fmt.Errorf("%w: digest from %v reports more than %d retained messages",
				ErrInconsistent, d.sender, MaxKeep)
		}
	}
	if err := e.checkClock(d.seen); err != nil {
		return fmt.Errorf("digest from %v: %w", d.sender, err)
	}
	return nil
}

// checkClock rejects a clock with the zero actor or with future local messages.
func (e *Endpoint) checkClock(c vclock.Clock) error {
	if c.Get(vclock.Actor{}) > 0 {
		return fmt.Errorf("%w: clock contains the zero actor", ErrInconsistent)
	}
	if n := c.Get(e.actor); n > e.seen.Get(e.actor) {
		return e.reusedActorError(n)
	}
	return nil
}

func (e *Endpoint) reusedActorError(n uint64) error {
	return fmt.Errorf("%w: counter %d for local actor %v exceeds %d; another process is using this actor",
		ErrInconsistent, n, e.actor, e.seen.Get(e.actor))
}
