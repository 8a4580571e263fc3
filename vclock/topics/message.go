package topics

import (
	"fmt"
	"strings"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
)

// Bounds that are fixed.
const (
	MaxTopic   = 128       // bytes of a topic's name
	MaxPayload = 64 << 10  // bytes
	MaxContext = 2048      // intervals of a position
	MaxBatch   = 256 << 10 // bytes between members at a time
	maxName    = 255       // bytes of a member's name or site
	// maxNames bounds the topics of which there was ever a message, at the door: what was
	// dropped of each has to be told as long as members live.
	maxNames  = 1 << 15
	maxTopics = 8 * maxNames // that one member tells another of: several may each take maxNames, apart
)

// Journal is the topic in which each member tells what it saw itself. Names that begin
// like it are reserved.
const (
	Journal  = reserved + "journal"
	reserved = "coordd/"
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

// before reports whether m's publisher knew s, one of whose copies have those dots. Of
// its own messages a publisher names only the last in After: it sends none before the
// one before it was answered.
func (m *Message) before(s *Message, copies []vclock.Dot) bool {
	if !s.ID.IsZero() && s.ID.Publisher == m.ID.Publisher {
		return s.ID.Count < m.ID.Count
	}
	for _, d := range copies {
		if m.After.Has(d) {
			return true
		}
	}
	return m.After.Has(s.Dot)
}

// Order tells how m lies to another message of its topic: Before, if m's dot is in what
// o is after. Equal: they are the same, or one is the other published again. Where a
// message was published twice, Replica.Order knows its other dots.
func (m *Message) Order(o *Message) vclock.Order { return order(m, o, nil, nil) }

// Concurrent reports whether neither of two messages of a topic knew of the other.
func (m *Message) Concurrent(with *Message) bool { return m.Order(with) == vclock.Concurrent }

func order(m, o *Message, copiesM, copiesO []vclock.Dot) vclock.Order {
	switch {
	case m.Dot == o.Dot || !m.ID.IsZero() && m.ID == o.ID:
		return vclock.Equal
	case o.before(m, copiesM):
		return vclock.Before
	case m.before(o, copiesO):
		return vclock.After
	}
	return vclock.Concurrent
}

// ValidateTopic refuses a name that no client may publish to.
func ValidateTopic(name string) error {
	if strings.HasPrefix(name, reserved) {
		return &leases.InvalidError{Field: "topic", Value: clip(name), Want: fmt.Sprintf("a name that does not begin with %q: members alone write there", reserved)}
	}
	return validateTopic(name)
}

func validateTopic(name string) error {
	if len(name) < 1 || len(name) > MaxTopic {
		return &leases.InvalidError{Field: "topic", Value: clip(name), Want: fmt.Sprintf("1 to %d bytes", MaxTopic)}
	}
	for _, c := range []byte(name) {
		if c <= ' ' || c > '~' {
			return &leases.InvalidError{Field: "topic", Value: clip(name), Want: "printable ASCII without spaces"}
		}
	}
	return nil
}

func clip(s string) string { return s[:min(len(s), 40)] }
