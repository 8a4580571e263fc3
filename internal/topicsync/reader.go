package topicsync

import (
	"cmp"
	"slices"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// Reader reads a topic from a position. Calls must be serialized with calls to its Replica.
type Reader struct {
	replica   *Replica
	topic     string
	position  vclock.Context
	next      uint64            // position covers all records before this log index
	discarded vclock.Context    // unread dots that were below the floor at the last check
	held      []*topics.Message // the next retained messages at that time
	since     clock.Instant     // time of that check, or when waiting for peers began
	query     uint64            // first query since then; 0 if none
	queriedAt clock.Instant     // time of the latest query
}

// Delivery is a message and the reader's position after it.
type Delivery struct {
	Message  *topics.Message
	Position vclock.Context
}

// Batch is the result of one Read. Missed logically precedes Deliveries.
type Batch struct {
	// Missed holds the unread messages that no reachable member retains. They now count as seen.
	Missed     vclock.Context
	Deliveries []Delivery
	Position   vclock.Context // position after the batch
	More       bool           // more can be read immediately
	Blocked    bool           // waiting for peers; read again after Config.Changed fires
}

// Reader returns a reader that starts after from. The topic need not exist yet. Each message is
// delivered once, except that a retried message can repeat, with the same ID, if its first copy was
// discarded.
//
// Delivery is in causal order even if from has dots that this member lacks. Call Await first, so
// that duplicates of those messages are recognized.
func (r *Replica) Reader(topic string, from vclock.Context) *Reader {
	return &Reader{replica: r, topic: topic, position: from}
}

// Position returns the dots read so far.
func (d *Reader) Position() vclock.Context { return d.position }

// Read returns up to limit messages and about 256 KiB. It fetches locally discarded messages from
// peers, and reports them as missed only if no reachable peer retains them.
func (d *Reader) Read(limit int) Batch {
	l := d.replica.logs[d.topic]
	if l == nil {
		return Batch{Position: d.position}
	}
	if !d.prepare(l, limit) {
		l.backfill.readerBlocked = true
		return Batch{Position: d.position, Blocked: true}
	}
	t := batchBuilder{Reader: d, log: l, limit: limit}
	t.batch.Missed = d.discarded.Minus(l.backfill.has)
	d.position = d.position.Union(t.batch.Missed)
	t.batch.More = !t.addDiscarded() || !t.addRetained()
	t.batch.Position = d.position
	return t.batch
}

// queryInterval is how often a blocked reader queries the peers.
const queryInterval = time.Second

// seenByPeers reports whether every responsive peer retains or has discarded all of c. Any other
// peer may be about to receive some of it.
func (r *Replica) seenByPeers(topic string, c vclock.Context) bool {
	return !slices.ContainsFunc(r.sortedPeers, func(p *peer) bool {
		return p.connected && !p.unresponsive[topic] && (p.views[topic] == nil || !p.views[topic].has.Covers(c))
	})
}

// prepare reports whether each unread, discarded message is either backfilled or known to be lost.
// A peer that does not respond within peerTimeout is treated as unreachable.
func (d *Reader) prepare(l *log, limit int) bool {
	r := d.replica
	if r.broken.noFloors {
		return true
	}
	discarded := l.floor.Minus(d.position)
	if d.discarded = intersect(d.discarded, discarded); d.discarded.IsEmpty() {
		d.held = nil
	}
	if discarded.IsEmpty() {
		return true
	}
	if r.broken.noBackfill {
		d.discarded = discarded
		return true
	}
	if d.discarded.IsEmpty() {
		d.discarded, d.since, d.query = discarded, r.now, 0
		d.hold(l, limit)
	}
	l.backfill.touch(discarded, r.now)
	if d.awaitPeers(l) {
		return false
	}
	r.requestBackfill(l, r.fetchable(l, d.discarded))
	return r.fetchable(l, d.discarded).IsEmpty()
}

// awaitPeers reports whether the reader must wait for digests from peers.
func (d *Reader) awaitPeers(l *log) bool {
	r := d.replica
	if r.seenByPeers(l.topic, d.discarded) {
		d.query = 0 // a peer that connects later gets a full timeout
		return false
	}
	if d.query == 0 {
		d.since = r.now
	}
	if r.now.Sub(d.since) < peerTimeout {
		d.pollPeers(l)
		return true
	}
	for _, p := range r.sortedPeers { // do not wait for unresponsive peers again
		if p.connected && !p.hasResponded(l.topic, d.query) {
			p.unresponsive[l.topic] = true
		}
	}
	return false
}

func (d *Reader) pollPeers(l *log) {
	r := d.replica
	if d.query == 0 || r.now.Sub(d.queriedAt) >= queryInterval {
		d.query, d.queriedAt = cmp.Or(d.query, r.query(l)), r.now
	}
}

// hold pins the next messages while the reader waits for peers, so that it makes progress however
// fast the floor advances.
func (d *Reader) hold(l *log, limit int) {
	records, _ := l.from(d.next)
	bytes := 0
	for _, r := range records {
		if len(d.held) >= limit || bytes >= maxBatch {
			return
		}
		if !d.position.Has(r.Dot) {
			d.held = append(d.held, r.Message)
			bytes += len(r.Payload)
		}
	}
}
