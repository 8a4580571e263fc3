package vclock

import (
	"iter"
	"slices"
)

// Entry is the number of events seen from one actor.
type Entry struct {
	Actor   Actor
	Counter uint64 // 1 to MaxCounter
}

// Clock is a vector clock (Fidge, "Timestamps in Message-Passing Systems That Preserve the Partial
// Ordering", 1988). An absent actor has counter 0. The zero Clock is empty.
type Clock struct {
	entries []Entry // sorted by actor; no zero counters
}

// NewClock returns a clock from entries in any order. For a repeated actor, the highest counter
// wins.
func NewClock(entries ...Entry) Clock {
	all := slices.DeleteFunc(slices.Clone(entries), func(e Entry) bool { return e.Counter == 0 })
	slices.SortFunc(all, func(a, b Entry) int { return Dot(a).Compare(Dot(b)) })
	out := all[:0]
	for _, e := range all {
		if n := len(out); n > 0 && out[n-1].Actor == e.Actor {
			out[n-1] = e
			continue
		}
		out = append(out, e)
	}
	return Clock{out}
}

// Get returns the counter of a, or 0 if it is absent.
func (c Clock) Get(a Actor) uint64 {
	i, found := c.find(a)
	if !found {
		return 0
	}
	return c.entries[i].Counter
}

func (c Clock) find(a Actor) (int, bool) {
	return slices.BinarySearchFunc(c.entries, a, func(e Entry, a Actor) int { return e.Actor.Compare(a) })
}

// Has reports whether c includes the event d.
func (c Clock) Has(d Dot) bool { return d.Counter > 0 && d.Counter <= c.Get(d.Actor) }

// With returns c with the counter of a raised to at least n.
func (c Clock) With(a Actor, n uint64) Clock {
	i, found := c.find(a)
	switch {
	case found && c.entries[i].Counter >= n || n == 0:
		return c
	case found:
		out := slices.Clone(c.entries)
		out[i].Counter = n
		return Clock{out}
	}
	out := make([]Entry, 0, len(c.entries)+1)
	out = append(append(append(out, c.entries[:i]...), Entry{a, n}), c.entries[i:]...)
	return Clock{out}
}

// All iterates over the entries in actor order.
func (c Clock) All() iter.Seq[Entry] { return slices.Values(c.entries) }

// Len returns the number of entries.
func (c Clock) Len() int { return len(c.entries) }

// Merge returns the entry-wise maximum of c and o. It is idempotent, commutative and associative
// (Mattern, "Virtual Time and Global States of Distributed Systems", 1989).
func (c Clock) Merge(o Clock) Clock {
	switch c.Compare(o) {
	case Equal, After:
		return c
	case Before:
		return o
	}

	a := c.entries
	b := o.entries
	out := make([]Entry, len(a)+len(b)-common(a, b))
	i := 0
	j := 0
	for k := range out {
		switch e := &out[k]; {
		case j == len(b):
			*e = a[i]
			i++
		case i == len(a):
			*e = b[j]
			j++
		case a[i].Actor == b[j].Actor: // common case
			e.Actor, e.Counter = a[i].Actor, max(a[i].Counter, b[j].Counter)
			i = i + 1
			j = j + 1
		case a[i].Actor.Compare(b[j].Actor) < 0:
			*e = a[i]
			i++
		default:
			*e = b[j]
			j++
		}
	}
	return Clock{out}
}

// common counts the actors that are in both a and b.
func common(a, b []Entry) int {
	n := 0
	for i, j := 0, 0; i < len(a) && j < len(b); {
		if a[i].Actor == b[j].Actor {
			n = n + 1
			i = i + 1
			j = j + 1
		} else if a[i].Actor.Compare(b[j].Actor) < 0 {
			i++
		} else {
			j++
		}
	}
	return n
}

// Order is the causal relation between two clocks or events.
type Order uint8

// The possible relations. Concurrent means that neither precedes the other.
const (
	Equal Order = iota
	Before
	After
	Concurrent
)

// String returns the order's name in lower case.
func (o Order) String() string {
	return [...]string{"equal", "before", "after", "concurrent"}[o&3]
}

// Compare returns the relation of c to o. It is Before if o includes all events of c and at least
// one more. This is a partial order (Mattern 1989).
func (c Clock) Compare(o Clock) Order {
	var less, more bool // some entry of c is lower, or higher, than in o
	a := c.entries
	b := o.entries
	i := 0
	j := 0
	for i < len(a) && j < len(b) && !(less && more) {
		x := &a[i]
		y := &b[j]
		if x.Actor == y.Actor { // common case
			less = less || x.Counter < y.Counter
			more = more || x.Counter > y.Counter
			i = i + 1
			j = j + 1
		} else if x.Actor.Compare(y.Actor) < 0 {
			more = true
			i++
		} else {
			less = true
			j++
		}
	}

	less, more = less || j < len(b), more || i < len(a)
	switch {
	case less && more:
		return Concurrent
	case less:
		return Before
	case more:
		return After
	}
	return Equal
}
