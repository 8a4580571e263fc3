package checkpointsync

import (
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A state that is too large for one message is sent in parts. Each part is a delta state (Almeida,
// Shoker and Baquero, "Delta State Replicated Data Types", 2018). Its context covers only its own
// versions, so it cannot replace those of another part. The last part carries the rest of the
// context, so old versions disappear only after their replacements arrive. Together the parts cover
// the state at the time the last one was built.

// maxPart limits the version bytes in a part. A part always has room for one version.
const maxPart = 4 << 20

// extent is how much of a state a message carries.
type extent byte

const (
	whole extent = iota
	part         // more parts follow
	last         // the final part
)

// sendQueue holds keys to send in order, whole or in parts.
type sendQueue struct {
	keys []checkpoints.Key
	sent vclock.Context // versions of the first key that were already sent
}

// next returns the next part of the first key. Its State is zero if the key was compacted.
func (s *sendQueue) next(r *Replica) keyState { return r.nextPart(s.keys[0], s.sent) }

// markSent records that c was sent, and reports whether it completed the key.
func (s *sendQueue) markSent(c keyState) bool {
	if c.Extent == part {
		s.sent = s.sent.Union(c.State.Context)
		return false
	}
	s.keys = s.keys[1:]
	s.sent = vclock.Context{}
	return true
}

// nextPart returns the whole state of k if it fits, and otherwise the part that follows sent.
func (r *Replica) nextPart(k checkpoints.Key, sent vclock.Context) keyState {
	s := r.store.State(k)
	if sent.IsEmpty() && versionBytes(s) <= uint64(r.cfg.part) && len(s.Versions) <= maxSiblings {
		e := r.tracker.entry(k)
		return keyState{Key: k, Stable: e == nil || e.isStable(), State: s}
	}
	piece, rest := split(s, sent, r.cfg.part)
	if rest {
		return keyState{Key: k, Extent: part, State: piece}
	}
	return keyState{Key: k, Extent: last, State: piece}
}

// split returns the part of s that follows sent, and whether more parts remain.
func split(s checkpoints.State, sent vclock.Context, limit int) (piece checkpoints.State, rest bool) {
	size := 0
	var here, before []vclock.Dot
	for _, v := range s.Versions {
		if sent.Has(v.Dot) {
			before = append(before, v.Dot)
			continue
		}
		size += versionCost + len(v.Value.Data)
		if n := len(piece.Versions); n > 0 && (size > limit || n == maxSiblings) {
			return checkpoints.State{Context: vclock.Dots(here...), Versions: piece.Versions}, true
		}
		piece.Versions, here = append(piece.Versions, v), append(here, v.Dot)
	}

	piece.Context = s.Context.Minus(vclock.Dots(before...))
	return piece, false
}
