package checkpointsync

import (
	"crypto/sha256"
	"math"
	"slices"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Compaction drops what nobody needs any more: from the context of a key the dots of
// ended actors that have no version there, and wholly a key of which only tombstones are
// left. Once every member knows such a dot, no copy of its version is anywhere and none
// can come back. It takes two steps (after Sarin, Lynch: "Discarding Obsolete Information
// in a Replicated Database System", 1987).
//
// First, what is to be dropped is settled: this member has exchanged with every other one
// since that changed here, so each of them has it. Then every other one has shown, since
// it was settled here, that it is the same process, counts the same processes as members'
// and has nothing unsettled of it: at the moment when it was settled here, all of them knew
// it at once, and none has handed out an older copy since. That they have settled it too
// is for the sake of an end: who has not would hand back what is dropped here.

// numBuckets is how many parts the keys are hashed in.
const numBuckets = 64

// hash is the half of a SHA-256.
type hash [16]byte

func (h *hash) xor(o hash) {
	for i := range h {
		h[i] ^= o[i]
	}
}

// bucketOf is FNV-1a, the same at every member.
func bucketOf(k checkpoints.Key) int {
	h := uint64(14695981039346656037)
	for _, s := range [...]string{k.Lease, "\x00", k.Name} {
		for i := range len(s) {
			h = (h ^ uint64(s[i])) * 1099511628211
		}
	}
	return int((h ^ h>>32) % numBuckets)
}

// entry is what a replica notes of a key beside its state. Instants are numbers of the
// replica's own events.
type entry struct {
	bucket  int
	hash    hash   // as it is in the bucket's sum
	changed uint64 // when the state changed last

	dead    bool           // only tombstones are left
	old     vclock.Context // what may be dropped: of a dead key all
	since   uint64         // when old became more than it was
	settled uint64         // when it was found settled; 0: it is not
}

// calm reports whether there is nothing unsettled to drop.
func (e *entry) calm() bool { return e.old.IsEmpty() || e.settled > 0 }

// hidden reports whether a key counts as absent towards the others.
func (e *entry) hidden() bool { return e.dead && e.settled > 0 }

func isDead(s checkpoints.State) bool {
	return !slices.ContainsFunc(s.Versions, func(v checkpoints.Version) bool { return !v.Value.Deleted })
}

// era is a set of members and their present processes. What was exchanged and shown
// counts within one.
type era struct {
	id     hash // equal at those members that see the same; zero: not all actors are known
	actors map[vclock.Actor]bool
}

func (e era) known() bool { return e.id != hash{} }

// ended reports whether an actor is none of the members' present ones.
func (e era) ended(a vclock.Actor) bool { return e.known() && !e.actors[a] }

// renew begins another era if members or actors are not what they were.
func (r *Replica) renew() {
	next := era{actors: map[vclock.Actor]bool{r.cfg.Actor: true}}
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
	same := next.id == r.era.id
	if r.era = next; same {
		return
	}
	for _, p := range r.peers {
		p.exchanged, p.clean = 0, [numBuckets]uint64{}
	}
	for _, bucket := range r.buckets {
		for k, e := range bucket {
			shown := e.settled == 0
			e.old, e.since, e.settled = vclock.Context{}, 0, 0
			r.weigh(k, e)
			if !shown {
				r.rehash(k, e)
			}
		}
	}
}

// changed is called by the store after every change of a key.
func (r *Replica) changed(k checkpoints.Key) {
	r.seq++
	e := r.entry(k)
	if e == nil {
		e = &entry{bucket: bucketOf(k)}
		r.buckets[e.bucket][k] = e
	}
	e.changed = r.seq
	r.weigh(k, e)
	r.rehash(k, e)
	r.cfg.Changed(k)
}

func (r *Replica) entry(k checkpoints.Key) *entry { return r.buckets[bucketOf(k)][k] }

// weigh finds what may be dropped of a key.
func (r *Replica) weigh(k checkpoints.Key, e *entry) {
	s := r.store.State(k)
	e.dead = isDead(s)
	old := s.Context
	if !e.dead {
		live := map[vclock.Actor]bool{}
		for _, v := range s.Versions {
			live[v.Dot.Actor] = true
		}
		old = old.Only(func(a vclock.Actor) bool { return r.era.ended(a) && !live[a] })
	}
	// Of a key that goes on only the part counts that is to be dropped: else one that is
	// put again and again would never be settled.
	if !e.old.Covers(old) || e.dead && e.changed > e.since {
		e.since, e.settled = e.changed, 0
	}
	e.old = old
	if old.IsEmpty() {
		e.settled = 0
		delete(r.waiting, k)
	} else {
		r.waiting[k] = e
	}
}

// rehash puts a key into its bucket's sum, without what is settled and may be dropped.
func (r *Replica) rehash(k checkpoints.Key, e *entry) {
	var now hash
	if !e.hidden() {
		s := r.store.State(k)
		context := s.Context
		if e.settled > 0 {
			context = context.Minus(e.old)
		}
		b := context.AppendBinary(AppendKey(nil, k))
		for _, v := range s.Versions {
			b = v.Dot.AppendBinary(b) // a dot names one write
		}
		sum := sha256.Sum256(b)
		now = hash(sum[:])
	}
	r.sums[e.bucket].xor(e.hash)
	r.sums[e.bucket].xor(now)
	e.hash = now
}

// settle takes both steps, as far as they are due.
func (r *Replica) settle() {
	if !r.era.known() || len(r.waiting) == 0 {
		return
	}
	low := uint64(math.MaxUint64)
	for _, p := range r.peers {
		low = min(low, p.exchanged)
	}
	for k, e := range r.waiting {
		if e.settled == 0 && e.since <= low {
			r.seq++
			e.settled = r.seq
			r.rehash(k, e)
		}
		if e.settled > 0 && r.shown(e) && r.passed(k, e) {
			r.drop(k, e, e.old)
		}
	}
}

// shown reports whether every other member has shown since that it has nothing unsettled
// of what may be dropped.
func (r *Replica) shown(e *entry) bool {
	for _, p := range r.peers {
		if p.clean[e.bucket] < e.settled && !r.cfg.without.steps {
			return false
		}
	}
	return true
}

// passed reports whether the lease table knows of the grants of a dead key's tokens: the
// door looks there, once the key is gone.
func (r *Replica) passed(k checkpoints.Key, e *entry) bool {
	if !e.dead {
		return true
	}
	var greatest tokens.Token
	for _, v := range r.store.State(k).Versions {
		greatest = max(greatest, v.Value.Token)
	}
	return greatest == 0 || r.cfg.TokenIssued(k.Lease, greatest)
}

// drop drops some of what may be dropped. The hash stays as it is.
func (r *Replica) drop(k checkpoints.Key, e *entry, gone vclock.Context) {
	s := r.store.State(k)
	left := checkpoints.State{Context: s.Context.Minus(gone)}
	for _, v := range s.Versions {
		if !gone.Has(v.Dot) {
			left.Versions = append(left.Versions, v)
		}
	}
	for i := range gone.All() {
		if r.era.ended(i.Actor) {
			r.dropped[i.Actor] = true
		}
	}
	r.store.Replace(k, left)
	r.cfg.Dropped(k)
	if left.IsZero() {
		r.sums[e.bucket].xor(e.hash)
		delete(r.buckets[e.bucket], k)
		delete(r.waiting, k)
		return
	}
	if e.old = e.old.Minus(gone); e.old.IsEmpty() {
		e.settled = 0
		delete(r.waiting, k)
	}
}

// take joins what another member has sent of a key.
func (r *Replica) take(from *peer, c carried) {
	e := r.entry(c.Key)
	if e == nil && isDead(c.State) && (c.Settled || r.cfg.without.lacking) {
		return // this member had it, and has dropped it since
	}
	if e != nil && e.settled > 0 && r.era.actors[from.actor] && c.Extent == whole {
		// What is settled the other had. If it has it no longer, it has seen that all
		// have settled it.
		if gone := e.old.Minus(c.State.Context); !gone.IsEmpty() {
			r.drop(c.Key, e, gone)
		}
	}
	r.store.Join(c.Key, c.State)
}
