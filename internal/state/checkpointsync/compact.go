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

const numBuckets = 64

// hash is the first half of a SHA-256 sum.
type hash [16]byte

func (h *hash) xor(o hash) {
	for i := range h {
		h[i] ^= o[i]
	}
}

// bucketOf uses FNV-1a, so that all members agree on the bucket.
func bucketOf(k checkpoints.Key) int {
	h := uint64(14695981039346656037)
	for _, s := range [...]string{k.Lease, "\x00", k.Name} {
		for i := range len(s) {
			h = (h ^ uint64(s[i])) * 1099511628211
		}
	}
	return int((h ^ h>>32) % numBuckets)
}

// entry holds the replication metadata for a key. Times are values of Replica.seq.
type entry struct {
	bucket  int
	hash    hash   // contribution to the bucket's sum
	changed uint64 // when the state last changed

	deleted  bool           // only tombstones remain
	garbage  vclock.Context // removable dots; the whole context for a deleted key
	since    uint64         // when garbage last grew
	stableAt uint64         // when garbage became stable; 0 if it is not
}

// isStable reports whether the key has no unstable garbage.
func (e *entry) isStable() bool { return e.garbage.IsEmpty() || e.stableAt > 0 }

// hidden reports whether exchanges treat the key as absent.
func (e *entry) hidden() bool { return e.deleted && e.stableAt > 0 }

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
	same := next.id == r.gen.id
	if r.gen = next; same {
		return
	}
	for _, p := range r.peers {
		p.exchanged, p.clean = 0, [numBuckets]uint64{}
	}
	for _, bucket := range r.buckets {
		for k, e := range bucket {
			unstable := e.stableAt == 0
			e.garbage, e.since, e.stableAt = vclock.Context{}, 0, 0
			r.updateGarbage(k, e)
			if !unstable {
				r.rehash(k, e)
			}
		}
	}
}

// changed is the store's change callback.
func (r *Replica) changed(k checkpoints.Key) {
	r.seq++
	e := r.entry(k)
	if e == nil {
		e = &entry{bucket: bucketOf(k)}
		r.buckets[e.bucket][k] = e
	}
	e.changed = r.seq
	r.updateGarbage(k, e)
	r.rehash(k, e)
	r.cfg.Changed(k)
}

func (r *Replica) entry(k checkpoints.Key) *entry { return r.buckets[bucketOf(k)][k] }

func (r *Replica) updateGarbage(k checkpoints.Key, e *entry) {
	s := r.store.State(k)
	e.deleted = isDeleted(s)
	garbage := s.Context
	if !e.deleted {
		live := map[vclock.Actor]bool{}
		for _, v := range s.Versions {
			live[v.Dot.Actor] = true
		}
		garbage = garbage.Only(func(a vclock.Actor) bool { return r.gen.retired(a) && !live[a] })
	}
	// For a live key, only new garbage resets stability. Otherwise a frequently written key would
	// never become stable.
	if !e.garbage.Covers(garbage) || e.deleted && e.changed > e.since {
		e.since, e.stableAt = e.changed, 0
	}
	e.garbage = garbage
	if garbage.IsEmpty() {
		e.stableAt = 0
		delete(r.compactable, k)
	} else {
		r.compactable[k] = e
	}
}

// rehash updates the key's contribution to its bucket's sum. Stable garbage is excluded.
func (r *Replica) rehash(k checkpoints.Key, e *entry) {
	var now hash
	if !e.hidden() {
		s := r.store.State(k)
		context := s.Context
		if e.stableAt > 0 {
			context = context.Minus(e.garbage)
		}
		b := context.AppendBinary(AppendKey(nil, k))
		for _, v := range s.Versions {
			b = v.Dot.AppendBinary(b) // the dot identifies the value
		}
		sum := sha256.Sum256(b)
		now = hash(sum[:])
	}
	r.sums[e.bucket].xor(e.hash)
	r.sums[e.bucket].xor(now)
	e.hash = now
}

// compact advances both phases as far as possible.
func (r *Replica) compact() {
	if !r.gen.known() || len(r.compactable) == 0 {
		return
	}
	low := uint64(math.MaxUint64)
	for _, p := range r.peers {
		low = min(low, p.exchanged)
	}
	for k, e := range r.compactable {
		if e.stableAt == 0 && e.since <= low {
			r.seq++
			e.stableAt = r.seq
			r.rehash(k, e)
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

// drop removes part of a key's stable garbage, which does not change its hash.
func (r *Replica) drop(k checkpoints.Key, e *entry, removed vclock.Context) {
	s := r.store.State(k)
	left := checkpoints.State{Context: s.Context.Minus(removed)}
	for _, v := range s.Versions {
		if !removed.Has(v.Dot) {
			left.Versions = append(left.Versions, v)
		}
	}
	for i := range removed.All() {
		if r.gen.retired(i.Actor) {
			r.dropped[i.Actor] = true
		}
	}
	r.store.Replace(k, left)
	r.cfg.Dropped(k)
	if left.IsZero() {
		r.sums[e.bucket].xor(e.hash)
		delete(r.buckets[e.bucket], k)
		delete(r.compactable, k)
		return
	}
	if e.garbage = e.garbage.Minus(removed); e.garbage.IsEmpty() {
		e.stableAt = 0
		delete(r.compactable, k)
	}
}

// merge applies a state received from a peer.
func (r *Replica) merge(from *peer, c keyState) {
	e := r.entry(c.Key)
	stable := !r.cfg.rules.On(rules.CompactTombstones) || c.Stable
	if e == nil && isDeleted(c.State) && stable {
		return // already compacted here
	}
	if e != nil && e.stableAt > 0 && r.gen.actors[from.actor] && c.Extent == whole {
		// The peer had all stable garbage. If some is missing, the peer has finished phase two.
		if removed := e.garbage.Minus(c.State.Context); !removed.IsEmpty() {
			r.drop(c.Key, e, removed)
		}
	}
	r.store.Join(c.Key, c.State)
}
