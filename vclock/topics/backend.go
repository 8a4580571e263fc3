package topics

import (
	"context"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
)

// Backend is whatever a client talks to: a connection to a cluster, or a node in the same
// process. It is safe for concurrent use. Any member answers, with or without a quorum.
type Backend interface {
	// Publish tells a message; the receipt's Context is the position of who has it and what
	// it is after. Errors: ErrInvalid, ErrExhausted, ErrBehind and
	// ErrUnavailable, where nothing was told; ErrUnconfirmed, where one member has it;
	// ErrUnknownOutcome. A repeat under the same ID is the same message.
	Publish(ctx context.Context, p Publish, want peers.Confirmation) (peers.Receipt, error)
	// Subscribe calls on for what is not in from, each message once and none before one
	// that it is after. With follow it goes on with what comes, until ctx ends or on
	// returns an error; without, it returns nil after the newest. ErrUnavailable: go on at
	// another member, from the last position.
	Subscribe(ctx context.Context, topic string, from vclock.Context, follow bool, on func(Event) error) error
	// Topics tells which topics that begin with prefix one member keeps messages of.
	Topics(ctx context.Context, prefix string) ([]Topic, error)
}

// Event is what a subscriber is told: a message, or what is kept no longer.
type Event struct {
	Position vclock.Context // when it has been handled
	Message  *Message       // nil: Missed is not empty
	Missed   vclock.Context // exactly what no member in reach keeps and the position had not
}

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
