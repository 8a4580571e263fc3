package topicsync

import (
	"time"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// Entry is a unit of storage: a topic's message at a log index or, if Message is nil, its header. A
// header replaces the previous one and deletes the messages below Index. A header with an empty
// Floor need not be kept.
type Entry struct {
	Topic   string
	Index   uint64
	Floor   vclock.Context // of a header
	Message *topics.Message
	Age     time.Duration // of a message
}

// TakeUnsaved returns the entries that bring the stored copy of a topic up to date, assuming that
// those of earlier calls are stored. Storing only a prefix of them leaves a valid log.
//
// Changes must be stored before the results of Next are sent and before a publish is acknowledged.
func (r *Replica) TakeUnsaved(topic string) []Entry {
	l := r.logs[topic]
	if l == nil {
		return []Entry{{Topic: topic}}
	}
	entries := []Entry{{Topic: topic, Index: l.base, Floor: l.floor}}
	records, index := l.from(l.saved)
	for i, m := range records {
		entries = append(entries,
			Entry{Topic: topic, Index: index + uint64(i), Message: m.Message, Age: r.withAge(m).age})
	}
	l.saved = l.end()
	return entries
}

// Restore loads stored entries. Each topic's entries must be in index order, after its header.
// intact means that an earlier run of this member stored them, as opposed to a new disk. Call Restore
// after the first Tick and before any other use. The next Tick applies the retention limits.
func (r *Replica) Restore(entries []Entry, intact bool) {
	r.restored = intact
	for _, e := range entries {
		l := r.log(e.Topic)
		if len(l.records) == 0 {
			l.base = e.Index
		}
		if e.Message != nil {
			before := l.bytes
			l.append(e.Message, r.now.Add(-e.Age))
			r.updateBytes(l, before)
		} else if r.rules.On(rules.TopicSavedFloor) {
			l.markSeen(e.Floor)
		}
		l.saved = l.end()
	}
}

// Discard deletes all topics after this node was removed from the cluster. It keeps counters and
// log indexes, so that neither is reused if the node joins again.
func (r *Replica) Discard() {
	r.bytes = 0
	r.synced = false
	r.complete = false
	r.restored = false
	for _, p := range r.sortedPeers {
		r.Disconnected(p.ID)
		*p = *newPeer(p.Member)
	}

	for _, name := range r.names() {
		l := r.logs[name]
		empty := newLog(name, l.limits, r.cfg.Compact)
		empty.base = l.end()
		empty.counter = l.counter
		empty.waiters = l.waiters
		*l = *empty
		r.changed(l)
	}

	r.advance()
}

// ParseMessage is the inverse of AppendMessage. The result does not alias b.
func ParseMessage(topic string, b []byte) (*topics.Message, error) {
	d := decoder{binenc.NewReader(b, ErrMalformed)}
	m := d.message(topic)
	return m, d.Finish()
}
