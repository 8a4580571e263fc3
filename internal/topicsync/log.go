package topicsync

import (
	"slices"
	"unsafe"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// log is what one member has of a topic: messages in an order that causality allows,
// and the dots of those that are gone.
type log struct {
	topic   string
	bounds  topics.Limits
	records []record
	base    uint64         // the place of records[0]: how many were dropped before it
	has     vclock.Context // every dot that was ever joined or counts as seen; causally closed
	floor   vclock.Context // those of them that are not in records
	counter uint64         // of the last own dot
	bytes   uint64
	ids     map[topics.ID][]vclock.Dot // of records; a message that was published again has several
	version uint64                     // counts changes
	waits   int                        // how many there are for it

	catchUp
	lent lent
}

type record struct {
	*topics.Message
	since clock.Instant // when a member took it, as far as the time on the wire is left out
}

func newLog(topic string, b topics.Limits) *log {
	return &log{topic: topic, bounds: b, ids: map[topics.ID][]vclock.Dot{}}
}

// append takes a message; has covers its After.
func (l *log) append(m *topics.Message, since clock.Instant) {
	l.records = append(l.records, record{m, since})
	l.has = l.has.Union(vclock.Dots(m.Dot))
	l.bytes += size(m)
	if !m.ID.IsZero() {
		l.ids[m.ID] = append(l.ids[m.ID], m.Dot)
	}
	l.version++
}

// trim drops from the front what exceeds the bounds. The front is causally closed, and
// so the floor is.
func (l *log) trim(now clock.Instant) bool {
	n := 0
	var gone []vclock.Dot
	for left := len(l.records); left > 0; left-- {
		r := l.records[n]
		over := left > 1 && (left > l.bounds.Messages || l.bytes > l.bounds.Bytes)
		if !over && now.Sub(r.since) <= l.bounds.Age {
			break
		}
		l.bytes -= size(r.Message)
		forget(l.ids, r.Message)
		gone = append(gone, r.Dot)
		l.records[n] = record{}
		n++
	}
	if n == 0 {
		return false
	}
	if l.records = l.records[n:]; len(l.records) == 0 {
		l.records = nil // a topic of which only the floor is left is small
	}
	l.base += uint64(n)
	l.floor = l.floor.Union(vclock.Dots(gone...))
	l.version++
	return true
}

// forget takes a message out of ids.
func forget(ids map[topics.ID][]vclock.Dot, m *topics.Message) {
	left := slices.DeleteFunc(ids[m.ID], func(d vclock.Dot) bool { return d == m.Dot })
	if len(left) == 0 {
		delete(ids, m.ID)
		return
	}
	ids[m.ID] = left
}

// goes is the size of what goes out of the log for m.
func (l *log) goes(m *topics.Message) (bytes uint64) {
	for i, r := range l.records {
		left := len(l.records) + 1 - i
		if left <= l.bounds.Messages && l.bytes+size(m)-bytes <= l.bounds.Bytes {
			break
		}
		bytes += size(r.Message)
	}
	return bytes
}

// take lets dots that nobody keeps count as seen.
func (l *log) take(gone vclock.Context) {
	l.has = l.has.Union(gone)
	l.floor = l.floor.Union(gone)
	l.version++
}

// from returns the records from a place on, and the place of the first of them.
func (l *log) from(place uint64) ([]record, uint64) {
	place = max(place, l.base)
	return l.records[min(place-l.base, uint64(len(l.records))):], place
}

// end is the place after the last record.
func (l *log) end() uint64 { return l.base + uint64(len(l.records)) }

// repeats reports whether m is in a position, under whichever dot.
func (l *log) repeats(m *topics.Message, position vclock.Context) bool {
	return slices.ContainsFunc(l.ids[m.ID], position.Has) || slices.ContainsFunc(l.lent.ids[m.ID], position.Has)
}

// copy is the dot of a kept message with that id.
func (l *log) copy(id topics.ID) (vclock.Dot, bool) {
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
