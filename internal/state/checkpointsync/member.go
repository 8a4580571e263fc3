package checkpointsync

import (
	"maps"
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// A write is confirmed once two sites have it, and a complete read asks all sites but one, so the
// read finds the write. That argument assumes that the reader and the writer agree on the members,
// but each member learns of a change to the configuration at its own pace. So members send each
// other their lists of members, and follow two rules:
//
//   - A member is new until all others are known to have it in their configuration. New members do
//     not count toward a confirmation. Otherwise a partitioned member with the old configuration
//     could report a complete read that misses a write confirmed by the new member. A member that is
//     down keeps later members new until it returns or is removed.
//   - A removal takes away a copy of some writes. Certain members must then sync again, which means
//     that they count toward a read only once they have fetched those writes. See mustResync.
//
// A member's ID is its name and an incarnation. A replacement is a member that takes over the name
// of a removed one under another ID. Neither rule applies to that change.
//
// The lists travel in exchanges, in which two members compare all their keys (see exchange.go).
// rules.On is always true, except in tests that show why a rule is needed.

// SetID changes this member's server ID after a rebootstrap, keeping its state. Close all streams
// first, and call SetMembers afterward.
func (r *Replica) SetID(id string) { r.cfg.Self.ID = id }

// SetMembers applies a cluster configuration. The caller should close streams to non-members.
//
// If no member has this node's name, the node was removed and its store is cleared. If only the ID
// differs (see SetID), it keeps the store but is inactive until its ID appears.
func (r *Replica) SetMembers(all []peers.Member) {
	prevIDs := r.ids
	r.ids = nil
	listed := map[string]peers.Member{}
	for _, m := range all {
		if _, duplicate := listed[m.ID]; !duplicate {
			listed[m.ID] = m
			r.ids = append(r.ids, m.ID)
		}
	}
	slices.Sort(r.ids)

	_, isMember := listed[r.cfg.Self.ID]
	differs := func(p *peer) bool { return listed[p.ID] != p.Member }
	sameIDs := slices.Equal(prevIDs, r.ids) && isMember == r.member
	if sameIDs && !slices.ContainsFunc(r.sortedPeers, differs) {
		return
	}

	r.member = isMember

	// A removed member keeps its copy but gets no later writes. So no put after this point may skip
	// its watermark, the arbiter's record of it, on the grounds that every copy has it. A put can skip
	// that only if it follows one in lastPuts (see put.go).
	r.lastPuts = lastPuts{}

	hasOwnName := func(m peers.Member) bool { return m.Name == r.cfg.Self.Name }
	if !isMember && !slices.ContainsFunc(all, hasOwnName) {
		r.leave()
	}

	delete(listed, r.cfg.Self.ID)
	r.setPeers(listed)

	byID := map[string]peers.Member{}
	for _, m := range all {
		byID[m.ID] = m
	}
	r.diffMembers(prevIDs, byID)

	// Compaction starts over with the new members, and pending requests may need other peers now.
	r.updateGeneration()
	r.compact()
	r.progress()
}

// leave discards all state after this node is removed from the cluster.
func (r *Replica) leave() {
	for _, read := range slices.Clone(r.reads) {
		r.finishRead(read) // also rejects any Put that is waiting for this read
	}
	for _, w := range slices.Clone(r.writes) {
		r.cancelWrite(w)
	}

	for _, k := range slices.Collect(maps.Keys(r.store.keys)) {
		r.store.Replace(k, checkpoints.State{})
		r.cfg.Changed(k)
	}
	r.tracker.clear()
	clear(r.dropped)
}

// setPeers makes the peers match others, the other members by ID. A node that is not a member
// itself is left with none.
func (r *Replica) setPeers(others map[string]peers.Member) {
	for id := range r.peers {
		if _, listed := others[id]; !listed || !r.member {
			delete(r.peers, id)
		}
	}

	for id, m := range others {
		if p := r.peers[id]; p != nil {
			p.Member = m // its site may have become known
			continue
		}
		if !r.member {
			continue
		}

		p := &peer{Member: m}
		r.peers[id] = p
		if actor, open := r.streams[id]; open {
			r.open(p, actor)
		}
	}

	byID := func(a, b *peer) int { return strings.Compare(a.ID, b.ID) }
	r.sortedPeers = slices.SortedFunc(maps.Values(r.peers), byID)
}

// diffMembers handles the removals and additions since the previous configuration, if any. On entry,
// prevIDs and r.byID describe the previous configuration, and r.ids and next the current one.
func (r *Replica) diffMembers(prevIDs []string, next map[string]peers.Member) {
	removed := func(id string) bool { return !slices.Contains(r.ids, id) }
	added := func(id string) bool { return !slices.Contains(prevIDs, id) }

	for _, id := range prevIDs {
		if !r.cfg.rules.On(rules.MembersResync) || !removed(id) {
			continue
		}

		// A replacement is not a removal, because it must sync before it counts toward a read.
		replaces := func(other string) bool { return added(other) && next[other].Name == r.byID[id].Name }
		replaced := slices.ContainsFunc(r.ids, replaces)
		if !replaced && r.mustResync(r.byID[id].Site, next) {
			r.synced = false
		}
	}

	firstConfiguration := len(prevIDs) == 0
	for _, id := range r.ids {
		if !added(id) {
			continue
		}

		// A replacement is not new. A lagging member still waits for the old ID, so it cannot
		// complete a read while it is also missing the other confirming site.
		replaced := func(other string) bool { return removed(other) && r.byID[other].Name == next[id].Name }
		if !firstConfiguration && !slices.ContainsFunc(prevIDs, replaced) {
			r.newMembers[id] = true
		}

		// Another incarnation took this member's place, and may have confirmed writes.
		if !r.member && next[id].Name == r.cfg.Self.Name {
			r.synced = false
		}
	}

	maps.DeleteFunc(r.durablePeers, func(id string, _ bool) bool { return removed(id) })
	r.byID = next
}

// mustResync reports whether this member must sync again after a removal at site. The writes that
// the removed member confirmed may now be at only one other site. A complete read that omits that
// one covers all remaining members of site, so they must fetch the writes. If none remains, every
// member must.
//
// For example, a1 at site A and b1 at site B confirm a write, and a1 is removed. A read that omits B
// relies on a2, so a2 must first fetch the write from b1.
func (r *Replica) mustResync(site string, remaining map[string]peers.Member) bool {
	if site == r.cfg.Self.Site {
		return true
	}

	siteRemains := slices.ContainsFunc(r.ids, func(id string) bool { return remaining[id].Site == site })
	return !siteRemains
}

// memberList returns the member list to send to peers.
func (r *Replica) memberList() []memberInfo {
	all := make([]memberInfo, len(r.ids))
	for i, id := range r.ids {
		all[i] = memberInfo{ID: id, New: r.newMembers[id], Durable: r.durable && id == r.cfg.Self.ID}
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

		// A process that started after a member was added learns only here that the member is new.
		if m.New && slices.Contains(r.ids, m.ID) {
			r.newMembers[m.ID] = true
		}
	}

	// Forget the members that have left, or that every peer now lists.
	for id := range r.newMembers {
		present := id == r.cfg.Self.ID || r.peers[id] != nil
		if !present || !r.isNew(id) {
			delete(r.newMembers, id)
		}
	}
}

// isNew reports whether a member was added and some other peer has not yet listed it.
func (r *Replica) isNew(id string) bool {
	if !r.cfg.rules.On(rules.MembersNew) || !r.newMembers[id] {
		return false
	}
	return slices.ContainsFunc(r.sortedPeers, func(p *peer) bool { return p.ID != id && !p.lists(id) })
}

// missesNewMember reports whether p has yet to list a new member. Exchanges with p are then urgent,
// because a failure of p would keep that member from confirming writes.
func (r *Replica) missesNewMember(p *peer) bool {
	if !p.hasExchanged() {
		return false
	}

	for id := range r.newMembers {
		if slices.Contains(r.ids, id) && !p.lists(id) {
			return true
		}
	}
	return false
}

// knows reports whether every listed member is in the local configuration.
func (r *Replica) knows(all []memberInfo) bool {
	for _, m := range all {
		if _, found := slices.BinarySearch(r.ids, m.ID); !found {
			return false
		}
	}
	return true
}
