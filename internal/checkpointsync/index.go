package checkpointsync

import (
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/coordd/coordd/vclock/checkpoints"
)

// order is a store's keys in order, brought up to date when it is asked for: a page of a
// list then costs no more than the page, and the keys that came since the one before.
type order struct {
	sorted []checkpoints.Key // some may be gone, or be in come again
	come   []checkpoints.Key // since, in no order
}

// slackOrder is how many keys that are gone an order may have beside as many as are there.
const slackOrder = 64

// add notes a key that has come to those in all.
func (o *order) add(k checkpoints.Key, all map[checkpoints.Key]checkpoints.State) {
	o.come = append(o.come, k)
	if len(o.come) > 2*len(all)+slackOrder { // they come and go, and nobody asks
		o.sorted, o.come = nil, slices.Collect(maps.Keys(all))
	}
}

// update returns the keys in order: all that are there, and some that are gone.
func (o *order) update(all map[checkpoints.Key]checkpoints.State) []checkpoints.Key {
	if len(o.come) == 0 && len(o.sorted) <= 2*len(all)+slackOrder {
		return o.sorted
	}
	slices.SortFunc(o.come, checkpoints.Key.Compare)
	merged := make([]checkpoints.Key, 0, len(o.sorted)+len(o.come))
	rest := o.sorted
	for _, k := range slices.Compact(o.come) {
		i, found := slices.BinarySearchFunc(rest, k, checkpoints.Key.Compare)
		merged, rest = append(merged, rest[:i]...), rest[i:]
		if !found {
			merged = append(merged, k)
		}
	}
	merged = append(merged, rest...)
	if len(merged) > 2*len(all)+slackOrder {
		merged = slices.DeleteFunc(merged, func(k checkpoints.Key) bool { _, is := all[k]; return !is })
	}
	o.sorted, o.come = merged, nil
	return merged
}

// After yields the keys that come after a key, and whose lease begins with prefix, in
// order, each with its state. Nothing may be changed meanwhile.
func (s *Store) After(prefix string, after checkpoints.Key) iter.Seq2[checkpoints.Key, checkpoints.State] {
	return func(yield func(checkpoints.Key, checkpoints.State) bool) {
		keys := s.order.update(s.keys)
		from, found := slices.BinarySearchFunc(keys, after, checkpoints.Key.Compare)
		if found {
			from++
		}
		first, _ := slices.BinarySearchFunc(keys, checkpoints.Key{Lease: prefix}, checkpoints.Key.Compare)
		for _, k := range keys[max(from, first):] {
			if !strings.HasPrefix(k.Lease, prefix) {
				return
			}
			if state, is := s.keys[k]; is && !yield(k, state) {
				return
			}
		}
	}
}
