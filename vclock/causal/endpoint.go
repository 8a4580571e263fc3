package causal

import (
	"bytes"
	"fmt"
	"maps"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock"
)

// maxResponseBytes limits the messages retransmitted for one request.
const maxResponseBytes = 4 << 20

// Endpoint is one process's connection to a group. It is not safe for concurrent use. To keep
// deliveries in order, handle them in the same goroutine or under the same lock as the calls.
type Endpoint struct {
	actor   vclock.Actor
	timeout uint64
	rules   rules.Set

	seen      vclock.Clock // delivered, published or missed; closed under causality
	missed    vclock.Clock // latest missed message of each actor
	kept      retention
	held      holdBack
	confirmed spans // local messages that a peer has delivered

	round   uint64
	peers   peers
	waiting map[vclock.Dot]uint64 // next missing message per actor, and the round it was noticed
}

// New returns an endpoint. Errors match ErrInvalid.
func New(c Config) (*Endpoint, error) {
	c, err := c.withDefaults()
	if err != nil {
		return nil, err
	}

	e := &Endpoint{
		actor:   c.Actor,
		timeout: uint64(c.TimeoutRounds),
		rules:   c.rules,
		seen:    c.Seen,
		missed:  c.Seen, // delivered by a previous run, so this one cannot confirm them
		kept:    retention{limit: c.Keep, byteLimit: c.KeepBytes, floor: c.Seen},
		held:    holdBack{limit: c.HoldBack},
		peers:   peers{},
	}

	e.kept.unconfirmed = func(m Message) bool { return !e.confirmed.has(m.Dot.Counter) }
	return e, nil
}

// Actor returns the local actor.
func (e *Endpoint) Actor() vclock.Actor { return e.actor }

// Clock covers all delivered, published and missed messages. Save it with the application's state
// and pass it as Config.Seen after a restart.
func (e *Endpoint) Clock() vclock.Clock { return e.seen }

// Publish returns a new message and the frame to broadcast. The message depends on everything
// delivered so far, and counts as delivered locally. Publish returns ErrInvalid if the payload
// exceeds MaxPayload, and ErrFull if MaxActors or vclock.MaxCounter would be exceeded.
func (e *Endpoint) Publish(payload []byte) (Message, []byte, error) {
	if len(payload) > MaxPayload {
		return Message{}, nil, fmt.Errorf("%w: payload of %d bytes exceeds the limit of %d",
			ErrInvalid, len(payload), MaxPayload)
	}

	d := vclock.Dot{Actor: e.actor, Counter: e.seen.Get(e.actor) + 1}
	if d.Counter > vclock.MaxCounter {
		return Message{}, nil, fmt.Errorf("%w: actor has published %d messages; create a new endpoint",
			ErrFull, uint64(vclock.MaxCounter))
	}
	if err := e.checkActorLimit(d.Actor); err != nil {
		return Message{}, nil, err
	}

	m := Message{d, e.seen, bytes.Clone(payload)}
	e.record(m)
	return m, appendMessages(nil, vclock.Clock{}, m), nil
}

// Confirmed reports whether another process is known to have delivered the local message d. Until
// then, a crash can lose it.
func (e *Endpoint) Confirmed(d vclock.Dot) bool {
	return d.Actor == e.actor && e.confirmed.has(d.Counter)
}

// Response is a frame for one process. Broadcasting it is also safe.
type Response struct {
	To    vclock.Actor
	Frame []byte
}

// Receive processes a frame. It ignores duplicates and the endpoint's own frames, and does not
// retain b. Errors match vclock.ErrMalformed, ErrInconsistent or ErrFull, and leave the endpoint
// unchanged.
func (e *Endpoint) Receive(b []byte) ([]Delivery, []Response, error) {
	f, err := readFrame(b)
	if err != nil {
		return nil, nil, err
	}
	if f.kind == kindDigest {
		responses, err := e.handleDigest(f.digest)
		return nil, responses, err
	}
	if err := e.checkClock(f.floor); err != nil {
		return nil, nil, fmt.Errorf("floor: %w", err)
	}

	for _, m := range f.messages {
		if err := e.check(m); err != nil {
			return nil, nil, err
		}
	}

	out := e.skip(f.floor)
	for _, m := range f.messages {
		out = e.handleMessage(out, m)
	}
	return out, nil, nil
}

// Round returns the digest to broadcast. All processes should call it at about the same interval,
// such as once a second. A lost message is requested within about two rounds.
func (e *Endpoint) Round() []byte {
	e.round++
	maps.DeleteFunc(e.peers, func(_ vclock.Actor, p *peer) bool { return e.round-p.lastRound > e.timeout })
	e.updateWaiting()
	d := digest{sender: e.actor, seen: e.seen, floor: e.kept.floor, missed: e.missed}
	d.target, d.skip = e.chooseTarget()
	if !e.rules.On(rules.CausalHeld) {
		for _, m := range e.held.held {
			d.seen = d.seen.With(m.Dot.Actor, m.Dot.Counter)
		}
	}
	return appendDigest(nil, d)
}

// handleDigest records a digest and serves its request, if that is addressed to this process.
func (e *Endpoint) handleDigest(d digest) (responses []Response, err error) {
	if d.sender == e.actor {
		return nil, nil
	}
	if err := e.checkDigest(d); err != nil {
		return nil, err
	}

	e.peers.update(d, e.round)
	e.confirmed = e.confirmed.with(span{d.missed.Get(e.actor) + 1, d.seen.Get(e.actor)})
	if d.target != e.actor {
		return nil, nil
	}

	var floor vclock.Clock
	if d.skip {
		floor = e.kept.floor
	}

	for _, b := range batches(floor, e.kept.after(d.seen.Merge(floor), maxResponseBytes)) {
		responses = append(responses, Response{d.sender, b})
	}
	return responses, nil
}

// handleMessage delivers m and the messages that it unblocks, or buffers it.
func (e *Endpoint) handleMessage(out []Delivery, m Message) []Delivery {
	switch {
	case e.seen.Has(m.Dot):
		return out
	case ready(e.seen, m) && e.checkActorLimit(m.Dot.Actor) == nil:
		e.record(m)
		return e.release(append(out, Delivery{Message: m}))
	case m.Dot.Counter-e.seen.Get(m.Dot.Actor) <= uint64(e.held.limit): // otherwise it would be evicted first
		e.held.add(m)
	}
	return out
}

// release delivers the buffered messages whose dependencies are satisfied.
func (e *Endpoint) release(out []Delivery) []Delivery {
	for {
		m, ok := e.held.pop(e.seen)
		if !ok {
			return out
		}
		if e.checkActorLimit(m.Dot.Actor) == nil {
			e.record(m)
			out = append(out, Delivery{Message: m})
		}
	}
}

func (e *Endpoint) record(m Message) {
	e.seen = e.seen.With(m.Dot.Actor, m.Dot.Counter)
	e.kept.add(m, m.Dot.Actor == e.actor)
}

// checkActorLimit returns ErrFull if adding a would exceed MaxActors.
func (e *Endpoint) checkActorLimit(a vclock.Actor) error {
	if e.seen.Get(a) == 0 && e.seen.Len() >= MaxActors {
		return fmt.Errorf("%w: %d actors have published in this group; move it to another topic", ErrFull, e.seen.Len())
	}
	return nil
}
