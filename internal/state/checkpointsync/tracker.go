package checkpointsync

import (
	"crypto/sha256"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// keyTracker records when each key of a store changed, its hash and its garbage. It knows no peers.
type keyTracker struct {
	store       *Store
	seq         uint64 // logical clock; advances when a key changes or becomes stable
	gen         generation
	buckets     [numBuckets]map[checkpoints.Key]*entry
	sums        [numBuckets]hash           // XOR of the hashes in each bucket
	compactable map[checkpoints.Key]*entry // keys that have garbage
}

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

// entry holds the replication metadata for a key. Times are values of keyTracker.seq.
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

func newKeyTracker(store *Store) *keyTracker {
	t := &keyTracker{store: store}
	t.clear()
	return t
}

// clear forgets all keys.
func (t *keyTracker) clear() {
	for i := range t.buckets {
		t.buckets[i], t.sums[i] = map[checkpoints.Key]*entry{}, hash{}
	}
	t.compactable = map[checkpoints.Key]*entry{}
}

// setGeneration reports whether next is a new generation. If so, all garbage becomes unstable.
func (t *keyTracker) setGeneration(next generation) bool {
	same := next.id == t.gen.id
	t.gen = next
	if same {
		return false
	}

	for _, bucket := range t.buckets {
		for k, e := range bucket {
			unstable := e.stableAt == 0
			e.garbage = vclock.Context{}
			e.since = 0
			e.stableAt = 0
			t.updateGarbage(k, e)
			if !unstable {
				t.rehash(k, e)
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

func (t *keyTracker) entry(k checkpoints.Key) *entry { return t.buckets[bucketOf(k)][k] }

func (t *keyTracker) updateGarbage(k checkpoints.Key, e *entry) {
	s := t.store.State(k)
	e.deleted = isDeleted(s)
	garbage := s.Context
	if !e.deleted {
		live := map[vclock.Actor]bool{}
		for _, v := range s.Versions {
			live[v.Dot.Actor] = true
		}
		garbage = garbage.Only(func(a vclock.Actor) bool { return t.gen.retired(a) && !live[a] })
	}
	// For a live key, only new garbage resets stability. Otherwise a frequently written key would
	// never become stable.
	if !e.garbage.Covers(garbage) || e.deleted && e.changed > e.since {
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

// rehash updates the key's contribution to its bucket's sum. Stable garbage is excluded.
func (t *keyTracker) rehash(k checkpoints.Key, e *entry) {
	var now hash
	if !e.hidden() {
		s := t.store.State(k)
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

	t.sums[e.bucket].xor(e.hash)
	t.sums[e.bucket].xor(now)
	e.hash = now
}

// stabilize records that every peer has the key's garbage.
func (t *keyTracker) stabilize(k checkpoints.Key, e *entry) {
	t.seq++
	e.stableAt = t.seq
	t.rehash(k, e)
}

// remove forgets a key that the store no longer has.
func (t *keyTracker) remove(k checkpoints.Key, e *entry) {
	t.sums[e.bucket].xor(e.hash)
	delete(t.buckets[e.bucket], k)
	delete(t.compactable, k)
}

// removeGarbage records that the store has dropped some of the key's garbage.
func (t *keyTracker) removeGarbage(k checkpoints.Key, e *entry, removed vclock.Context) {
	e.garbage = e.garbage.Minus(removed)
	if e.garbage.IsEmpty() {
		e.stableAt = 0
		delete(t.compactable, k)
	}
}
