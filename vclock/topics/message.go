package topics

import (
	"fmt"
	"strings"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
)

// Bounds that are fixed.
const (
	MaxTopic   = 128      // bytes of a topic's name
	MaxPayload = 64 << 10 // bytes
	MaxContext = 2048     // intervals of a position
	// MaxTopicNames bounds the topics of which there was ever a message, at the door: what was
	// dropped of each has to be told as long as members live.
	MaxTopicNames = 1 << 15
)

// Journal is the topic in which each member tells what it saw itself. Names that begin
// like it are reserved.
const (
	Journal        = ReservedPrefix + "journal"
	ReservedPrefix = "coordd/"
)

// ID is a message's identity, whoever took it: which handle of a client published it,
// and as its how-manyth. The zero ID is none: a repeat is then another message.
type ID struct {
	Publisher [16]byte // drawn at random by the handle
	Count     uint64   // from 1
}

// IsZero reports whether there is no identity.
func (i ID) IsZero() bool { return i == ID{} }

// Message is one message of a topic. Its fields never change, and its slices are shared.
type Message struct {
	Topic   string
	Dot     vclock.Dot     // the member that took it, and its counter over this topic
	After   vclock.Context // what its publisher had been delivered or had published
	ID      ID
	Payload []byte

	// Where and when it was taken, for people.
	Node, Site string
	At         int64 // Unix milliseconds by that member's clock
}

// Order tells how m lies to another message of its topic: Before, if m's dot is in what
// o is after. Equal: they are the same, or one is the other published again. Where a
// message was published twice, Replica.Order knows its other dots.
func (m *Message) Order(o *Message) vclock.Order {
	switch {
	case m.Dot == o.Dot || !m.ID.IsZero() && m.ID == o.ID:
		return vclock.Equal
	case o.follows(m):
		return vclock.Before
	case m.follows(o):
		return vclock.After
	}
	return vclock.Concurrent
}

// follows reports whether m's publisher had seen o. After lists only the publisher's latest
// message, so messages from one publisher are ordered by count.
func (m *Message) follows(o *Message) bool {
	if !o.ID.IsZero() && o.ID.Publisher == m.ID.Publisher {
		return o.ID.Count < m.ID.Count
	}
	return m.After.Has(o.Dot)
}

// Concurrent reports whether neither of two messages of a topic knew of the other.
func (m *Message) Concurrent(with *Message) bool { return m.Order(with) == vclock.Concurrent }

// ValidateTopic refuses a name that no client may publish to.
func ValidateTopic(name string) error {
	if strings.HasPrefix(name, ReservedPrefix) {
		return &leases.InvalidError{Field: "topic", Value: fmt.Sprintf("%.40s", name), Want: fmt.Sprintf("a name that does not begin with %q: members alone write there", ReservedPrefix)}
	}
	return ValidateName(name)
}

func ValidateName(name string) error {
	if len(name) < 1 || len(name) > MaxTopic {
		return &leases.InvalidError{Field: "topic", Value: fmt.Sprintf("%.40s", name), Want: fmt.Sprintf("1 to %d bytes", MaxTopic)}
	}
	for _, c := range []byte(name) {
		if c <= ' ' || c > '~' {
			return &leases.InvalidError{Field: "topic", Value: fmt.Sprintf("%.40s", name), Want: "printable ASCII without spaces"}
		}
	}
	return nil
}
