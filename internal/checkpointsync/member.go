package checkpointsync

import (
	"slices"

	"github.com/coordd/coordd/vclock/peers"
)

// A member that has come is fresh as long as another one may not know of it. That one, on
// its own side of a partition, would take those that it knows for all, leave out the site
// of the one that has confirmed, and say that a read is complete without what the fresh one
// has. So a fresh member's memory does not count for a confirmation. One that is down when
// another comes keeps that one fresh until it is back or removed; the rest go on.

// succeed compares a configuration with the one before it, which may be none.
func (r *Replica) succeed(was []string, names map[string]string) {
	gone := func(id string) bool { return !slices.Contains(r.ids, id) }
	come := func(id string) bool { return !slices.Contains(was, id) }
	for _, id := range was {
		// In the place of one whose name goes on under another id is one that has to become
		// synced itself, before it counts.
		follows := func(other string) bool { return come(other) && names[other] == r.names[id] }
		if gone(id) && !slices.ContainsFunc(r.ids, follows) && !r.cfg.without.regained {
			r.synced = false // what a removed member had may be at one place only
		}
	}
	for _, id := range r.ids {
		// Who does not know of it yet waits for the one whose name it goes on under, which is no
		// more: to that one it lacks its site, and to the one that has confirmed another.
		follows := func(other string) bool { return gone(other) && r.names[other] == names[id] }
		if len(was) > 0 && come(id) && !slices.ContainsFunc(was, follows) {
			r.fresh[id] = true
		}
	}
	r.names = names
}

// known is the members as they are told to others.
func (r *Replica) known() []known {
	all := make([]known, len(r.ids))
	for i, id := range r.ids {
		all[i] = known{id, r.fresh[id]}
	}
	return all
}

// hear takes what another one knows of the members, at an exchange.
func (r *Replica) hear(p *peer, all []known) {
	p.heard = all
	for _, m := range all {
		if m.Fresh && slices.Contains(r.ids, m.ID) {
			r.fresh[m.ID] = true
		}
	}
	for id := range r.fresh {
		m, is := r.cfg.Self, id == r.cfg.Self.ID
		if q := r.peers[id]; q != nil {
			m, is = q.Member, true
		}
		if !is || !r.isFresh(m) {
			delete(r.fresh, id)
		}
	}
}

// isFresh reports whether a member has come, and another one has not shown that it knows of
// it.
func (r *Replica) isFresh(m peers.Member) bool {
	if !r.fresh[m.ID] || r.cfg.without.fresh {
		return false
	}
	return slices.ContainsFunc(r.order, func(p *peer) bool {
		return p.ID != m.ID && !slices.ContainsFunc(p.heard, func(k known) bool { return k.ID == m.ID })
	})
}

// knows reports whether each of another one's members is one here.
func (r *Replica) knows(all []known) bool {
	return !slices.ContainsFunc(all, func(m known) bool {
		_, found := slices.BinarySearch(r.ids, m.ID)
		return !found
	})
}
