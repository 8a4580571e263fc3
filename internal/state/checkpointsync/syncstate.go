package checkpointsync

import (
	"encoding/json"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock/peers"
)

// SyncState is what a member with a disk saves besides its keys. A process that restores both is
// equivalent to one that was paused: it still counts toward complete reads, and it handles the
// membership changes that it missed as any lagging member does.
type SyncState struct {
	Synced  bool
	Members []peers.Member // sorted by ID
	New     []string       // IDs; see isNew
	Durable []string       // IDs of the members that are known to have a disk
}

// ParseSyncState decodes a value given to ReplicaConfig.SyncChanged. Invalid input yields the zero
// SyncState, which is safe: the member then has to sync again.
func ParseSyncState(text string) (s SyncState) {
	if json.Unmarshal([]byte(text), &s) != nil {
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
	if !r.cfg.rules.On(rules.MembersSaved) {
		return
	}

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

// saveSyncState reports the current SyncState if it has changed. During an ID change the previous
// one stays valid, unless the member must sync again.
func (r *Replica) saveSyncState() {
	if !r.durable || !r.member && r.synced {
		return
	}

	s := SyncState{Synced: r.synced}
	for _, id := range r.ids {
		m := peers.Member{ID: id, Name: r.byID[id].Name, Site: r.cfg.Self.Site}
		if p := r.peers[id]; p != nil {
			m = p.Member
		} else if !r.member {
			m.Site = "" // unknown
		}
		s.Members = append(s.Members, m)
		if r.newMembers[id] {
			s.New = append(s.New, id)
		}
		if r.durablePeers[id] {
			s.Durable = append(s.Durable, id)
		}
	}
	if text, _ := json.Marshal(s); string(text) != r.savedSyncState {
		r.savedSyncState = string(text)
		r.cfg.SyncChanged(r.savedSyncState)
	}
}

// Durable reports whether every member is known to store its checkpoints on disk.
func (r *Replica) Durable() bool {
	return r.durable && !slices.ContainsFunc(r.sortedPeers, func(p *peer) bool { return !r.durablePeers[p.ID] })
}
