package statecmd

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/coordd/coordd/vclock"
)

// sortCausally orders a topic's events causally and breaks ties by time. Notices of missed messages
// come first.
func sortCausally(all []EventView) []EventView {
	ordered := make([]EventView, 0, len(all))
	pending := map[vclock.Actor][]EventView{} // in publish order
	for _, v := range all {
		if v.message == nil {
			ordered = append(ordered, v)
			continue
		}
		actor := v.message.Dot.Actor
		pending[actor] = append(pending[actor], v)
	}

	for len(pending) > 0 {
		actor := nextPublisher(pending)
		ordered = append(ordered, pending[actor][0])
		pending[actor] = pending[actor][1:]
		if len(pending[actor]) == 0 {
			delete(pending, actor)
		}
	}
	return ordered
}

// nextPublisher returns the publisher of the earliest message with no pending dependency.
func nextPublisher(pending map[vclock.Actor][]EventView) vclock.Actor {
	ready := func(v EventView) bool {
		for actor, others := range pending {
			if actor != v.message.Dot.Actor && v.message.After.Has(others[0].message.Dot) {
				return false
			}
		}
		return true
	}
	return slices.MinFunc(slices.Collect(maps.Keys(pending)), func(a, b vclock.Actor) int {
		v := pending[a][0]
		w := pending[b][0]
		first := 0
		switch {
		case ready(v) && !ready(w):
			first = -1
		case ready(w) && !ready(v):
			first = 1
		}
		return cmp.Or(first, cmp.Compare(v.message.At, w.message.At), a.Compare(b))
	})
}

// mergeByTime merges sources by time and preserves the order within each. An event with no time, or
// an earlier time than its predecessor, directly follows the predecessor.
func mergeByTime(sources ...[]EventView) (all []EventView) {
	type timed struct {
		EventView
		at time.Time
	}

	var merged []timed
	for _, source := range sources {
		var at time.Time
		for _, v := range source {
			if v.At != nil && v.At.After(at) {
				at = *v.At
			}
			merged = append(merged, timed{v, at})
		}
	}

	slices.SortStableFunc(merged, func(a, b timed) int { return a.at.Compare(b.at) })
	for _, p := range merged {
		all = append(all, p.EventView)
	}
	return all
}

// insertChanges merges the lease table's changes into events and preserves the order of both. Only
// grants have a time, and clocks differ, so epochs decide first: a change follows the fallback grants
// and authority changes up to its epoch, and precedes those of later epochs.
func insertChanges(events, changes []EventView) (all []EventView) {
	type transition struct {
		epoch uint32
		mode  string
	}

	seen := map[transition]bool{}
	end := map[uint32]int{} // by epoch, the index after the last event that changes must follow
	for i, v := range events {
		// Every member records a transition, some much later. Only the first record counts.
		if t := (transition{v.epoch, v.mode}); v.epoch > 0 && (v.mode == "" || !seen[t]) {
			seen[t], end[v.epoch] = true, i+1
		}
	}

	next := 0
	for _, c := range changes {
		until := next
		for epoch, i := range end {
			if epoch <= c.epoch {
				until = max(until, i)
			}
		}
		for ; until < len(events); until++ {
			if v := events[until]; v.epoch > c.epoch || v.At != nil && (c.At == nil || v.At.After(*c.At)) {
				break
			}
		}
		all = append(append(all, events[next:until]...), c)
		next = until
	}
	return append(all, events[next:]...)
}

// printedSpans records the printed journal messages by publisher. A message that depends on another
// also depends on that publisher's earlier ones, so the messages concurrent with a new one always
// form a suffix.
type printedSpans map[vclock.Actor]*publisherSpan

type publisherSpan struct {
	node, site  string
	first, last uint64
}

// concurrent records v and returns the printed events of other sites that are concurrent with it.
func (s printedSpans) concurrent(v EventView) (all []rangeView) {
	if v.Conflict != nil {
		return v.remoteSiblings()
	}

	m := v.message
	if m == nil {
		return nil
	}

	known := map[vclock.Actor]uint64{}
	for i := range m.After.All() {
		known[i.Actor] = i.To // the last interval is the newest
	}

	for _, actor := range slices.SortedFunc(maps.Keys(s), vclock.Actor.Compare) {
		other := s[actor]
		from := max(known[actor]+1, other.first)
		if other.site != m.Site && actor != m.Dot.Actor && from <= other.last {
			all = append(all, rangeView{
				Node: other.node, Site: other.site,
				From: vclock.Dot{Actor: actor, Counter: from}.String(),
				To:   vclock.Dot{Actor: actor, Counter: other.last}.String(),
			})
		}
	}
	if s[m.Dot.Actor] == nil {
		s[m.Dot.Actor] = &publisherSpan{node: m.Node, site: m.Site, first: m.Dot.Counter}
	}

	s[m.Dot.Actor].last = m.Dot.Counter
	return all
}
