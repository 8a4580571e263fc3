package checkpointsync

import (
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A state that is too large for one message travels in parts. Each is a state of its own,
// a delta to be joined (Almeida, Shoker, Baquero: "Delta State Replicated Data Types", 2018):
// some versions with nothing but their dots for a context, and in the end the rest of
// the context. So no part counts a version of another part as replaced; and what was
// replaced goes only after all that has come in its place. Together they are at least the
// state as it was when the last one was made.

// maxPart bounds the versions of a part in bytes, but that each has one at least.
const maxPart = 4 << 20

// extent is how much of a state a message carries.
type extent byte

const (
	whole extent = iota
	part         // there are more to come
	last         // of several
)

// sending is keys that are to be sent one after the other, each at once or in parts.
type sending struct {
	keys []checkpoints.Key
	sent vclock.Context // the versions of the first key that are on their way
}

// next is what is to be sent of the first key. It is zero where the key was dropped.
func (s *sending) next(r *Replica) carried { return r.carry(s.keys[0], s.sent) }

// went notes that this was sent, and reports whether that was all of the key.
func (s *sending) went(c carried) bool {
	if c.Extent == part {
		s.sent = s.sent.Union(c.State.Context)
		return false
	}
	s.keys, s.sent = s.keys[1:], vclock.Context{}
	return true
}

// carry is a key as it is to be sent, or the next part of it, if some of its versions were
// sent already.
func (r *Replica) carry(k checkpoints.Key, sent vclock.Context) carried {
	s := r.store.State(k)
	if sent.IsEmpty() && weight(s) <= uint64(r.cfg.part) && len(s.Versions) <= maxSiblings {
		e := r.entry(k)
		return carried{Key: k, Settled: e == nil || e.calm(), State: s}
	}
	piece, rest := split(s, sent, r.cfg.part)
	if rest {
		return carried{Key: k, Extent: part, State: piece}
	}
	return carried{Key: k, Extent: last, State: piece}
}

// split is the next part of a state, of whose versions some were sent already, and whether
// there are more.
func split(s checkpoints.State, sent vclock.Context, most int) (piece checkpoints.State, rest bool) {
	size := 0
	var here, before []vclock.Dot
	for _, v := range s.Versions {
		if sent.Has(v.Dot) {
			before = append(before, v.Dot)
			continue
		}
		size += versionCost + len(v.Value.Data)
		if n := len(piece.Versions); n > 0 && (size > most || n == maxSiblings) {
			return checkpoints.State{Context: vclock.Dots(here...), Versions: piece.Versions}, true
		}
		piece.Versions, here = append(piece.Versions, v), append(here, v.Dot)
	}
	piece.Context = s.Context.Minus(vclock.Dots(before...))
	return piece, false
}
