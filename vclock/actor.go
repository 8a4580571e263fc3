package vclock

import (
	"cmp"
	"crypto/rand"
	"encoding/binary"
)

// MaxCounter is the highest counter value. JSON numbers represent it exactly.
const MaxCounter = 1<<53 - 1

// Actor identifies one run of a process. Generate a new one at each start and never persist it. A
// reused actor would count from 1 again, and its new events would be treated as already seen.
type Actor [16]byte

// NewActor returns a random actor.
func NewActor() Actor {
	var a Actor
	rand.Read(a[:])
	return a
}

// IsZero reports whether a is unset.
func (a Actor) IsZero() bool { return a == Actor{} }

// Compare orders actors by their bytes. The order has no causal meaning.
func (a Actor) Compare(b Actor) int {
	if c := cmp.Compare(binary.BigEndian.Uint64(a[:8]), binary.BigEndian.Uint64(b[:8])); c != 0 {
		return c
	}
	return cmp.Compare(binary.BigEndian.Uint64(a[8:]), binary.BigEndian.Uint64(b[8:]))
}

// Dot identifies one event by its actor and a counter from 1 to MaxCounter.
type Dot struct {
	Actor   Actor
	Counter uint64
}

// Compare orders dots by actor, then counter. The order between actors has no causal meaning.
func (d Dot) Compare(e Dot) int {
	if c := d.Actor.Compare(e.Actor); c != 0 {
		return c
	}
	return cmp.Compare(d.Counter, e.Counter)
}

// IsZero reports whether d is unset.
func (d Dot) IsZero() bool { return d == Dot{} }
