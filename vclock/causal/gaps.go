package causal

import (
	"cmp"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock"
)

// skipAttempts is the number of skip requests sent to one peer before trying the next.
const skipAttempts = 4

// updateWaiting records the next missing message of each actor.
func (e *Endpoint) updateWaiting() {
	waiting := map[vclock.Dot]uint64{}
	for newest := range e.peers.known().All() {
		next := vclock.Dot{Actor: newest.Actor, Counter: e.seen.Get(newest.Actor) + 1}
		if next.Counter > newest.Counter {
			continue
		}
		since, ok := e.waiting[next]
		if !ok {
			since = e.round
		}
		waiting[next] = since
	}

	e.waiting = waiting
}

// chooseTarget picks the peer to request missing messages from, and whether to skip to its floor.
// It rotates between peers, because a link may fail in only one direction.
func (e *Endpoint) chooseTarget() (target vclock.Actor, skip bool) {
	longest := e.longestWait()
	if longest == 0 { // messages noticed in this round are probably in flight
		return vclock.Actor{}, false
	}

	candidates := e.peers.filter(func(p *peer) bool { return e.shouldSkip(p.floor) })
	if len(candidates) > 0 {
		slices.SortStableFunc(candidates, func(a, b vclock.Actor) int {
			return cmp.Compare(e.loss(e.peers[a].floor), e.loss(e.peers[b].floor))
		})
		return candidates[(longest-e.timeout)/skipAttempts%uint64(len(candidates))], true
	}

	candidates = e.peers.filter(func(p *peer) bool { return p.retainsNext(e.seen) })
	if len(candidates) == 0 {
		return vclock.Actor{}, false
	}
	return candidates[e.round%uint64(len(candidates))], false
}

// loss returns the number of messages that skipping to floor would miss.
func (e *Endpoint) loss(floor vclock.Clock) (n uint64) {
	for to := range floor.All() {
		if seen := e.seen.Get(to.Actor); to.Counter > seen {
			n += to.Counter - seen
		}
	}
	return n
}

// longestWait returns the age in rounds of the oldest gap.
func (e *Endpoint) longestWait() (longest uint64) {
	for d, since := range e.waiting {
		if !e.seen.Has(d) {
			longest = max(longest, e.round-since)
		}
	}
	return longest
}

// shouldSkip reports whether to skip to floor. That requires a message below it that has timed out
// and that no reachable peer retains.
//
// Other messages below the floor delay the skip until they time out too, which suggests that they
// depend on a lost message. The delay is capped, because a fast-moving floor always has recent
// gaps.
func (e *Endpoint) shouldSkip(floor vclock.Clock) bool {
	longest := uint64(0)
	arriving := false // longest counts only messages that no peer retains
	for to := range floor.All() {
		next := vclock.Dot{Actor: to.Actor, Counter: e.seen.Get(to.Actor) + 1}
		if next.Counter > to.Counter {
			continue
		}
		rounds := uint64(0)
		since, known := e.waiting[next]
		if known {
			rounds = e.round - since
		}
		if known && !e.peers.retains(next) {
			longest = max(longest, rounds)
		} else {
			arriving = arriving || rounds < e.timeout
		}
	}
	if !e.rules.On(rules.CausalSkip) || longest < e.timeout {
		return false
	}
	return !arriving || longest >= 4*e.timeout
}

// skip marks everything below floor as seen, if shouldSkip allows, and delivers unblocked messages.
func (e *Endpoint) skip(floor vclock.Clock) []Delivery {
	if !e.shouldSkip(floor) || e.seen.Merge(floor).Len() > MaxActors {
		return nil
	}
	if !e.rules.On(rules.CausalSkipClosed) {
		floor = e.withoutCauses(floor)
	}

	var missed []Range
	for to := range floor.All() {
		if from := e.seen.Get(to.Actor) + 1; from <= to.Counter {
			missed = append(missed, Range{to.Actor, from, to.Counter})
			e.missed = e.missed.With(to.Actor, to.Counter)
		}
	}

	e.seen = e.seen.Merge(floor)
	e.kept.raise(floor)
	return e.release([]Delivery{{Missed: missed}})
}

// withoutCauses reduces floor to one actor, which breaks causal closure. Only tests use it.
func (e *Endpoint) withoutCauses(floor vclock.Clock) vclock.Clock {
	for to := range floor.All() {
		if to.Counter > e.seen.Get(to.Actor) {
			return vclock.NewClock(to)
		}
	}
	return floor
}
