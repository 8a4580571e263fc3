package vclock

import (
	"cmp"
	"iter"
	"slices"
)

// Interval is an inclusive range of one actor's dots.
type Interval struct {
	Actor    Actor
	From, To uint64
}

// Context is a causal context: the set of dots seen for one key or topic. Unlike a Clock it can
// have gaps, so it can contain the sibling a:2 without a:1. The zero Context is empty.
type Context struct {
	intervals []Interval // sorted by actor and From; non-empty, disjoint and non-adjacent
}

// NewContext returns the union of the intervals, which may be unsorted and may overlap. It ignores
// empty intervals, intervals that start at 0, and counters above MaxCounter.
func NewContext(intervals ...Interval) Context {
	all := slices.Clone(intervals)
	for i := range all {
		all[i].To = min(all[i].To, MaxCounter)
	}
	all = slices.DeleteFunc(all, func(i Interval) bool { return i.From == 0 || i.From > i.To })
	slices.SortFunc(all, func(a, b Interval) int {
		return cmp.Or(a.Actor.Compare(b.Actor), cmp.Compare(a.From, b.From))
	})
	return Context{coalesce(all)}
}

// coalesce merges sorted intervals in place.
func coalesce(all []Interval) []Interval {
	out := all[:0]
	for _, i := range all {
		if n := len(out); n > 0 && out[n-1].Actor == i.Actor && i.From <= out[n-1].To+1 {
			out[n-1].To = max(out[n-1].To, i.To)
			continue
		}
		out = append(out, i)
	}
	return out
}

// UpTo returns the dots 1 to n of an actor.
func UpTo(a Actor, n uint64) Context { return NewContext(Interval{a, 1, n}) }

// Dots returns the set of the given dots.
func Dots(dots ...Dot) Context {
	intervals := make([]Interval, len(dots))
	for i, d := range dots {
		intervals[i] = Interval{d.Actor, d.Counter, d.Counter}
	}
	return NewContext(intervals...)
}

// All iterates over the disjoint intervals, sorted by actor and then From.
func (c Context) All() iter.Seq[Interval] { return slices.Values(c.intervals) }

// Len returns the number of intervals.
func (c Context) Len() int { return len(c.intervals) }

// IsEmpty reports whether c has no dots.
func (c Context) IsEmpty() bool { return len(c.intervals) == 0 }

// Equal reports whether c and o are the same set.
func (c Context) Equal(o Context) bool { return slices.Equal(c.intervals, o.intervals) }

// Has reports whether d is in c.
func (c Context) Has(d Dot) bool {
	i, found := slices.BinarySearchFunc(c.intervals, d, func(i Interval, d Dot) int {
		return cmp.Or(i.Actor.Compare(d.Actor), cmp.Compare(i.From, d.Counter))
	})
	if found {
		return true
	}
	return i > 0 && c.intervals[i-1].Actor == d.Actor && d.Counter <= c.intervals[i-1].To
}

// Union returns the dots that are in c or o.
func (c Context) Union(o Context) Context {
	switch {
	case o.IsEmpty():
		return c
	case c.IsEmpty():
		return o
	}

	all := make([]Interval, 0, len(c.intervals)+len(o.intervals))
	a := c.intervals
	b := o.intervals
	for len(a) > 0 && len(b) > 0 {
		if cmp.Or(a[0].Actor.Compare(b[0].Actor), cmp.Compare(a[0].From, b[0].From)) <= 0 {
			all = append(all, a[0])
			a = a[1:]
		} else {
			all = append(all, b[0])
			b = b[1:]
		}
	}
	return Context{coalesce(append(append(all, a...), b...))}
}

// Minus returns the dots of c that are not in o.
func (c Context) Minus(o Context) Context {
	if o.IsEmpty() || c.IsEmpty() {
		return c
	}

	var out []Interval
	cuts := o.intervals
	for _, i := range c.intervals {
		for len(cuts) > 0 && before(cuts[0], i) {
			cuts = cuts[1:]
		}
		for _, cut := range cuts {
			if before(i, cut) {
				break
			}
			if i.From < cut.From {
				out = append(out, Interval{i.Actor, i.From, cut.From - 1})
			}
			i.From = cut.To + 1
		}
		if i.From <= i.To {
			out = append(out, i)
		}
	}
	return Context{out}
}

// before reports whether all of i comes before all of j in canonical order.
func before(i, j Interval) bool {
	c := i.Actor.Compare(j.Actor)
	return c < 0 || c == 0 && i.To < j.From
}

// Covers reports whether every dot of o is in c.
func (c Context) Covers(o Context) bool { return o.Minus(c).IsEmpty() }

// Only returns the dots whose actor satisfies keep.
func (c Context) Only(keep func(Actor) bool) Context {
	return Context{slices.DeleteFunc(slices.Clone(c.intervals), func(i Interval) bool { return !keep(i.Actor) })}
}

// Count returns the number of dots, capped at MaxCounter.
func (c Context) Count() uint64 {
	var n uint64
	for _, i := range c.intervals {
		n = min(n+i.To-i.From+1, MaxCounter)
	}
	return n
}
