package topics

import (
	"fmt"
	"strings"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
)

// Hard limits.
const (
	MaxTopic   = 128      // bytes in a topic name
	MaxPayload = 64 << 10 // bytes
	MaxContext = 2048     // intervals in a position
	// MaxTopicNames limits the topics that have ever had a message. Members keep the floor of each
	// one, even across restarts if they have a data directory.
	MaxTopicNames = 1 << 15
)

// Journal is the topic in which members record cluster events. Clients cannot publish to topics
// that start with ReservedPrefix.
const (
	Journal        = ReservedPrefix + "journal"
	ReservedPrefix = "coordd/"
)

// ID identifies a message across retries at any member. The zero ID disables deduplication.
type ID struct {
	Publisher [16]byte // random and secret; a delivered message has a hash of it
	Count     uint64   // sequence number, starting at 1
}

// IsZero reports whether i is unset.
func (i ID) IsZero() bool { return i == ID{} }

// Message is a published message. It is shared and must not be modified.
type Message struct {
	Topic   string
	Dot     vclock.Dot     // the accepting member's actor and its counter for this topic
	After   vclock.Context // messages that the publisher had received or published
	ID      ID
	Payload []byte

	// The member that accepted the message, for display only.
	Node, Site string
	At         int64 // Unix milliseconds on that member's clock
}

// Order returns the causal order of m relative to o, which must be in the same topic. Copies of a
// retried message are Equal. A message that depends on one copy may appear concurrent with another.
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

// Concurrent reports whether neither message depends on the other.
func (m *Message) Concurrent(with *Message) bool { return m.Order(with) == vclock.Concurrent }

// ValidateTopic returns a *leases.InvalidError if clients cannot publish to name.
func ValidateTopic(name string) error {
	if strings.HasPrefix(name, ReservedPrefix) {
		return leases.Invalidf("topic", fmt.Sprintf("%.40s", name),
			"a name without the reserved prefix %q", ReservedPrefix)
	}
	return ValidateName(name)
}

// ValidateName is like ValidateTopic, but allows reserved names.
func ValidateName(name string) error {
	if len(name) < 1 || len(name) > MaxTopic {
		return leases.Invalidf("topic", fmt.Sprintf("%.40s", name), "1 to %d bytes", MaxTopic)
	}
	for _, c := range []byte(name) {
		if c <= ' ' || c > '~' {
			return leases.Invalidf("topic", fmt.Sprintf("%.40s", name), "printable ASCII without spaces")
		}
	}
	return nil
}
