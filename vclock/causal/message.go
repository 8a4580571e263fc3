package causal

import (
	"fmt"

	"github.com/coordd/coordd/vclock"
)

// Message is a published message. Its payload is shared and must not be modified.
type Message struct {
	Dot vclock.Dot
	// Clock covers everything that the publisher had delivered, published or missed. A message m
	// precedes o if and only if o.Clock.Has(m.Dot).
	Clock   vclock.Clock
	Payload []byte // at most MaxPayload bytes
}

// Range is an inclusive range of one actor's messages.
type Range struct {
	Actor    vclock.Actor
	From, To uint64
}

// String returns "actor:from-to".
func (r Range) String() string { return fmt.Sprintf("%v:%d-%d", r.Actor, r.From, r.To) }

// Delivery is either a message or, if Missed is not empty, a set of messages that will never be
// delivered. Their dependencies appear in earlier deliveries or in the same Missed.
type Delivery struct {
	Message Message
	Missed  []Range // one range per actor, sorted
}

// ready reports whether m can be delivered next, given seen.
func ready(seen vclock.Clock, m Message) bool {
	return m.Dot.Counter == seen.Get(m.Dot.Actor)+1 && covers(seen, m.Clock)
}

// covers reports whether c includes every event in o.
func covers(c, o vclock.Clock) bool {
	order := o.Compare(c)
	return order == vclock.Before || order == vclock.Equal
}
