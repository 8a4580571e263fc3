package checkpointsync

import (
	"cmp"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A complete read must return the last confirmed write of a key, or fail. Responses from a quorum,
// which is all sites but one, normally ensure that. They do not if the members that confirmed the
// write have lost their data, or if one site confirmed it alone. So the arbiter, the external store
// that all members share, keeps a small record of a recent write to each key: its watermark.
//
// This file decides what a read may conclude from the watermark and the members' responses. put.go
// decides when a write must raise the watermark.
//
// Writes are ranked by the writer's fencing token, and then by N, which a writer increases with each
// put. The winner is the highest that a read has found. A member counts toward a read only if it is
// synced, that is, has fetched the writes that were confirmed before it started.

// Watermark identifies a write to a key. The arbiter stores one for each key, and a read is complete
// only if it finds that write or a later one. The zero value means that the key has none.
type Watermark struct {
	// These fields are those of the write's checkpoints.Value.
	Token   tokens.Token
	N       uint64
	Writer  checkpoints.Writer
	Deleted bool

	// Exact means that every later confirmed write was stored by all members, so any copy that has
	// reached the watermark is current. It is set unless every member is known to have a disk.
	Exact bool
}

// Compare orders watermarks as checkpoints.Compare orders their versions.
func (w Watermark) Compare(o Watermark) int {
	return cmp.Or(cmp.Compare(w.Token, o.Token), cmp.Compare(w.N, o.N), slices.Compare(w.Writer[:], o.Writer[:]))
}

// isAbsent reports whether the arbiter has no record of the key. No write has the token 0.
func (w Watermark) isAbsent() bool { return w.Token == 0 }

// reachedBy reports whether v has the watermark's write or a later one.
func (w Watermark) reachedBy(v checkpoints.View) bool {
	if v.Winner == nil {
		return w.isAbsent() || w.Deleted // a tombstone may have been compacted
	}

	winner := v.Winner.Value
	return w.Compare(Watermark{Token: winner.Token, N: winner.N, Writer: winner.Writer}) <= 0
}

// LoadedWatermark is the result of loading a key's watermark from the arbiter.
type LoadedWatermark struct {
	Watermark
	Damaged     bool // the arbiter has a record, but it cannot be decoded
	Unavailable bool // the arbiter did not respond
	Paused      bool // it is Unavailable because a recovery pauses restores
}

// readOutcome is the state of a complete read.
type readOutcome int

const (
	readWaiting      readOutcome = iota // it needs more responses
	readComplete                        // it includes every confirmed write
	readLost                            // every member responded, and the watermark is unreached or damaged
	readNeedsArbiter                    // further responses cannot complete it
)

// outcome combines the responses to a read with its watermark.
func (r *Replica) outcome(read *pendingRead) readOutcome {
	if !r.member {
		return readWaiting
	}

	watermark := read.watermark
	quorum := r.hasQuorum(read)

	// Without an arbiter, the members' responses are all there is. rules.On is always true outside tests.
	if watermark == nil || !r.cfg.rules.On(rules.ReadWatermark) {
		if quorum {
			return readComplete
		}
		return readWaiting
	}

	// A quorum cannot stand in for the watermark, because members that have lost their disks cannot
	// tell what they had. The read still collects the responses that it can get.
	if watermark.Unavailable {
		if quorum && !r.cfg.rules.On(rules.ReadArbiter) {
			return readComplete
		}
		if r.connectedResponded(read) {
			return readNeedsArbiter
		}
		return readWaiting
	}

	// Any one member may have the recorded write, so it is lost only once all have responded.
	view := checkpoints.NewView(read.key, r.mergedState(read))
	if watermark.Damaged || !watermark.reachedBy(view) {
		if r.allCount(read) {
			return readLost
		}
		return readWaiting
	}

	if quorum {
		return readComplete
	}

	// A member without a disk is not synced after a restart, and cannot sync while the other site is
	// down. The watermark can then prove what too few synced members cannot. The view has reached it, so
	// if it is Exact, the view has every later confirmed write too. If there is neither a watermark nor a
	// value, no write was confirmed, because the first one raises the watermark.
	neverWritten := watermark.isAbsent() && view.Winner == nil
	viewIsCurrent := watermark.Exact || neverWritten
	if !r.durable && viewIsCurrent && r.connectedResponded(read) {
		return readComplete
	}
	return readWaiting
}

// allCount reports whether this member and the responses of all its peers count toward a read.
func (r *Replica) allCount(read *pendingRead) bool {
	uncounted := func(p *peer) bool { return !r.counts(read.queryFor(p)) }
	return r.countsSelf() && !slices.ContainsFunc(r.sortedPeers, uncounted)
}

// The extremes of checkpoints.ReadResult.MinToken.
const (
	noToken  tokens.Token = 0 // no writer can rely on the read
	anyToken tokens.Token = 1 // every writer can
)

// minToken returns checkpoints.ReadResult.MinToken for an incomplete read that found view.
//
// Writes with the same token are ordered by N, and a writer takes its next N from a read. If that
// read missed a confirmed write with the writer's token, the new write could rank below it and be
// ignored. minToken returns the lowest token for which the read has missed no such write.
func (r *Replica) minToken(read *pendingRead, view checkpoints.View) tokens.Token {
	if !r.cfg.rules.On(rules.ReadMinToken) {
		return anyToken
	}
	if !r.member {
		return noToken
	}

	// No member has a later write. That is not enough if there is no winner, because only the arbiter
	// has the N of a compacted delete.
	if r.allCount(read) && view.Winner != nil {
		return anyToken
	}

	watermark := read.watermark
	if watermark == nil || watermark.Unavailable || watermark.Damaged {
		return noToken
	}

	// All members had any confirmed write above the watermark, so these responses would include it.
	if watermark.reachedBy(view) || r.hasQuorum(read) {
		return anyToken
	}

	// The first confirmed write of each token raises the watermark, so higher tokens have none.
	return watermark.Token + 1
}
