package checkpointsync

import (
	"crypto/sha256"
	"math/bits"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// keyTracker keeps what replication must know about each key of a Store, and updates it on every
// change so that nothing has to scan the store. It knows no peers. It serves two purposes:
//
//   - Two members compare their keys in an exchange (exchange.go). For that, each key has a hash and
//     belongs to a bucket, and each bucket has the sum of its hashes. Equal sums mean equal keys.
//   - Compaction (compact.go) removes garbage: deleted keys, and what a key's context records about
//     the writes of processes that have exited. Garbage becomes stable once every peer has it.
//
// A key's context is the set of IDs (dots) of the writes that it has seen. A dot names the process
// (actor) that accepted the write. A generation is the set of the members' current processes, and an
// actor outside it is retired.
//
// Hashes leave out stable garbage. A member that has already removed it therefore agrees with one
// that is about to, and they do not send it back and forth.
//
// Each key in the store has exactly one entry, each sum is the XOR of its bucket's entries, and an
// entry is in compactable if and only if it has garbage.
type keyTracker struct {
	store       *Store
	seq         uint64     // logical clock; advances when a key changes or its garbage becomes stable
	gen         generation // the members' current processes
	buckets     [numBuckets]map[checkpoints.Key]*entry
	sums        [numBuckets]hash
	compactable map[checkpoints.Key]*entry
}

// numBuckets is the same at every member, and is the number of bits in a bucketSet.
const numBuckets = 64

// bucketSet is a set of buckets, with one bit for each.
type bucketSet uint64

func (s bucketSet) isEmpty() bool       { return s == 0 }
func (s bucketSet) has(bucket int) bool { return s&(1<<bucket) != 0 }
func (s *bucketSet) add(bucket int)     { *s |= 1 << bucket }

// removeFirst removes and returns the lowest bucket. The set must not be empty.
func (s *bucketSet) removeFirst() int {
	bucket := bits.TrailingZeros64(uint64(*s))
	*s &^= 1 << bucket
	return bucket
}

// bucketOf returns the bucket of a key. It uses FNV-1a, which has no seed, so that all members agree.
func bucketOf(k checkpoints.Key) int {
	const (
		fnvOffset = 14695981039346656037
		fnvPrime  = 1099511628211
	)

	h := uint64(fnvOffset)
	for _, s := range [...]string{k.Lease, "\x00", k.Name} {
		for i := range len(s) {
			h = (h ^ uint64(s[i])) * fnvPrime
		}
	}

	h ^= h >> 32 // the low bits alone mix poorly
	return int(h % numBuckets)
}

// hash is the first half of a SHA-256 sum.
type hash [16]byte

func hashOf(b []byte) hash {
	sum := sha256.Sum256(b)
	return hash(sum[:])
}

// xor adds o to a sum of hashes, or takes it out again.
func (h *hash) xor(o hash) {
	for i := range h {
		h[i] ^= o[i]
	}
}

// entry holds the replication metadata for a key. Times are values of keyTracker.seq, which is at
// least 1 once there is an entry.
type entry struct {
	bucket  int
	hash    hash   // contribution to the bucket's sum; zero if the key is hidden
	changed uint64 // when the state last changed

	deleted  bool           // only tombstones remain
	garbage  vclock.Context // removable dots; the whole context for a deleted key
	since    uint64         // the change that every peer must have before the garbage becomes stable
	stableAt uint64         // when the garbage became stable; 0 if it is unstable, or there is none
}

func (e *entry) hasStableGarbage() bool { return e.stableAt > 0 }

func (e *entry) hasUnstableGarbage() bool { return !e.garbage.IsEmpty() && !e.hasStableGarbage() }

// hidden reports whether exchanges treat the key as absent, because all of it is stable garbage.
func (e *entry) hidden() bool { return e.deleted && e.hasStableGarbage() }

// mayBeUnstableAtPeer reports whether e has stable garbage that may still be unstable at a peer that
// has listed or sent a different copy. copyStable is that copy's Stable flag. Any copy of a deleted
// key counts, because the peer would normally hide a stable one.
func (e *entry) mayBeUnstableAtPeer(copyStable bool) bool {
	if !e.hasStableGarbage() {
		return false
	}
	return e.deleted || !copyStable
}

func newKeyTracker(store *Store) *keyTracker {
	t := &keyTracker{store: store}
	t.clear()
	return t
}

// clear forgets all keys.
func (t *keyTracker) clear() {
	for i := range t.buckets {
		t.buckets[i] = map[checkpoints.Key]*entry{}
		t.sums[i] = hash{}
	}
	t.compactable = map[checkpoints.Key]*entry{}
}

// entry returns the entry of k, or nil if the store does not have k.
func (t *keyTracker) entry(k checkpoints.Key) *entry { return t.buckets[bucketOf(k)][k] }

// setGeneration adopts next, and reports whether it is a new generation. If so, all garbage is
// determined again and is unstable, because a new process may lack it.
func (t *keyTracker) setGeneration(next generation) bool {
	same := next.id == t.gen.id
	t.gen = next
	if same {
		return false
	}

	for _, bucket := range t.buckets {
		for k, e := range bucket {
			wasStable := e.hasStableGarbage()
			e.garbage = vclock.Context{}
			e.since = 0
			e.stableAt = 0
			t.updateGarbage(k, e)

			if wasStable {
				t.rehash(k, e) // the hash must include the garbage again
			}
		}
	}
	return true
}

// changed records that the store has changed k.
func (t *keyTracker) changed(k checkpoints.Key) {
	t.seq++

	e := t.entry(k)
	if e == nil {
		e = &entry{bucket: bucketOf(k)}
		t.buckets[e.bucket][k] = e
	}

	e.changed = t.seq
	t.updateGarbage(k, e)
	t.rehash(k, e)
}

// updateGarbage determines the key's garbage from its state in the store.
func (t *keyTracker) updateGarbage(k checkpoints.Key, e *entry) {
	state := t.store.State(k)
	e.deleted = isDeleted(state)

	// All of a deleted key is garbage. In a live key, only the dots of retired actors without a version are.
	garbage := state.Context
	if !e.deleted {
		hasVersion := map[vclock.Actor]bool{}
		for _, v := range state.Versions {
			hasVersion[v.Dot.Actor] = true
		}
		garbage = garbage.Only(func(a vclock.Actor) bool { return t.gen.retired(a) && !hasVersion[a] })
	}

	// Any change makes a deleted key unstable. For a live key only new garbage does, because a
	// frequently written key would otherwise never become stable.
	grew := !e.garbage.Covers(garbage)
	deletedKeyChanged := e.deleted && e.changed > e.since
	if grew || deletedKeyChanged {
		e.since = e.changed
		e.stableAt = 0
	}

	e.garbage = garbage
	if garbage.IsEmpty() {
		e.stableAt = 0
		delete(t.compactable, k)
	} else {
		t.compactable[k] = e
	}
}

// rehash replaces the key's contribution to its bucket's sum.
func (t *keyTracker) rehash(k checkpoints.Key, e *entry) {
	t.sums[e.bucket].xor(e.hash)
	e.hash = t.hashKey(k, e)
	t.sums[e.bucket].xor(e.hash)
}

// hashKey returns the hash of a key and its state, without any stable garbage.
func (t *keyTracker) hashKey(k checkpoints.Key, e *entry) hash {
	if e.hidden() {
		return hash{}
	}

	state := t.store.State(k)
	context := state.Context
	if e.hasStableGarbage() {
		context = context.Minus(e.garbage)
	}

	b := AppendKey(nil, k)
	b = context.AppendBinary(b)
	for _, v := range state.Versions {
		b = v.Dot.AppendBinary(b) // the dot identifies the value
	}
	return hashOf(b)
}

// stabilize records that every peer has the key's garbage.
func (t *keyTracker) stabilize(k checkpoints.Key, e *entry) {
	t.seq++ // so that only exchanges that begin from now on count as later
	e.stableAt = t.seq
	t.rehash(k, e)
}

// remove forgets a key that the store no longer has.
func (t *keyTracker) remove(k checkpoints.Key, e *entry) {
	t.sums[e.bucket].xor(e.hash)
	delete(t.buckets[e.bucket], k)
	delete(t.compactable, k)
}

// removeGarbage records that the store has dropped some of the key's stable garbage. The hash left
// it out already.
func (t *keyTracker) removeGarbage(k checkpoints.Key, e *entry, removed vclock.Context) {
	e.garbage = e.garbage.Minus(removed)
	if e.garbage.IsEmpty() {
		e.stableAt = 0
		delete(t.compactable, k)
	}
}
