package checkpointsync

import (
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Members replicate a key by sending its state: its versions, of which concurrent writes can leave
// many, and its context, the set of IDs (dots) of all writes seen. The receiver removes any version
// that is in the sender's context but not among its versions, because it has been replaced.
//
// A state that is too large for one message is sent in parts. Each part is a delta state (Almeida,
// Shoker and Baquero, "Delta State Replicated Data Types", 2018), which the receiver merges like any
// other. Its context covers only its own versions, so it cannot replace those of another part. The
// last part carries the rest of the context, so old versions disappear only after their replacements
// arrive.
//
// The sender keeps no copy of the state. It builds each part from the current one, so together the
// parts cover the state at the time the last one was built.
//
// For example, take the versions 4 and 5, with the context 1-5. The first part has version 4 and the
// context 4. The last has version 5, and the context 1-3 and 5, which removes the versions 1 to 3.

// maxPart limits the version bytes in a part. A part always has room for one version.
const maxPart = 4 << 20

// extent is how much of a state a message carries. Its values appear in messages.
type extent byte

const (
	extentWhole extent = iota // all of it
	extentPart                // more parts follow
	extentLast                // the final part
)

// sendQueue holds keys to send in order, whole or in parts.
type sendQueue struct {
	keys []checkpoints.Key
	sent vclock.Context // versions of the first key that were already sent
}

// next returns the next part of the first key, without advancing the queue. Its State is zero if the
// key was compacted.
func (q *sendQueue) next(r *Replica) keyState { return r.nextPart(q.keys[0], q.sent) }

// markSent advances the queue past ks, a result of next. It reports whether that completed the key.
func (q *sendQueue) markSent(ks keyState) bool {
	if ks.Extent == extentPart {
		q.sent = q.sent.Union(ks.State.Context)
		return false
	}

	q.keys = q.keys[1:]
	q.sent = vclock.Context{}
	return true
}

// nextPart returns the whole state of k if none of it was sent and it fits in a message. Otherwise it
// returns the part that follows the versions in sent.
func (r *Replica) nextPart(k checkpoints.Key, sent vclock.Context) keyState {
	state := r.store.State(k)
	fits := versionBytes(state) <= uint64(r.cfg.part) && len(state.Versions) <= maxSiblings
	if sent.IsEmpty() && fits {
		// Stable tells the peer that any garbage in the key, such as a delete, is known to be at every
		// member (see compact.go).
		e := r.tracker.entry(k)
		return keyState{Key: k, Extent: extentWhole, Stable: e == nil || !e.hasUnstableGarbage(), State: state}
	}

	part, more := split(state, sent, r.cfg.part)
	if more {
		return keyState{Key: k, Extent: extentPart, State: part}
	}
	return keyState{Key: k, Extent: extentLast, State: part}
}

// split returns the part of state that follows the versions in sent, and whether more parts remain.
// limit is the most version bytes in a part.
func split(state checkpoints.State, sent vclock.Context, limit int) (part checkpoints.State, more bool) {
	var (
		versions    []checkpoints.Version // of this part
		dots        []vclock.Dot          // of those versions
		size        int                   // of those versions
		earlierDots []vclock.Dot          // of the versions in earlier parts that the state still has
	)
	for _, v := range state.Versions {
		if sent.Has(v.Dot) {
			earlierDots = append(earlierDots, v.Dot)
			continue
		}

		size += versionCost + len(v.Value.Data)
		full := size > limit || len(versions) == maxSiblings
		if full && len(versions) > 0 {
			return checkpoints.State{Context: vclock.Dots(dots...), Versions: versions}, true
		}
		versions = append(versions, v)
		dots = append(dots, v.Dot)
	}

	// The last part must leave out the dots of the earlier ones, or it would remove their versions.
	context := state.Context.Minus(vclock.Dots(earlierDots...))
	return checkpoints.State{Context: context, Versions: versions}, false
}
