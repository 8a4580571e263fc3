package topicsync

import (
	"slices"
	"unsafe"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// log holds one topic's retained messages in causal order, and the dots of discarded ones.
type log struct {
	topic   string
	limits  topics.Limits
	records []record
	base    uint64         // index of records[0]
	saved   uint64         // index after the last record that TakeUnsaved returned
	has     vclock.Context // all dots appended or marked as seen; causally closed
	floor   vclock.Context // dots in has that are not in records
	counter uint64         // counter of the last local dot
	bytes   uint64
	ids     map[topics.ID][]vclock.Dot // dots in records; a retried message can have several
	version uint64                     // incremented on every change
	waiters int

	actors     map[vclock.Actor]int // number of records by actor; nil without Config.Compact
	compaction compaction
	compacted  vclock.Context // dots that recent rounds have removed from has

	catchUp
	backfill backfill
}

type record struct {
	*topics.Message
	since clock.Instant // when a member first accepted it, ignoring network delay
}

func newLog(topic string, b topics.Limits, compact bool) *log {
	l := &log{topic: topic, limits: b, ids: map[topics.ID][]vclock.Dot{}}
	if compact {
		l.actors = map[vclock.Actor]int{}
	}
	return l
}

// append adds a message. l.has must cover m.After.
func (l *log) append(m *topics.Message, since clock.Instant) {
	l.records = append(l.records, record{m, since})
	l.has = l.has.Union(vclock.Dots(m.Dot))
	l.bytes += size(m)
	l.countActor(m.Dot.Actor, 1)
	if !m.ID.IsZero() {
		l.ids[m.ID] = append(l.ids[m.ID], m.Dot)
	}
	l.version++
}

// trim discards the oldest messages that exceed the limits, and reports whether there were any.
// Every prefix of the log is causally closed, so the floor is too.
func (l *log) trim(now clock.Instant) bool {
	return l.discardWhile(func(oldest record) bool {
		left := len(l.records)
		exceeded := left > l.limits.Messages || l.bytes > l.limits.Bytes || len(l.actors) > maxRetainedActors
		return exceeded && left > 1 || now.Sub(oldest.since) > l.limits.Age
	})
}

// discardWhile moves the oldest message to the floor while it matches, and reports whether any did.
func (l *log) discardWhile(match func(oldest record) bool) bool {
	var discarded []vclock.Dot
	for len(l.records) > 0 && match(l.records[0]) {
		m := l.records[0].Message
		l.records[0] = record{}
		l.records = l.records[1:]
		l.base++

		l.bytes -= size(m)
		removeID(l.ids, m)
		l.countActor(m.Dot.Actor, -1)
		discarded = append(discarded, m.Dot)
	}
	if len(discarded) == 0 {
		return false
	}

	if len(l.records) == 0 {
		l.records = nil // free the backing array
	}

	l.floor = l.floor.Union(vclock.Dots(discarded...))
	l.version++
	return true
}

func (l *log) countActor(a vclock.Actor, delta int) {
	if l.actors == nil {
		return
	}

	l.actors[a] += delta
	if l.actors[a] == 0 {
		delete(l.actors, a)
	}
}

func removeID(ids map[topics.ID][]vclock.Dot, m *topics.Message) {
	left := slices.DeleteFunc(ids[m.ID], func(d vclock.Dot) bool { return d == m.Dot })
	if len(left) == 0 {
		delete(ids, m.ID)
		return
	}
	ids[m.ID] = left
}

// evictedBy returns the number of bytes that appending m would discard.
func (l *log) evictedBy(m *topics.Message) (bytes uint64) {
	for i, r := range l.records {
		left := len(l.records) + 1 - i
		if left <= l.limits.Messages && l.bytes+size(m)-bytes <= l.limits.Bytes {
			break
		}
		bytes += size(r.Message)
	}
	return bytes
}

// markSeen adds lost dots to the floor.
func (l *log) markSeen(discarded vclock.Context) {
	l.has = l.has.Union(discarded)
	l.floor = l.floor.Union(discarded)
	l.version++
}

// from returns the retained records at or after index, and the index of the first one.
func (l *log) from(index uint64) ([]record, uint64) {
	index = max(index, l.base)
	return l.records[min(index-l.base, uint64(len(l.records))):], index
}

// end returns the index after the last record.
func (l *log) end() uint64 { return l.base + uint64(len(l.records)) }

// isDuplicate reports whether position contains any copy of m.
func (l *log) isDuplicate(m *topics.Message, position vclock.Context) bool {
	return slices.ContainsFunc(l.ids[m.ID], position.Has) || slices.ContainsFunc(l.backfill.ids[m.ID], position.Has)
}

// lookup returns the dot of a retained message with the given ID.
func (l *log) lookup(id topics.ID) (vclock.Dot, bool) {
	if dots := l.ids[id]; !id.IsZero() && len(dots) > 0 {
		return dots[0], true
	}
	return vclock.Dot{}, false
}

// overhead is the approximate memory cost of a message, excluding its payload and After.
const overhead = 256

// size returns the number of bytes that m counts against the limits.
func size(m *topics.Message) uint64 {
	return uint64(overhead + len(m.Payload) + m.After.Len()*int(unsafe.Sizeof(vclock.Interval{})))
}
