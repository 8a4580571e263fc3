package topics

import (
	"cmp"
	"fmt"
	"time"

	"github.com/coordd/coordd/leases"
)

// Limits are what a member keeps of one topic: what exceeds one of them goes from the
// front of the log. The newest message stays whatever its size, until it is too old.
type Limits struct {
	Messages int
	Bytes    uint64
	Age      time.Duration // since a member took it
}

// DefaultLimits are those of a member that was told no others.
func DefaultLimits() Limits {
	return Limits{Messages: 10_000, Bytes: 16 << 20, Age: 24 * time.Hour}
}

// The bounds over all topics of a member that was told no others. Those count of which
// messages are kept.
const (
	DefaultTopics = 1024
	DefaultTotal  = 512 << 20 // bytes
)

// The flags that set the bounds.
const (
	flagMessages = "--topic-messages"
	flagBytes    = "--topic-bytes"
	flagAge      = "--topic-age"
	flagCount    = "--max-topics"
	flagTotal    = "--topic-total-bytes"
)

// MinAge is the shortest Age.
const MinAge = time.Second

// What the bounds can be at most.
const (
	maxBoundMessages = 1_000_000
	maxBoundBytes    = 1 << 50
	maxAge           = 366 * 24 * time.Hour
)

// Validate returns nil or an *InvalidError of package leases. A message of MaxPayload
// bytes has to have room.
func (b Limits) Validate() error {
	if b.Age < MinAge || b.Age > maxAge {
		return &leases.InvalidError{Field: flagAge, Value: b.Age.String(), Want: fmt.Sprintf("%v to %v", MinAge, maxAge)}
	}
	return cmp.Or(
		within(flagMessages, uint64(max(b.Messages, 0)), 1, maxBoundMessages),
		within(flagBytes, b.Bytes, 2*MaxPayload, maxBoundBytes),
	)
}

// ValidateTotals is Validate for the bounds over all topics, of each of which b are those.
// A topic counts while a message of it is kept.
func (b Limits) ValidateTotals(topics int, bytes uint64) error {
	return cmp.Or(
		within(flagCount, uint64(max(topics, 0)), 1, MaxTopicNames),
		within(flagTotal, bytes, b.Bytes, maxBoundBytes),
	)
}

func within(flag string, value, least, most uint64) error {
	if value < least || value > most {
		return &leases.InvalidError{Field: flag, Value: fmt.Sprint(value), Want: fmt.Sprintf("%d to %d", least, most)}
	}
	return nil
}
