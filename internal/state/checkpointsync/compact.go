package checkpointsync

import (
	"crypto/sha256"
	"math"
	"slices"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Compaction removes garbage: keys that hold only tombstones, and the context entries of retired
// actors that have no version in the key. Once every member has seen such a dot, no copy of its
// version can reappear. There are two phases (Sarin and Lynch, "Discarding Obsolete Information in
// a Replicated Database System", 1987):
//
// First, garbage becomes stable once this member has completed an exchange with every peer since
// the garbage last changed. At that point every peer has it.
//
// Second, it is removed once every peer has since reported the same generation and no unstable
// copy. This proves that all members held it at the same time, so none has sent out an older copy
// since. It also ensures termination: a peer with an unstable copy would send it back.

func isDeleted(s checkpoints.State) bool {
	return !slices.ContainsFunc(s.Versions, func(v checkpoints.Version) bool { return !v.Value.Deleted })
}

// generation is a set of members and their current actors. Compaction starts over when it changes.
type generation struct {
	id     hash // hash of the set; zero until all actors are known
	actors map[vclock.Actor]bool
}

func (g generation) known() bool { return g.id != hash{} }

// retired reports whether a is known not to be the current actor of any member.
func (g generation) retired(a vclock.Actor) bool { return g.known() && !g.actors[a] }

// updateGeneration starts a new generation if the members or their actors have changed.
func (r *Replica) updateGeneration() {
	next := generation{actors: map[vclock.Actor]bool{r.cfg.Actor: true}}
	var b []byte
	known := r.member
	for _, id := range r.ids {
		actor := r.cfg.Actor
		if p := r.peers[id]; p != nil {
			actor = p.actor
		}
		known = known && !actor.IsZero()
		next.actors[actor] = true
		b = append(binenc.AppendBytes(b, id), actor[:]...)
	}
	if sum := sha256.Sum256(b); known {
		next.id = hash(sum[:])
	}
	if r.tracker.setGeneration(next) {
		for _, p := range r.peers {
			p.exchanged = 0
			p.clean = [numBuckets]uint64{}
		}
	}
}

// changed is the store's change callback.
func (r *Replica) changed(k checkpoints.Key) {
	r.tracker.changed(k)
	r.cfg.Changed(k)
}

// compact advances both phases as far as possible.
func (r *Replica) compact() {
	if !r.tracker.gen.known() || len(r.tracker.compactable) == 0 {
		return
	}

	low := uint64(math.MaxUint64)
	for _, p := range r.peers {
		low = min(low, p.exchanged)
	}

	for k, e := range r.tracker.compactable {
		if e.stableAt == 0 && e.since <= low {
			r.tracker.stabilize(k, e)
		}
		if e.stableAt > 0 && r.stableAtPeers(e) && r.tokensIssued(k, e) {
			r.drop(k, e, e.garbage)
		}
	}
}

// stableAtPeers reports whether every peer has reported no unstable copy since e became stable.
func (r *Replica) stableAtPeers(e *entry) bool {
	for _, p := range r.peers {
		if r.cfg.rules.On(rules.CompactTwoPhases) && p.clean[e.bucket] < e.stableAt {
			return false
		}
	}
	return true
}

// tokensIssued reports whether the lease table has caught up with a deleted key's tokens. Once the
// key is removed, only the table can reject stale writes.
func (r *Replica) tokensIssued(k checkpoints.Key, e *entry) bool {
	if !e.deleted {
		return true
	}
	var greatest tokens.Token
	for _, v := range r.store.State(k).Versions {
		greatest = max(greatest, v.Value.Token)
	}
	return greatest == 0 || r.cfg.TokenIssued(k.Lease, greatest)
}

// maxDropped limits Replica.dropped. Forgetting an actor is safe: a new process knows none of them.
const maxDropped = 256

// drop removes part of a key's stable garbage, which does not change its hash.
func (r *Replica) drop(k checkpoints.Key, e *entry, removed vclock.Context) {
	s := r.store.State(k)
	left := checkpoints.State{Context: s.Context.Minus(removed)}
	for _, v := range s.Versions {
		if !removed.Has(v.Dot) {
			left.Versions = append(left.Versions, v)
		}
	}
	if len(r.dropped) >= maxDropped {
		clear(r.dropped)
	}

	for i := range removed.All() {
		if r.tracker.gen.retired(i.Actor) {
			r.dropped[i.Actor] = true
		}
	}

	r.store.Replace(k, left)
	r.cfg.Dropped(k)
	if left.IsZero() {
		r.tracker.remove(k, e)
	} else {
		r.tracker.removeGarbage(k, e, removed)
	}
}

// merge applies a state received from a peer.
func (r *Replica) merge(from *peer, c keyState) {
	e := r.tracker.entry(c.Key)
	stable := !r.cfg.rules.On(rules.CompactTombstones) || c.Stable
	if e == nil && isDeleted(c.State) && stable {
		return // already compacted here
	}
	if e != nil && e.stableAt > 0 && r.tracker.gen.actors[from.actor] && c.Extent == whole {
		// The peer had all stable garbage. If some is missing, the peer has finished phase two.
		if removed := e.garbage.Minus(c.State.Context); !removed.IsEmpty() {
			r.drop(c.Key, e, removed)
		}
	}
	r.store.Join(c.Key, c.State)
}
