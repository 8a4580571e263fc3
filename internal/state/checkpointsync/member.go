package checkpointsync

import (
	"maps"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock/peers"
)

// A member is "new" until all other members are known to have it in their configuration. New
// members do not count toward a confirmation. Otherwise a partitioned member with the old
// configuration could report a complete read that misses a write confirmed by the new member. A
// member that is down keeps later members new until it returns or is removed.

// diffMembers handles the removals and additions since the previous configuration, if any.
func (r *Replica) diffMembers(prev []string, next map[string]peers.Member) {
	removed := func(id string) bool { return !slices.Contains(r.ids, id) }
	added := func(id string) bool { return !slices.Contains(prev, id) }
	for _, id := range prev {
		// A replacement with the same name is not a removal: it must sync before it counts.
		sameName := func(other string) bool { return added(other) && next[other].Name == r.byID[id].Name }
		if r.cfg.rules.On(rules.MembersResync) && removed(id) && !slices.ContainsFunc(r.ids, sameName) &&
			r.mustResync(r.byID[id].Site, next) {
			r.synced = false
		}
	}

	for _, id := range r.ids {
		// A replacement is not new. A lagging member still waits for the old ID, so it cannot
		// complete a read while it is also missing the other confirming site.
		sameName := func(other string) bool { return removed(other) && r.byID[other].Name == next[id].Name }
		if len(prev) > 0 && added(id) && !slices.ContainsFunc(prev, sameName) {
			r.newMembers[id] = true
		}
		// Another incarnation took this member's place, and may have confirmed writes.
		if !r.member && added(id) && next[id].Name == r.cfg.Self.Name {
			r.synced = false
		}
	}

	maps.DeleteFunc(r.durablePeers, func(id string, _ bool) bool { return removed(id) })
	r.byID = next
}

// mustResync reports whether this member must sync again after a removal at site. The writes that the
// removed member confirmed may now be at only one other site. A complete read that omits that one covers
// all remaining members of site, so they must fetch the writes. If none remains, every member must.
func (r *Replica) mustResync(site string, remaining map[string]peers.Member) bool {
	return site == r.cfg.Self.Site ||
		!slices.ContainsFunc(r.ids, func(id string) bool { return remaining[id].Site == site })
}

// memberList returns the member list to send to peers.
func (r *Replica) memberList() []memberInfo {
	all := make([]memberInfo, len(r.ids))
	for i, id := range r.ids {
		all[i] = memberInfo{id, r.newMembers[id], r.durable && id == r.cfg.Self.ID}
	}
	return all
}

// recordMembers records the member list that p sent in an exchange.
func (r *Replica) recordMembers(p *peer, all []memberInfo) {
	p.members = all
	for _, m := range all {
		if m.ID == p.ID {
			r.durablePeers[p.ID] = m.Durable
		}
		if m.New && slices.Contains(r.ids, m.ID) {
			r.newMembers[m.ID] = true
		}
	}

	for id := range r.newMembers {
		m := r.cfg.Self
		ok := id == r.cfg.Self.ID
		if q := r.peers[id]; q != nil {
			m = q.Member
			ok = true
		}
		if !ok || !r.isNew(m) {
			delete(r.newMembers, id)
		}
	}
}

// isNew reports whether m was added and some peer has not yet listed it.
func (r *Replica) isNew(m peers.Member) bool {
	if !r.cfg.rules.On(rules.MembersNew) || !r.newMembers[m.ID] {
		return false
	}
	return slices.ContainsFunc(r.sortedPeers, func(p *peer) bool {
		return p.ID != m.ID && !slices.ContainsFunc(p.members, func(k memberInfo) bool { return k.ID == m.ID })
	})
}

// missesNewMember reports whether p has yet to list a new member. Exchanges with p are then urgent,
// because a failure of p would keep that member from confirming writes.
func (r *Replica) missesNewMember(p *peer) bool {
	for id := range r.newMembers {
		if p.members != nil && slices.Contains(r.ids, id) &&
			!slices.ContainsFunc(p.members, func(m memberInfo) bool { return m.ID == id }) {
			return true
		}
	}
	return false
}

// knows reports whether every listed member is in the local configuration.
func (r *Replica) knows(all []memberInfo) bool {
	return !slices.ContainsFunc(all, func(m memberInfo) bool {
		_, found := slices.BinarySearch(r.ids, m.ID)
		return !found
	})
}
