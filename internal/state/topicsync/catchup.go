package topicsync

import (
	"slices"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
)

// catchUp tracks the fetching of a topic's missing messages.
type catchUp struct {
	source      *peer         // peer of the current pull; nil if there is none
	pulledAt    clock.Instant // when the pull last made progress
	pullVersion uint64        // log version when the pull started
	pullQuery   uint64        // query sent with the pull
	lastQuery   uint64        // latest query sent to all peers; 0 if none
	lostQuery   uint64        // query that checks whether messages are lost; 0 if none
	lostQueryAt clock.Instant
}

// finishPull ends the current pull. An empty pull is not retried until something changes.
func (l *log) finishPull() {
	l.finishBackfill(l.source)
	if l.version == l.pullVersion {
		l.source.emptyPull[l.topic] = l.version + 1
	}
	l.source = nil
}

// startPull pulls messages that a peer retains and that the log or a reader needs.
//
// Messages that no connected peer retains are marked as seen after all peers have been queried. A
// disconnected member may still have them, but subscribers cannot wait forever. To preserve causal
// order they never enter this log later. Readers can still get them by backfill if that member
// reconnects.
func (r *Replica) startPull(l *log) {
	if l.backfill.readerBlocked {
		l.backfill.readerBlocked = false
		r.cfg.Changed(l.topic)
	}
	if l.source != nil {
		return
	}

	p := r.chooseSource(l)
	if p == nil {
		return
	}

	r.lastQueryID++
	l.source = p
	l.pulledAt = r.now
	l.pullVersion = l.version
	l.pullQuery = r.lastQueryID
	d := p.queueDigest(l.topic)
	d.want = true
	d.query = l.pullQuery
	r.prepareBackfill(l)
}

// chooseSource picks the peer to pull from, alternating between backfill and catch-up.
func (r *Replica) chooseSource(l *log) *peer {
	backfillPeer := r.backfillSource(l)
	if !r.skipLost(l) {
		return backfillPeer
	}
	source := r.catchUpSource(l)
	if source == nil || backfillPeer != nil && l.backfill.skipped {
		l.backfill.skipped = false
		return backfillPeer
	}
	l.backfill.skipped = backfillPeer != source
	return source
}

// skipLost marks lost messages as seen. It returns false while it is still waiting for peers.
func (r *Replica) skipLost(l *log) bool {
	discarded := r.lost(l)
	if discarded.IsEmpty() {
		l.lostQuery = 0
		return true
	}
	if l.lostQuery == 0 {
		l.lostQuery = r.query(l)
		l.lostQueryAt = r.now
	}
	if !r.lostQueryDone(l) {
		return false
	}

	l.markSeen(discarded)
	l.lostQuery = 0
	r.changed(l)
	return true
}

// lost returns the missing dots that a connected peer has discarded and none retains.
func (r *Replica) lost(l *log) vclock.Context {
	var kept, floor vclock.Context
	for _, p := range r.sortedPeers {
		if v := p.views[l.topic]; v != nil && p.connected {
			kept, floor = kept.Union(v.retained()), floor.Union(v.floor)
		}
	}
	return floor.Minus(l.has).Minus(kept)
}

// lostQueryDone reports whether every peer has responded to l.lostQuery or it has timed out.
func (r *Replica) lostQueryDone(l *log) bool {
	if r.now.Sub(l.lostQueryAt) >= peerTimeout {
		return true
	}
	return !slices.ContainsFunc(r.sortedPeers, func(p *peer) bool { return !p.hasResponded(l.topic, l.lostQuery) })
}

// hasResponded reports whether p is connected and has responded to the query.
func (p *peer) hasResponded(topic string, query uint64) bool {
	return p.connected && p.responded[topic] >= query
}

// catchUpSource returns a peer that retains missing messages, preferring the one that has discarded
// the fewest of them.
func (r *Replica) catchUpSource(l *log) (best *peer) {
	var fewest uint64
	for _, p := range r.sortedPeers {
		v := p.views[l.topic]
		if v == nil || !p.connected || p.emptyPull[l.topic] == l.version+1 || l.has.Covers(v.retained()) {
			continue
		}
		if n := v.floor.Minus(l.has).Count(); best == nil || n < fewest {
			best = p
			fewest = n
		}
	}
	return best
}

// query requests a current digest from every peer and returns the query ID. Disconnected peers are
// queried when they connect.
func (r *Replica) query(l *log) uint64 {
	r.lastQueryID++
	l.lastQuery = r.lastQueryID
	for _, p := range r.sortedPeers {
		if p.connected {
			p.queueDigest(l.topic).query = l.lastQuery
		}
	}
	return l.lastQuery
}
