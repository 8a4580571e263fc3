package checkpointsync

import (
	"encoding/json"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock/peers"
)

// A member that starts empty lacks the writes that were confirmed earlier, so a read must not rely
// on it. It becomes synced once it has fetched them in exchanges, in which it compares all keys with
// another member, a peer (see exchange.go). This file decides when that is, and lets a member with a
// disk stay synced across a restart.

// SyncState is what a member with a disk saves besides its keys. A process that restores both is
// equivalent to one that was paused: it still counts toward complete reads, and it handles the
// membership changes that it missed as any lagging member does.
type SyncState struct {
	Synced  bool           // see Replica.Synced
	Members []peers.Member // the configuration, sorted by ID
	New     []string       // IDs of the members that some peer may not know yet; see isNew
	Durable []string       // IDs of the peers that are known to have a disk
}

// ParseSyncState decodes a value given to ReplicaConfig.SyncChanged. Invalid input yields the zero
// SyncState, which is safe: the member then has to sync again.
func ParseSyncState(text string) SyncState {
	var s SyncState
	if err := json.Unmarshal([]byte(text), &s); err != nil {
		return SyncState{}
	}
	return s
}

// Restore tells the replica that its store is on disk, and restores the state saved with it. For an
// empty disk, s is zero. Call it before the first SetMembers.
func (r *Replica) Restore(s SyncState) {
	r.durable = true
	r.synced = s.Synced
	r.byID = map[string]peers.Member{}
	if !r.cfg.rules.On(rules.MembersSaved) { // On is always true outside tests
		return
	}

	// The first SetMembers compares the configuration with this one, and so finds the changes that
	// happened while the member was down.
	for _, m := range s.Members {
		r.ids = append(r.ids, m.ID)
		r.byID[m.ID] = m
	}
	for _, id := range s.New {
		r.newMembers[id] = true
	}
	for _, id := range s.Durable {
		r.durablePeers[id] = true
	}
}

// saveSyncState passes the current SyncState to ReplicaConfig.SyncChanged if it has changed.
func (r *Replica) saveSyncState() {
	if !r.durable {
		return
	}

	// While this node waits for its new ID to appear in the configuration (see SetID), the state
	// that it saved as a member stays valid, unless it must sync again.
	savedIsValid := !r.member && r.synced
	if savedIsValid {
		return
	}

	text, _ := json.Marshal(r.syncState()) // a SyncState always encodes
	if string(text) == r.savedSyncState {
		return
	}

	r.savedSyncState = string(text)
	r.cfg.SyncChanged(r.savedSyncState)
}

func (r *Replica) syncState() SyncState {
	s := SyncState{Synced: r.synced}
	for _, id := range r.ids {
		s.Members = append(s.Members, r.memberToSave(id))
		if r.newMembers[id] {
			s.New = append(s.New, id)
		}
		if r.durablePeers[id] {
			s.Durable = append(s.Durable, id)
		}
	}
	return s
}

// memberToSave returns the entry in SyncState.Members for an ID in the configuration.
func (r *Replica) memberToSave(id string) peers.Member {
	if p := r.peers[id]; p != nil {
		return p.Member
	}

	// A member has a peer for every ID but its own. A node that is not a member has no peers, and
	// leaves the sites empty, as unknown.
	m := peers.Member{ID: id, Name: r.byID[id].Name}
	if r.member {
		m.Site = r.cfg.Self.Site
	}
	return m
}

// Durable reports whether every member is known to store its checkpoints on disk.
func (r *Replica) Durable() bool {
	mayLackDisk := func(p *peer) bool { return !r.durablePeers[p.ID] }
	return r.durable && !slices.ContainsFunc(r.sortedPeers, mayLackDisk)
}

// Synced reports whether this process has every write that was confirmed before it started or
// before the last removal that concerns it (see mustResync). A confirmed write is at two sites, so
// that requires an exchange with every member at the other sites, or with every peer in a single-site
// cluster. A member that restores its disk stays synced.
func (r *Replica) Synced() bool { return r.synced }

// Unsynced returns the names of the members that the replica must still sync with.
func (r *Replica) Unsynced() []string {
	if r.synced {
		return nil
	}

	var names []string
	for _, p := range r.remotePeers() {
		// An exchange with a peer that still lists a removed member does not count, because those
		// two could confirm further writes.
		listsUnknown := r.cfg.rules.On(rules.MembersResync) && !r.knows(p.members)
		if !p.hasExchanged() || listsUnknown {
			names = append(names, p.Name)
		}
	}
	return names
}

// updateSynced marks a member as synced once it has no peer left to sync with.
func (r *Replica) updateSynced() {
	if r.synced || !r.member {
		return
	}
	r.synced = len(r.Unsynced()) == 0
}
