package checkpointsync

import (
	"cmp"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Watermark identifies the latest write to a key that is recorded in the arbiter. A read is complete
// only if it finds that write or a later one. The zero value means that none is recorded.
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

// reachedBy reports whether v has the recorded write or a later one.
func (w Watermark) reachedBy(v checkpoints.View) bool {
	if v.Winner == nil {
		return w.Token == 0 || w.Deleted // a tombstone may have been compacted
	}
	found := v.Winner.Value
	return w.Compare(Watermark{Token: found.Token, N: found.N, Writer: found.Writer}) <= 0
}

// Record is the result of loading a key's watermark from the arbiter.
type Record struct {
	Watermark
	Damaged     bool
	Unavailable bool // the arbiter did not respond
}

// ArbiterName stands for the arbiter in lists of missing members. It is not a valid member name.
const ArbiterName = "the arbiter"

// readOutcome is the state of a complete read.
type readOutcome int

const (
	readWaiting readOutcome = iota
	readComplete
	readLost         // every member responded, and none has the recorded write
	readNeedsArbiter // further responses cannot complete it
)

// outcome combines the responses to d with its watermark.
func (r *Replica) outcome(d *pendingRead) readOutcome {
	record, quorum := d.record, r.isComplete(d)
	view := checkpoints.NewView(d.key, r.state(d))
	switch {
	case !r.member:
	case !r.cfg.rules.On(rules.ReadWatermark), record == nil:
		if quorum {
			return readComplete
		}
	case record.Unavailable:
		if !r.Durable() && r.connectedResponded(d) {
			return readNeedsArbiter
		}
		if r.cfg.rules.On(rules.ReadEachSite) && !r.meetsEachSite(d) {
			return readWaiting // one site may have confirmed a write alone
		}
		if r.Durable() && quorum {
			return readComplete
		}
	case record.Damaged || !record.reachedBy(view):
		if r.countsSelf() && !slices.ContainsFunc(r.sortedPeers, func(p *peer) bool { return !r.counts(d.queryFor(p)) }) {
			return readLost
		}
	case quorum:
		return readComplete
	case !r.durable && r.connectedResponded(d) && (record.Exact || record.Token == 0 && view.Winner == nil):
		// While this member has no disk, the watermark proves what too few synced members cannot.
		return readComplete
	}
	return readWaiting
}

// siteQuorum returns how many members of a site must store a write that is confirmed only there.
func siteQuorum(members int) int { return min(members, 2) }

// countSite returns the number of members at a site, and how many of them match. The argument is
// nil for this member.
func (r *Replica) countSite(site string, match func(*peer) bool) (members, matching int) {
	for _, p := range append([]*peer{nil}, r.sortedPeers...) {
		if p == nil && site == r.cfg.Self.Site || p != nil && p.Site == site {
			if members++; match(p) {
				matching++
			}
		}
	}
	return members, matching
}

// meetsEachSite reports whether the responses include every write that one site confirmed alone.
func (r *Replica) meetsEachSite(d *pendingRead) bool {
	sites := r.sites()
	for site := range sites {
		members, responded := r.countSite(site, func(p *peer) bool { return p == nil && r.countsSelf() || p != nil && r.counts(d.queryFor(p)) })
		if len(sites) == 2 && members-responded >= siteQuorum(members) {
			return false
		}
	}
	return true
}

// atOneSite reports whether c may be confirmed by this site alone. That needs a cluster of exactly
// two sites, because with more the loss of one does not prevent TwoSites.
func (r *Replica) atOneSite(c *pendingWrite) bool {
	connected := slices.ContainsFunc(r.remotePeers(), func(p *peer) bool { return p.connected })
	if c.want != peers.Auto || len(r.sites()) != 2 || connected && r.now.Before(c.oneSiteAt) {
		return false
	}
	members, acked := r.countSite(r.cfg.Self.Site, func(p *peer) bool { return p == nil || c.acked[p.ID] })
	return acked >= siteQuorum(members)
}

// Need says whether a write's watermark must be stored before the write is acknowledged.
type Need int

const (
	NotNeeded Need = iota
	Optional       // try once; it only detects losses that the confirmation does not cover
	Required
)

// Recorder decides which writes one member records in the arbiter. The zero value is ready to use.
// It is not safe for concurrent use.
type Recorder struct {
	last map[checkpoints.Key]lastWrite
}

type lastWrite struct {
	Watermark
	recorded bool // this write or one that it follows is in the arbiter
}

// maxRecorded limits the keys in a Recorder. Forgetting one costs an extra arbiter write.
const maxRecorded = 1 << 14

// Follows reports whether w directly follows a write for which the arbiter shows a live value. If
// all members store w, it needs no watermark: any copy that survives includes it.
func (c *Recorder) Follows(k checkpoints.Key, w Watermark) bool {
	next := c.last[k]
	next.N++
	return next.recorded && !w.Deleted && next.Watermark == w
}

// Need returns the need for the watermark of a write that has reached the given confirmation.
func (c *Recorder) Need(k checkpoints.Key, w Watermark, want, confirmed peers.Confirmation) Need {
	switch last := c.last[k]; {
	case w.Deleted, confirmed == peers.OneSite:
		return Required
	case w.Exact && want != peers.Local && (confirmed != peers.All || !c.Follows(k, w)):
		return Required
	case last.Token != w.Token || last.Deleted || last.Exact != w.Exact:
		return Optional
	}
	return NotNeeded
}

// Forget makes the next write of a key count as its first.
func (c *Recorder) Forget(k checkpoints.Key) { delete(c.last, k) }

// Finish notes an acknowledged write, and whether its watermark was stored.
func (c *Recorder) Finish(k checkpoints.Key, w Watermark, stored bool) {
	next := lastWrite{w, stored || c.Follows(k, w)}
	if c.last == nil || len(c.last) == maxRecorded {
		c.last = map[checkpoints.Key]lastWrite{}
	}
	c.last[k] = next
}
