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
	mark, quorum := d.watermark, r.isComplete(d)
	view := checkpoints.NewView(d.key, r.state(d))
	switch {
	case !r.member:
	case !r.cfg.rules.On(rules.ReadWatermark), mark == nil:
		if quorum {
			return readComplete
		}
	case mark.Unavailable:
		if !r.Durable() && r.connectedResponded(d) {
			return readNeedsArbiter
		}
		if r.cfg.rules.On(rules.ReadEachSite) && !r.meetsEachSite(d) {
			return readWaiting // one site may have confirmed a write alone
		}
		if r.Durable() && quorum {
			return readComplete
		}
	case mark.Damaged || !mark.reachedBy(view):
		if r.countsSelf() && !slices.ContainsFunc(r.sortedPeers, func(p *peer) bool {
			return !r.counts(d.queryFor(p))
		}) {
			return readLost
		}
	case quorum:
		return readComplete
	case !r.durable && r.connectedResponded(d) && (mark.Exact || mark.Token == 0 && view.Winner == nil):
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
		members, responded := r.countSite(site, func(p *peer) bool {
			return p == nil && r.countsSelf() || p != nil && r.counts(d.queryFor(p))
		})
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
