package topics

import (
	"context"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
)

// Backend provides access to topics. It is a connection to a cluster or a node in the same process,
// and is safe for concurrent use. Any member can serve these calls, even without a quorum.
type Backend interface {
	// Publish publishes a message. The receipt's Context is p.After plus the new dot. Retries with
	// the same ID are deduplicated.
	//
	// After leases.ErrInvalid, leases.ErrExhausted, leases.ErrUnavailable or peers.ErrBehind,
	// nothing was published. After peers.ErrUnconfirmed, at least one member has the message.
	// Publish can also return leases.ErrUnknownOutcome.
	Publish(ctx context.Context, p Publish, want peers.Confirmation) (peers.Receipt, error)
	// Subscribe calls on once for each message that is not in from, in causal order. If follow is
	// set, it runs until ctx is done or on returns an error. Otherwise it returns nil after the
	// newest message. After leases.ErrUnavailable, resume from the last position at another member.
	// Without follow, it returns peers.ErrBehind if the member has not caught up with its peers.
	Subscribe(ctx context.Context, topic string, from vclock.Context, follow bool, on func(Event) error) error
	// Topics lists one member's topics whose names start with prefix. It returns peers.ErrBehind if
	// the member has not caught up with its peers.
	Topics(ctx context.Context, prefix string) ([]Topic, error)
}

// Event delivers a message to a subscriber, or reports messages that it missed.
type Event struct {
	Position vclock.Context // position after this event
	Message  *Message       // nil if Missed is set
	Missed   vclock.Context // unread messages that no reachable member retains; see also Lost
}

// Lost reports whether e is a notice that the cluster lost messages in a crash. Missed then holds the
// lost messages that the subscriber had already read, and Position no longer includes them. An
// unknown number of unread messages may be lost too.
func (e Event) Lost() bool { return !e.Position.Covers(e.Missed) }

// Publish is a request to publish one message.
type Publish struct {
	Topic   string
	Payload []byte

	// After is the publisher's read position plus the dot of its previous message. Omit its earlier
	// messages: ID already orders them, and each could add an interval.
	After vclock.Context

	// ID makes retries idempotent. A publisher must wait for each response before it sends the next
	// message. If it gives up on a message with an unknown outcome, it needs a new ID.Publisher.
	ID ID

	At int64 // Unix milliseconds, for display only
}

// Topic describes one member's copy of a topic.
type Topic struct {
	Name     string
	Messages int
	Bytes    uint64
	Has      vclock.Context // position after the newest message
	Floor    vclock.Context // messages that have been discarded
}
