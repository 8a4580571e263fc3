package topicsync

import (
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock/topics"
)

// Topics returns the topics that have had a message, sorted by name.
func (r *Replica) Topics() []topics.Topic {
	var all []topics.Topic
	for _, name := range r.names() {
		if l := r.logs[name]; !l.has.IsEmpty() {
			all = append(all,
				topics.Topic{Name: name, Messages: len(l.records), Bytes: l.bytes, Has: l.has, Floor: l.floor})
		}
	}
	return all
}

// Bytes returns the size of the retained messages in unreserved topics.
func (r *Replica) Bytes() uint64 { return r.bytes }

// Synced reports whether this process has caught up with every member at the other sites, or with
// every peer in a single-site cluster. If not, it names the remaining members. Once true it stays
// true, because new and restarted members start empty. A node that was never a member is not
// synced.
func (r *Replica) Synced() (missing []string, ok bool) {
	if r.synced {
		return nil, true
	}
	for _, p := range r.remotePeers() {
		if !p.synced {
			missing = append(missing, p.Name)
		}
	}
	return missing, false
}

// CaughtUp reports whether a read that stops at the newest message can be trusted. If not, it names
// the peers that this member is waiting for.
//
// The member must be complete, and have fetched what each connected peer had when its stream opened.
// After it starts, it also gives all other peers peerTimeout to connect, because they may have
// messages that were only confirmed locally.
func (r *Replica) CaughtUp() (missing []string, ok bool) {
	starting := r.now.Sub(r.started) < peerTimeout
	for _, p := range r.sortedPeers {
		if p.connected && !p.caughtUp || !p.synced && (starting || !r.complete) {
			missing = append(missing, p.Name)
		}
	}
	return missing, r.complete && len(missing) == 0
}

// isComplete reports whether this member has every surviving message that was confirmed before it
// started. It must have fetched from all peers, or from so many intact members that the rest cannot
// have confirmed a message on their own.
func (r *Replica) isComplete() bool {
	var rest []string // sites
	if !r.intact() {
		rest = append(rest, r.cfg.Self.Site)
	}

	all := true
	multiSite := false
	for _, p := range r.sortedPeers {
		all = all && p.synced
		multiSite = multiSite || p.Site != r.cfg.Self.Site
		if !p.caughtUp || !p.intact {
			rest = append(rest, p.Site)
		}
	}
	if multiSite {
		rest = slices.Compact(rest)
	}
	return r.member && (all || len(rest) < 2)
}

// intact reports whether this member has every surviving message that its earlier runs confirmed.
func (r *Replica) intact() bool { return !r.rules.On(rules.TopicIntact) || r.restored || r.complete }

// remotePeers returns the peers at other sites, or all peers in a single-site cluster.
func (r *Replica) remotePeers() (all []*peer) {
	for _, p := range r.sortedPeers {
		if p.Site != r.cfg.Self.Site {
			all = append(all, p)
		}
	}
	if all == nil {
		return r.sortedPeers
	}
	return all
}

func (r *Replica) updateSynced() {
	for _, p := range r.sortedPeers {
		if p.initDone && !p.caughtUp && r.hasAll(p) {
			p.caughtUp = true
			p.synced = true
		}
	}
	unsynced := func(p *peer) bool { return !p.synced }
	r.synced = r.synced || r.member && !slices.ContainsFunc(r.remotePeers(), unsynced)
	r.complete = r.complete || r.isComplete()
}

func (r *Replica) hasAll(p *peer) bool {
	for name, v := range p.views {
		if l := r.logs[name]; !v.has.IsEmpty() && (l == nil || !l.has.Covers(v.has)) {
			return false
		}
	}
	return true
}
