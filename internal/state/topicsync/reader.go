package topicsync

import (
	"cmp"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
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
	round     uint64            // of the last compaction applied to position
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
// Delivery is in causal order even if from has dots that this member lacks. Call Verify first, so
// that duplicates of those messages are recognized.
func (r *Replica) Reader(topic string, from vclock.Context) *Reader {
	return &Reader{replica: r, topic: topic, position: from}
}

// Position returns the dots read so far.
func (rd *Reader) Position() vclock.Context { return rd.position }

// Verify is like Await for the reader's position. If every member lacks some of its messages, they
// were lost in a crash, possibly with unread ones. Verify then removes them from the position and
// passes them to done. After an error, a later call can still find such messages.
func (rd *Reader) Verify(deadline clock.Instant, done func(lost vclock.Context, err error)) {
	r := rd.replica
	r.Await(rd.topic, rd.position, deadline, func(err error) {
		if r.rules.On(rules.TopicLoss) && err != nil {
			done(vclock.Context{}, err)
			return
		}
		lost := r.log(rd.topic).unknown(rd.position)
		if !lost.IsEmpty() && !r.member { // the peer list may be incomplete
			done(vclock.Context{}, &peers.BehindError{})
			return
		}
		rd.position = rd.position.Minus(lost)
		done(lost, nil)
	})
}

// Read returns up to limit messages and about 256 KiB. It fetches locally discarded messages from
// peers, and reports them as missed only if no reachable peer retains them.
func (rd *Reader) Read(limit int) Batch {
	l := rd.replica.logs[rd.topic]
	if l == nil {
		return Batch{Position: rd.position}
	}

	rd.compact(l)
	if !rd.prepare(l, limit) {
		l.backfill.readerBlocked = true
		return Batch{Position: rd.position, Blocked: true}
	}

	t := batchBuilder{Reader: rd, log: l, limit: limit}
	t.batch.Missed = rd.discarded.Minus(l.backfill.has)
	rd.position = rd.position.Union(t.batch.Missed)
	t.batch.More = !t.addDiscarded() || !t.addRetained()
	t.batch.Position = rd.position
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
func (rd *Reader) prepare(l *log, limit int) bool {
	r := rd.replica
	if !r.rules.On(rules.TopicFloors) {
		return true
	}

	discarded := l.floor.Minus(rd.position)
	rd.discarded = intersect(rd.discarded, discarded)
	if rd.discarded.IsEmpty() {
		rd.held = nil
	}
	if discarded.IsEmpty() {
		return true
	}
	if !r.rules.On(rules.TopicBackfill) {
		rd.discarded = discarded
		return true
	}
	if rd.discarded.IsEmpty() {
		rd.discarded = discarded
		rd.since = r.now
		rd.query = 0
		rd.hold(l, limit)
	}

	l.backfill.touch(discarded, r.now)
	if rd.awaitPeers(l) {
		return false
	}

	r.requestBackfill(l, r.fetchable(l, rd.discarded))
	return r.fetchable(l, rd.discarded).IsEmpty()
}

// awaitPeers reports whether the reader must wait for digests from peers.
func (rd *Reader) awaitPeers(l *log) bool {
	r := rd.replica
	if r.seenByPeers(l.topic, rd.discarded) {
		rd.query = 0 // a peer that connects later gets a full timeout
		return false
	}
	if rd.query == 0 {
		rd.since = r.now
	}
	if r.now.Sub(rd.since) < peerTimeout {
		rd.pollPeers(l)
		return true
	}

	for _, p := range r.sortedPeers { // do not wait for unresponsive peers again
		if p.connected && !p.hasResponded(l.topic, rd.query) {
			p.unresponsive[l.topic] = true
		}
	}
	return false
}

func (rd *Reader) pollPeers(l *log) {
	r := rd.replica
	if rd.query == 0 || r.now.Sub(rd.queriedAt) >= queryInterval {
		rd.query = cmp.Or(rd.query, r.query(l))
		rd.queriedAt = r.now
	}
}

// hold pins the next messages while the reader waits for peers, so that it makes progress however
// fast the floor advances.
func (rd *Reader) hold(l *log, limit int) {
	records, _ := l.from(rd.next)
	bytes := 0
	for _, r := range records {
		if len(rd.held) >= limit || bytes >= maxBatch {
			return
		}
		if !rd.position.Has(r.Dot) {
			rd.held = append(rd.held, r.Message)
			bytes += len(r.Payload)
		}
	}
}
