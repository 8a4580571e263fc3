package causal

import (
	"maps"
	"slices"

	"github.com/coordd/coordd/vclock"
)

// peers holds the reachable processes: those that sent a digest within the timeout.
type peers map[vclock.Actor]*peer

// peer merges the digests of one process, so late and duplicate digests are harmless.
type peer struct {
	seen, floor vclock.Clock
	lastRound   uint64 // local round in which the latest digest arrived
}

// retains reports whether p can retransmit d.
func (p *peer) retains(d vclock.Dot) bool { return p.seen.Has(d) && !p.floor.Has(d) }

func (ps peers) update(d digest, round uint64) {
	p := ps[d.sender]
	if p == nil {
		p = &peer{}
		ps[d.sender] = p
	}
	p.seen, p.floor, p.lastRound = p.seen.Merge(d.seen), p.floor.Merge(d.floor), round
}

// known returns the merged clocks of all peers.
func (ps peers) known() vclock.Clock {
	var all vclock.Clock
	for _, p := range ps {
		all = all.Merge(p.seen)
	}
	return all
}

// retains reports whether any peer can retransmit d.
func (ps peers) retains(d vclock.Dot) bool {
	for _, p := range ps {
		if p.retains(d) {
			return true
		}
	}
	return false
}

// filter returns the sorted actors of the peers that satisfy ok.
func (ps peers) filter(ok func(*peer) bool) (all []vclock.Actor) {
	for _, a := range slices.SortedFunc(maps.Keys(ps), vclock.Actor.Compare) {
		if ok(ps[a]) {
			all = append(all, a)
		}
	}
	return all
}

// retainsNext reports whether p can send the next message of some actor.
func (p *peer) retainsNext(seen vclock.Clock) bool {
	for e := range p.seen.All() {
		if p.retains(vclock.Dot{Actor: e.Actor, Counter: seen.Get(e.Actor) + 1}) {
			return true
		}
	}
	return false
}
