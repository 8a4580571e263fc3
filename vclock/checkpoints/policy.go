package checkpoints

import (
	"maps"
	"slices"

	"github.com/coordd/coordd/vclock"
)

// Policy chooses among the versions of a key, which it receives in any order. It runs in the reader
// and its result is not stored. The policies in this package consider only each writer's latest
// version.
type Policy = vclock.Policy[Value]

// Choose applies p to the view's versions. It returns nil if there are none.
func (v View) Choose(p Policy) []Version {
	if v.Winner == nil {
		return nil
	}
	return p(append([]Version{*v.Winner}, v.Others...))
}

// HighestToken returns the default policy, which chooses the same version as View.Winner.
func HighestToken() Policy { return vclock.Greatest(Compare) }

// PreferSites returns a policy that chooses the greatest version from the first listed site that
// has one, or else the greatest overall. A lower token can win, so use it only for data that a
// former holder may safely write.
func PreferSites(sites ...string) Policy {
	return latestPerWriter(vclock.Preferred(func(v Version) string { return v.Value.Site }, sites, Compare))
}

// Merge returns a policy that combines the data of all versions. The merge function must be
// commutative, associative and idempotent, and must not modify its arguments.
//
// The result has the winner's metadata, but no dot if it combines several versions. If the winner
// is a tombstone, it is the result. Other tombstones are ignored.
func Merge(merge func(a, b []byte) []byte) Policy {
	merged := vclock.Merged(func(a, b Value) Value {
		if Compare(Version{Value: a}, Version{Value: b}) < 0 {
			a, b = b, a
		}
		a.Data = merge(a.Data, b.Data)
		return a
	})
	return latestPerWriter(func(all []Version) []Version {
		winner := vclock.Greatest(Compare)(all)
		if len(winner) == 0 || winner[0].Value.Deleted {
			return winner
		}
		return merged(slices.DeleteFunc(slices.Clone(all), func(v Version) bool { return v.Value.Deleted }))
	})
}

// KeepAll returns a policy that keeps each writer's latest version, greatest first.
func KeepAll() Policy {
	return latestPerWriter(func(all []Version) []Version {
		return slices.SortedFunc(slices.Values(all), func(a, b Version) int { return Compare(b, a) })
	})
}

// latestPerWriter passes only each writer's latest version to p.
func latestPerWriter(p Policy) Policy {
	return func(siblings []Version) []Version {
		last := map[Writer]Version{}
		for _, v := range siblings {
			if prev, ok := last[v.Value.Writer]; !ok || Compare(v, prev) > 0 {
				last[v.Value.Writer] = v
			}
		}
		return p(slices.Collect(maps.Values(last)))
	}
}
