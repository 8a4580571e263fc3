package vclock

import "slices"

// Version is a value and the dot of the write that created it.
type Version[V any] struct {
	Dot   Dot
	Value V
}

// State holds a key's current versions (siblings, if there are several) and every dot seen for it.
// Always replicate the context together with the versions.
//
// It is a dotted version vector set (Preguiça et al., "Dotted Version Vectors", 2012) in the form
// of a delta-state CRDT (Almeida, Shoker and Baquero, "Delta State Replicated Data Types", 2018).
type State[V any] struct {
	Context  Context
	Versions []Version[V] // sorted by dot; Context contains each dot
}

// IsZero reports whether s has no versions and an empty context.
func (s State[V]) IsZero() bool { return len(s.Versions) == 0 && s.Context.IsEmpty() }

// Join merges two states. A version survives if both have it, or if the other state has not seen
// its dot. Join is idempotent, commutative and associative.
func (s State[V]) Join(o State[V]) State[V] {
	var all []Version[V]
	a := s.Versions
	b := o.Versions
	for len(a) > 0 || len(b) > 0 {
		switch c := compareHeads(a, b); {
		case c == 0:
			all = append(all, a[0])
			a = a[1:]
			b = b[1:]
		case c < 0:
			if !o.Context.Has(a[0].Dot) {
				all = append(all, a[0])
			}
			a = a[1:]
		default:
			if !s.Context.Has(b[0].Dot) {
				all = append(all, b[0])
			}
			b = b[1:]
		}
	}
	return State[V]{s.Context.Union(o.Context), all}
}

// compareHeads orders the first versions of two lists, one of which may be empty.
func compareHeads[V any](a, b []Version[V]) int {
	switch {
	case len(b) == 0:
		return -1
	case len(a) == 0:
		return 1
	}
	return a[0].Dot.Compare(b[0].Dot)
}

// Write replaces the versions in seen with a new version. It adds all dots of d.Actor up to d to
// the context, which is correct only under three conditions. Dots are allocated and written under
// one lock. The counter is shared by all keys, so that it does not restart when a key is removed. A
// process that loses its states uses a new actor.
func (s State[V]) Write(seen Context, d Dot, v V) State[V] {
	out := s.Drop(seen)
	i, _ := slices.BinarySearchFunc(out.Versions, d, func(v Version[V], d Dot) int { return v.Dot.Compare(d) })
	out.Versions = slices.Insert(out.Versions, i, Version[V]{d, v})
	out.Context = out.Context.Union(UpTo(d.Actor, d.Counter))
	return out
}

// Drop removes the versions in seen. It adds seen to the context, so they cannot reappear.
func (s State[V]) Drop(seen Context) State[V] {
	left := slices.DeleteFunc(slices.Clone(s.Versions), func(v Version[V]) bool { return seen.Has(v.Dot) })
	return State[V]{s.Context.Union(seen), left}
}

// Get returns the value of the version with dot d.
func (s State[V]) Get(d Dot) (V, bool) {
	i, found := slices.BinarySearchFunc(s.Versions, d, func(v Version[V], d Dot) int { return v.Dot.Compare(d) })
	if !found {
		var none V
		return none, false
	}
	return s.Versions[i].Value, true
}

// Compact removes retired actors from the context, unless they still have a version. The caller
// must ensure that none of their replaced versions is stored or in flight anywhere, because it
// would reappear.
func (s State[V]) Compact(retired func(Actor) bool) State[V] {
	live := func(a Actor) bool {
		return slices.ContainsFunc(s.Versions, func(v Version[V]) bool { return v.Dot.Actor == a })
	}
	return State[V]{s.Context.Only(func(a Actor) bool { return live(a) || !retired(a) }), s.Versions}
}
