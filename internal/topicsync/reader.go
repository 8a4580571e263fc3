package topicsync

import (
	"cmp"
	"slices"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// Reader reads a topic at one member from a position on. It is the driver's, which calls
// it under the Replica's lock.
type Reader struct {
	replica  *Replica
	topic    string
	position vclock.Context
	next     uint64            // the place in the log up to which all is in position
	gone     vclock.Context    // what it lacked and was dropped here when it looked
	held     []*topics.Message // the next of the log, as it was then
	since    clock.Instant     // when it looked, or began to wait for others
	ask      uint64            // the first since then by which members are asked what they have; 0: none
	askedAt  clock.Instant     // the last time
}

// Delivery is a message and the position of a reader that has it.
type Delivery struct {
	Message  *topics.Message
	Position vclock.Context
}

// Batch is what a reader is told at a time: first what it missed, then messages.
type Batch struct {
	// Missed is exactly what was dropped here, no member in reach keeps, and the position
	// had not: it counts as seen from here on.
	Missed     vclock.Context
	Deliveries []Delivery
	Position   vclock.Context // after all of it
	More       bool           // there is more to read already
	Blocked    bool           // nothing is told before others have answered: read again when the topic has changed
}

// Reader returns a reader of a topic from a position on, whether or not there is such
// a topic yet. A message comes once: neither one whose dot is in the position, nor one
// that was published again and came under another dot. If that was dropped meanwhile,
// nobody knows that it was the same: then it comes again, recognisable by its ID.
//
// The position may have dots that this member lacks: what it has comes in causal order
// nonetheless. Await first, so as not to be told again what was published twice.
func (r *Replica) Reader(topic string, from vclock.Context) *Reader {
	return &Reader{replica: r, topic: topic, position: from}
}

// Position is what was read.
func (d *Reader) Position() vclock.Context { return d.position }

// Read returns the next messages, most of them at most and about maxBatch bytes. What was
// dropped here is got from who keeps it, and missed only where no member in reach does.
func (d *Reader) Read(most int) Batch {
	l := d.replica.logs[d.topic]
	if l == nil {
		return Batch{Position: d.position}
	}
	if !d.seek(l, most) {
		l.lent.awaited = true
		return Batch{Position: d.position, Blocked: true}
	}
	t := telling{Reader: d, log: l, most: most}
	t.batch.Missed = d.gone.Minus(l.lent.has)
	d.position = d.position.Union(t.batch.Missed)
	t.batch.More = !t.dropped() || !t.kept()
	t.batch.Position = d.position
	return t.batch
}

// askEvery is how often a reader has those members asked that it waits for.
const askEvery = time.Second

// judged reports whether each member in reach is known to keep or to have dropped all of c:
// one that has not may just be getting some.
func (r *Replica) judged(topic string, c vclock.Context) bool {
	return !slices.ContainsFunc(r.order, func(p *peer) bool {
		return p.connected && !p.late[topic] && (p.views[topic] == nil || !p.views[topic].has.Covers(c))
	})
}

// seek reports whether it is known what of the dropped ones nobody keeps, and the others
// are here. A member that does not answer for patience counts as out of reach.
func (d *Reader) seek(l *log, most int) bool {
	r := d.replica
	if r.broken.noFloors {
		return true
	}
	gone := l.floor.Minus(d.position)
	if d.gone = meet(d.gone, gone); d.gone.IsEmpty() {
		d.held = nil
	}
	if gone.IsEmpty() {
		return true
	}
	if r.broken.ownFloors {
		d.gone = gone
		return true
	}
	if d.gone.IsEmpty() {
		d.gone, d.since, d.ask = gone, r.now, 0
		d.hold(l, most)
	}
	l.lent.lacked(gone, r.now)
	if d.waits(l) {
		return false
	}
	r.borrow(l, r.elsewhere(l, d.gone))
	return r.elsewhere(l, d.gone).IsEmpty()
}

// waits reports whether others are to tell first what they have of what was dropped.
func (d *Reader) waits(l *log) bool {
	r := d.replica
	if r.judged(l.topic, d.gone) {
		d.ask = 0 // who comes into reach later has its own time
		return false
	}
	if d.ask == 0 {
		d.since = r.now
	}
	if r.now.Sub(d.since) < patience {
		d.inquire(l)
		return true
	}
	for _, p := range r.order { // who is silent is not waited for again
		if p.connected && !p.answers(l.topic, d.ask) {
			p.late[l.topic] = true
		}
	}
	return false
}

// inquire asks members in reach what they have, now and then.
func (d *Reader) inquire(l *log) {
	r := d.replica
	if d.ask == 0 || r.now.Sub(d.askedAt) >= askEvery {
		d.ask, d.askedAt = cmp.Or(d.ask, r.ask(l)), r.now
	}
}

// hold keeps the next messages until others have answered, so that a reader at the floor
// comes on, however fast that is.
func (d *Reader) hold(l *log, most int) {
	records, _ := l.from(d.next)
	bytes := 0
	for _, r := range records {
		if len(d.held) >= most || bytes >= maxBatch {
			return
		}
		if !d.position.Has(r.Dot) {
			d.held = append(d.held, r.Message)
			bytes += len(r.Payload)
		}
	}
}
