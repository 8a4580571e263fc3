package checkpointsync

import (
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/coordd/coordd/vclock/checkpoints"
)

// keyIndex lets a Store, which keeps its keys in a map, list them in order and a page at a time.
//
// Sorting all keys for each page would be slow, and keeping them sorted would slow down writes. So
// the index is lazy. A write only appends a new key to a list, and the next listing sorts that list
// and merges it in. A removal does not touch the index at all. Readers skip removed keys, and the
// index drops them once they make up about half of it.
//
// Every key of the store is in sorted or in added. The methods take the store's map as live.
type keyIndex struct {
	sorted []checkpoints.Key // may contain removed keys, and keys that are also in added
	added  []checkpoints.Key // added since the last update; unsorted, and may contain duplicates
}

// indexSlack is how far the index may exceed twice the number of live keys. It keeps a small store
// from rebuilding its index all the time.
const indexSlack = 64

// oversized reports whether a list has so many removed keys that it is worth rebuilding.
func oversized(list []checkpoints.Key, live map[checkpoints.Key]checkpoints.State) bool {
	return len(list) > 2*len(live)+indexSlack
}

// add records a key that was just added to live.
func (ix *keyIndex) add(k checkpoints.Key, live map[checkpoints.Key]checkpoints.State) {
	ix.added = append(ix.added, k)

	// If keys come and go and nobody lists them, added would grow without limit.
	if oversized(ix.added, live) {
		ix.sorted = nil
		ix.added = slices.Collect(maps.Keys(live))
	}
}

// update returns all keys in order. The result may include removed keys.
func (ix *keyIndex) update(live map[checkpoints.Key]checkpoints.State) []checkpoints.Key {
	if len(ix.added) == 0 && !oversized(ix.sorted, live) {
		return ix.sorted
	}

	// Merge the two lists. A key that was removed and added again can be in both.
	slices.SortFunc(ix.added, checkpoints.Key.Compare)
	merged := make([]checkpoints.Key, 0, len(ix.sorted)+len(ix.added))
	rest := ix.sorted
	for _, k := range slices.Compact(ix.added) {
		i, found := slices.BinarySearchFunc(rest, k, checkpoints.Key.Compare)
		merged = append(merged, rest[:i]...)
		rest = rest[i:]
		if !found {
			merged = append(merged, k)
		}
	}
	merged = append(merged, rest...)

	if oversized(merged, live) {
		merged = slices.DeleteFunc(merged, func(k checkpoints.Key) bool {
			_, isLive := live[k]
			return !isLive
		})
	}

	ix.sorted = merged
	ix.added = nil
	return merged
}

// After iterates in order over the keys greater than after whose lease name starts with prefix. The
// store must not be modified during iteration.
func (s *Store) After(prefix string, after checkpoints.Key) iter.Seq2[checkpoints.Key, checkpoints.State] {
	return func(yield func(checkpoints.Key, checkpoints.State) bool) {
		keys := s.index.update(s.keys)

		// Keys are ordered by lease name first, so those with the prefix are adjacent.
		prefixStart, _ := slices.BinarySearchFunc(keys, checkpoints.Key{Lease: prefix}, checkpoints.Key.Compare)
		pageStart, found := slices.BinarySearchFunc(keys, after, checkpoints.Key.Compare)
		if found {
			pageStart++
		}

		for _, k := range keys[max(pageStart, prefixStart):] {
			if !strings.HasPrefix(k.Lease, prefix) {
				return
			}

			state, isLive := s.keys[k]
			if !isLive {
				continue
			}
			if !yield(k, state) {
				return
			}
		}
	}
}
