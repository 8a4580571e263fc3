package checkpointsync

import (
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/coordd/coordd/vclock/checkpoints"
)

// keyIndex is a lazily sorted list of keys. Listing a page sorts only the keys added since the
// previous page.
type keyIndex struct {
	sorted []checkpoints.Key // may contain removed keys, and keys that are also in added
	added  []checkpoints.Key // added since the last update, unsorted
}

// indexSlack is how far the index may exceed twice the number of live keys.
const indexSlack = 64

// add records a key that was just added to all.
func (ix *keyIndex) add(k checkpoints.Key, all map[checkpoints.Key]checkpoints.State) {
	ix.added = append(ix.added, k)
	if len(ix.added) > 2*len(all)+indexSlack { // limit growth if update is never called
		ix.sorted, ix.added = nil, slices.Collect(maps.Keys(all))
	}
}

// update returns all keys in order. The result may include removed keys.
func (ix *keyIndex) update(all map[checkpoints.Key]checkpoints.State) []checkpoints.Key {
	if len(ix.added) == 0 && len(ix.sorted) <= 2*len(all)+indexSlack {
		return ix.sorted
	}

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
	if len(merged) > 2*len(all)+indexSlack {
		merged = slices.DeleteFunc(merged, func(k checkpoints.Key) bool { _, ok := all[k]; return !ok })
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
		from, found := slices.BinarySearchFunc(keys, after, checkpoints.Key.Compare)
		if found {
			from++
		}
		first, _ := slices.BinarySearchFunc(keys, checkpoints.Key{Lease: prefix}, checkpoints.Key.Compare)
		for _, k := range keys[max(from, first):] {
			if !strings.HasPrefix(k.Lease, prefix) {
				return
			}
			if state, ok := s.keys[k]; ok && !yield(k, state) {
				return
			}
		}
	}
}
