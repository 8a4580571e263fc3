package checkpointsync

import (
	"math"
	"slices"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A member remembers which writes it has seen, so that a peer's outdated copy cannot bring a replaced
// value back. A delete leaves a tombstone, and a key's context lists the ID (dot) of every write,
// grouped by the process (actor) that accepted it. That memory would grow forever.
//
// Compaction removes the garbage: keys that hold only tombstones, and the context entries of retired
// actors that have no version in the key. Once every member has seen such a dot, no copy of its
// version can reappear. Members learn that from exchanges, in which two of them compare all their
// keys (see exchange.go). There are two phases (Sarin and Lynch, "Discarding Obsolete Information in
// a Replicated Database System", 1987):
//
// First, garbage becomes stable once this member has completed an exchange with every peer since
// the garbage last changed. At that point every peer has it.
//
// Second, it is removed once every peer has since reported the same generation and no unstable
// copy. This proves that all members held it at the same time, so none has sent out an older copy
// since. It also ensures termination: a peer with an unstable copy would send it back.
//
// Both phases compare values of keyTracker.seq, a counter of local changes. With one peer p:
//
//	a key is deleted at seq 7                     e.since = 7
//	an exchange that began at 7 completes         p.exchanged = 7, so the garbage is stable: e.stableAt = 8
//	one that began at 8 finds no unstable copy    p.clean[e.bucket] = 8, so the key is removed

// isDeleted reports whether s has no version other than tombstones.
func isDeleted(s checkpoints.State) bool {
	isLive := func(v checkpoints.Version) bool { return !v.Value.Deleted }
	return !slices.ContainsFunc(s.Versions, isLive)
}

// generation is a set of members and their current actors. Compaction starts over when it changes,
// because a member that has joined or restarted may lack the garbage.
type generation struct {
	id     hash // hash of the set; zero unless known
	actors map[vclock.Actor]bool
}

// known reports whether this node is a member, and has learned the actor of every peer.
func (g generation) known() bool { return g.id != hash{} }

// retired reports whether a is known not to be the current actor of any member.
func (g generation) retired(a vclock.Actor) bool { return g.known() && !g.actors[a] }

// updateGeneration starts a new generation if the members or their actors have changed.
func (r *Replica) updateGeneration() {
	next := generation{actors: map[vclock.Actor]bool{r.cfg.Actor: true}}
	known := r.member

	// The IDs are sorted, so members that agree on the set compute the same hash.
	var encoded []byte
	for _, id := range r.ids {
		actor := r.cfg.Actor
		if p := r.peers[id]; p != nil {
			actor = p.actor
		}
		if actor.IsZero() {
			known = false // the peer has never connected
		}

		next.actors[actor] = true
		encoded = binenc.AppendBytes(encoded, id)
		encoded = append(encoded, actor[:]...)
	}
	if known {
		next.id = hashOf(encoded)
	}

	changed := r.tracker.setGeneration(next)
	if changed {
		for _, p := range r.peers {
			p.resetProgress()
		}
	}
}

// compact advances both phases as far as possible.
func (r *Replica) compact() {
	if !r.tracker.gen.known() || len(r.tracker.compactable) == 0 {
		return
	}

	// Every peer has the local changes up to this value of keyTracker.seq.
	atAllPeers := uint64(math.MaxUint64)
	for _, p := range r.peers {
		atAllPeers = min(atAllPeers, p.exchanged)
	}

	for k, e := range r.tracker.compactable {
		if !e.hasStableGarbage() && e.since <= atAllPeers {
			r.tracker.stabilize(k, e)
		}
		if e.hasStableGarbage() && r.stableAtPeers(e) && r.tokensIssued(k, e) {
			r.dropGarbage(k, e, e.garbage)
		}
	}
}

// stableAtPeers reports whether every peer has reported no unstable copy since e became stable.
func (r *Replica) stableAtPeers(e *entry) bool {
	if !r.cfg.rules.On(rules.CompactTwoPhases) { // On is always true outside tests
		return true
	}

	for _, p := range r.peers {
		if !p.reportedStable(e) {
			return false
		}
	}
	return true
}

// reportedStable reports whether an exchange with p, begun after e's garbage became stable here, has
// found no unstable copy at p. Exchanges record that for a whole bucket of keys.
func (p *peer) reportedStable(e *entry) bool { return p.clean[e.bucket] >= e.stableAt }

// tokensIssued reports whether the lease table has caught up with a deleted key's tokens. Once the
// key is removed, only the table can reject stale writes.
func (r *Replica) tokensIssued(k checkpoints.Key, e *entry) bool {
	if !e.deleted {
		return true
	}

	var greatest tokens.Token // stays 0 if the key has a context but no tombstone
	for _, v := range r.store.State(k).Versions {
		greatest = max(greatest, v.Value.Token)
	}
	return greatest == 0 || r.cfg.TokenIssued(k.Lease, greatest)
}

// maxDropped limits Replica.dropped. Forgetting an actor is safe: a new process knows none of them.
const maxDropped = 256

// dropGarbage removes some or all of a key's stable garbage, which does not change its hash.
func (r *Replica) dropGarbage(k checkpoints.Key, e *entry, removed vclock.Context) {
	state := r.store.State(k)
	kept := checkpoints.State{Context: state.Context.Minus(removed)}
	for _, v := range state.Versions {
		if !removed.Has(v.Dot) {
			kept.Versions = append(kept.Versions, v)
		}
	}

	// Clients may still present the removed dots. Remember their actors, so that a read does not take
	// those dots for writes that this member has missed.
	if len(r.dropped) >= maxDropped {
		clear(r.dropped)
	}
	for interval := range removed.All() {
		if r.tracker.gen.retired(interval.Actor) {
			r.dropped[interval.Actor] = true
		}
	}

	r.store.Replace(k, kept)
	r.cfg.Dropped(k)
	if kept.IsZero() {
		r.tracker.remove(k, e)
	} else {
		r.tracker.removeGarbage(k, e, removed)
	}
}

// merge applies a state received from a peer. Either member may have compacted the key first.
func (r *Replica) merge(from *peer, ks keyState) {
	e := r.tracker.entry(ks.Key)

	// This member had any tombstone that is stable at the peer. If it lacks the key, it has compacted
	// it already, and must not take it back.
	stableAtPeer := !r.cfg.rules.On(rules.CompactTombstones) || ks.Stable
	if e == nil && isDeleted(ks.State) && stableAtPeer {
		return
	}

	// Likewise, the peer's current process had all garbage that is stable here. If its whole state
	// lacks some, the peer has finished the second phase, and this member can follow. A part of a large
	// state proves nothing, because it leaves out dots anyway.
	peerHadGarbage := e != nil && e.hasStableGarbage() && r.tracker.gen.actors[from.actor]
	if peerHadGarbage && ks.Extent == extentWhole {
		removed := e.garbage.Minus(ks.State.Context)
		if !removed.IsEmpty() {
			r.dropGarbage(ks.Key, e, removed)
		}
	}

	r.store.Join(ks.Key, ks.State)
}

// Waiting returns the names of the members that compaction is waiting for. A member that is down
// blocks compaction until it returns or is removed.
func (r *Replica) Waiting() []string {
	var names []string
	for _, p := range r.sortedPeers {
		for _, e := range r.tracker.compactable {
			if p.blocksCompaction(e) {
				names = append(names, p.Name)
				break
			}
		}
	}
	return names
}

// blocksCompaction reports whether the current phase of e's garbage is waiting for p.
func (p *peer) blocksCompaction(e *entry) bool {
	switch {
	case p.actor.IsZero(): // the generation is unknown until p connects
		return true
	case e.hasStableGarbage():
		return !p.reportedStable(e)
	default: // the first phase waits for an exchange that began after the garbage last changed
		return p.exchanged < e.since
	}
}
