package checkpointsync

import (
	"cmp"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Watermark identifies a write to a key. The arbiter stores one for each key, and a read is complete
// only if it finds that write or a later one. The zero value means that the key has none.
type Watermark struct {
	Token   tokens.Token
	N       uint64
	Writer  checkpoints.Writer
	Deleted bool
	// Exact means that every later confirmed write was stored by all members, so any copy that has
	// reached the watermark is current. It is set if some member has no disk.
	Exact bool
}

// Compare orders watermarks as checkpoints.Compare orders their versions.
func (w Watermark) Compare(o Watermark) int {
	return cmp.Or(cmp.Compare(w.Token, o.Token), cmp.Compare(w.N, o.N), slices.Compare(w.Writer[:], o.Writer[:]))
}

// reachedBy reports whether v has the watermark's write or a later one.
func (w Watermark) reachedBy(v checkpoints.View) bool {
	if v.Winner == nil {
		return w.Token == 0 || w.Deleted // a tombstone may have been compacted
	}
	found := v.Winner.Value
	return w.Compare(Watermark{Token: found.Token, N: found.N, Writer: found.Writer}) <= 0
}

// LoadedWatermark is the result of loading a key's watermark from the arbiter.
type LoadedWatermark struct {
	Watermark
	Damaged     bool
	Unavailable bool // the arbiter did not respond
	Paused      bool // it is Unavailable because a recovery pauses restores
}

// readOutcome is the state of a complete read.
type readOutcome int

const (
	readWaiting readOutcome = iota
	readComplete
	readLost         // every member responded, and none has the watermark's write
	readNeedsArbiter // further responses cannot complete it
)

// outcome combines the responses to d with its watermark.
func (r *Replica) outcome(d *pendingRead) readOutcome {
	watermark := d.watermark
	quorum := r.isComplete(d)
	view := checkpoints.NewView(d.key, r.state(d))
	switch {
	case !r.member:
	case !r.cfg.rules.On(rules.ReadWatermark), watermark == nil:
		if quorum {
			return readComplete
		}
	case watermark.Unavailable:
		if quorum && !r.cfg.rules.On(rules.ReadArbiter) {
			return readComplete
		}
		if r.connectedResponded(d) { // members that have lost their disks cannot tell what they had
			return readNeedsArbiter
		}
	case watermark.Damaged || !watermark.reachedBy(view):
		if r.allCount(d) {
			return readLost
		}
	case quorum:
		return readComplete
	case !r.durable && r.connectedResponded(d) && (watermark.Exact || watermark.Token == 0 && view.Winner == nil):
		// While this member has no disk, the watermark proves what too few synced members cannot.
		return readComplete
	}
	return readWaiting
}

// allCount reports whether every member has given d a response that counts.
func (r *Replica) allCount(d *pendingRead) bool {
	return r.countsSelf() && !slices.ContainsFunc(r.sortedPeers, func(p *peer) bool { return !r.counts(d.queryFor(p)) })
}

// minToken returns checkpoints.ReadResult.MinToken for an incomplete read that found view.
func (r *Replica) minToken(d *pendingRead, view checkpoints.View) tokens.Token {
	const anyToken = 1
	switch watermark := d.watermark; {
	case !r.cfg.rules.On(rules.ReadMinToken):
		return anyToken
	case !r.member:
		return 0
	case r.allCount(d) && view.Winner != nil: // only the arbiter has the N of a compacted delete
		return anyToken
	case watermark == nil, watermark.Unavailable, watermark.Damaged:
		return 0
	case watermark.reachedBy(view), r.isComplete(d):
		// All members had any confirmed write above the watermark, so these responses would include it.
		return anyToken
	default:
		return watermark.Token + 1 // the first confirmed write of each token is recorded
	}
}

// atOneSite reports whether c may be confirmed by this site alone, and has waited for the other.
func (r *Replica) atOneSite(c *pendingWrite) bool {
	connected := slices.ContainsFunc(r.remotePeers(), func(p *peer) bool { return p.connected })
	if connected && r.now.Before(c.oneSiteAt) {
		return false
	}
	return r.siteSuffices(c.want, func(p *peer) bool { return c.acked[p.ID] })
}

// siteSuffices reports whether this site has enough copies of a write to confirm it alone. That needs a
// cluster of exactly two sites, because with more the loss of one does not prevent TwoSites. Two members
// of the site must have the write, or its only member.
func (r *Replica) siteSuffices(want peers.Confirmation, hasWrite func(*peer) bool) bool {
	if want != peers.Auto || len(r.sites()) != 2 {
		return false
	}
	local := r.sites()[r.cfg.Self.Site]
	return len(local) == 0 || slices.ContainsFunc(local, hasWrite)
}
