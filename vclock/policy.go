package vclock

import (
	"cmp"
	"slices"
)

// Policy chooses among the siblings of a key. The result must not depend on their order or on
// duplicates, and is empty if there are no siblings. A policy receives all siblings at once,
// because pairwise rules can have cycles.
//
// Readers apply policies, using only the versions themselves. Do not store the result
// automatically: two nodes doing so would create new siblings.
type Policy[V any] func(siblings []Version[V]) []Version[V]

// Greatest returns a policy that chooses the maximum under compare, breaking ties by dot.
func Greatest[V any](compare func(a, b Version[V]) int) Policy[V] {
	return func(siblings []Version[V]) []Version[V] {
		if len(siblings) == 0 {
			return nil
		}
		return []Version[V]{slices.MaxFunc(siblings, func(a, b Version[V]) int {
			return cmp.Or(compare(a, b), a.Dot.Compare(b.Dot))
		})}
	}
}

// Preferred returns a policy that chooses the greatest sibling from the first source in order that
// has one, or else the greatest overall. source, which typically returns a site, must depend only
// on the version.
func Preferred[V any, S comparable](source func(Version[V]) S, order []S, compare func(a, b Version[V]) int) Policy[V] {
	order = slices.Clone(order)
	rank := func(v Version[V]) int {
		if i := slices.Index(order, source(v)); i >= 0 {
			return i
		}
		return len(order)
	}
	return Greatest(func(a, b Version[V]) int {
		return cmp.Or(cmp.Compare(rank(b), rank(a)), compare(a, b))
	})
}

// Merged returns a policy that combines all values. merge must be commutative, associative and
// idempotent, because a result may later be merged with its own inputs. A union or maximum
// qualifies; a sum does not. The result has a dot only if there is a single sibling.
func Merged[V any](merge func(a, b V) V) Policy[V] {
	return func(siblings []Version[V]) []Version[V] {
		all := KeepAll(siblings)
		if len(all) < 2 {
			return all
		}
		out := Version[V]{Value: all[0].Value}
		for _, v := range all[1:] {
			out.Value = merge(out.Value, v.Value)
		}
		return []Version[V]{out}
	}
}

// KeepAll is the Policy that returns all distinct siblings, sorted by dot.
func KeepAll[V any](siblings []Version[V]) []Version[V] {
	all := slices.Clone(siblings)
	slices.SortFunc(all, func(a, b Version[V]) int { return a.Dot.Compare(b.Dot) })
	return slices.CompactFunc(all, func(a, b Version[V]) bool { return a.Dot == b.Dot })
}
