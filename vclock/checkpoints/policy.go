package checkpoints

import (
	"slices"

	"github.com/coordd/coordd/vclock"
)

// Policy chooses among the versions of a key, given all of them in any order. It is the
// reader's; nobody stores its result. Of what one writer has put only the last counts.
type Policy = vclock.Policy[Value]

// Choose applies a policy to what the reader was told. Nothing is left where the key was
// never put.
func (v View) Choose(p Policy) []Version {
	if v.Winner == nil {
		return nil
	}
	return p(append([]Version{*v.Winner}, v.Others...))
}

// HighestToken takes the winner: the greatest of token, n, writer, dot. It is the
// default, and what every View says.
func HighestToken() Policy { return vclock.Greatest(Compare) }

// PreferSites takes what was taken in the first of some sites that any version is from,
// of several the greatest as HighestToken does; where no version is from any of them,
// the greatest of all. A lower token may win: use it only for what a zombie may write.
func PreferSites(sites ...string) Policy {
	return ofWriters(vclock.Preferred(func(v Version) string { return v.Value.Site }, sites, Compare))
}

// Merge makes one of the data of all versions. merge has to be commutative, associative
// and idempotent, and must not change what it is given. What else there is to the result
// is the winner's, but that it has no dot where it is of several versions: it was never
// put. Deletes are left out, unless the winner is one: then that is the result.
func Merge(merge func(a, b []byte) []byte) Policy {
	merged := vclock.Merged(func(a, b Value) Value {
		if Compare(Version{Value: a}, Version{Value: b}) < 0 {
			a, b = b, a
		}
		a.Data = merge(a.Data, b.Data)
		return a
	})
	return ofWriters(func(all []Version) []Version {
		winner := vclock.Greatest(Compare)(all)
		if len(winner) == 0 || winner[0].Value.Deleted {
			return winner
		}
		return merged(slices.DeleteFunc(slices.Clone(all), func(v Version) bool { return v.Value.Deleted }))
	})
}

// KeepAll takes every writer's last version, the greatest first: the reader asks.
func KeepAll() Policy {
	return ofWriters(func(all []Version) []Version {
		return slices.SortedFunc(slices.Values(all), func(a, b Version) int { return Compare(b, a) })
	})
}

// ofWriters gives a policy the last version of each writer.
func ofWriters(p Policy) Policy {
	return func(siblings []Version) []Version {
		last := map[Writer]Version{}
		for _, v := range siblings {
			if had, ok := last[v.Value.Writer]; !ok || Compare(v, had) > 0 {
				last[v.Value.Writer] = v
			}
		}
		all := make([]Version, 0, len(last))
		for _, v := range last {
			all = append(all, v)
		}
		return p(all)
	}
}
