package topics

import (
	"cmp"
	"time"

	"github.com/coordd/coordd/leases"
)

// Limits control how much of one topic a member retains. When a limit is exceeded, the oldest
// messages are discarded. Only Age can discard the newest message.
type Limits struct {
	Messages int
	Bytes    uint64
	Age      time.Duration // measured from when a member first accepted the message
}

// DefaultLimits returns the limits that a member uses unless configured otherwise.
func DefaultLimits() Limits {
	return Limits{Messages: 10_000, Bytes: 16 << 20, Age: 24 * time.Hour}
}

// Default limits across all topics. Only topics with retained messages count.
const (
	DefaultTopics = 1024
	DefaultTotal  = 512 << 20 // bytes
)

// MinAge is the lowest allowed value of Limits.Age.
const MinAge = time.Second

// Highest allowed limits.
const (
	maxMessages = 1_000_000
	maxBytes    = 1 << 50
	maxAge      = 366 * 24 * time.Hour
)

// Validate returns a *leases.InvalidError if a limit is out of range. Bytes must leave room for a
// message of MaxPayload bytes.
func (l Limits) Validate() error {
	if l.Age < MinAge || l.Age > maxAge {
		return leases.Invalidf("Age", l.Age.String(), "%v to %v", MinAge, maxAge)
	}
	return cmp.Or(
		checkRange("Messages", uint64(max(l.Messages, 0)), 1, maxMessages),
		checkRange("Bytes", l.Bytes, 2*MaxPayload, maxBytes),
	)
}

// ValidateTotals validates the limits on topic count and total size, given the per-topic limits l.
func (l Limits) ValidateTotals(topics int, bytes uint64) error {
	return cmp.Or(
		checkRange("MaxTopics", uint64(max(topics, 0)), 1, MaxTopicNames),
		checkRange("MaxTopicBytes", bytes, l.Bytes, maxBytes),
	)
}

func checkRange(field string, value, lo, hi uint64) error {
	if value < lo || value > hi {
		return leases.Invalidf(field, value, "%d to %d", lo, hi)
	}
	return nil
}
