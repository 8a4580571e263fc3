package topicsync

import (
	"iter"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// batchBuilder assembles the result of one Read.
type batchBuilder struct {
	*Reader
	log   *log
	batch Batch
	limit int
	bytes int
	// available holds the undelivered dots whose messages are in memory. unknown holds the dots
	// discarded since the reader's last check, and those found to depend on them.
	available, unknown vclock.Context
	byDot              map[vclock.Dot]*topics.Message // built lazily by find
}

func (t *batchBuilder) full() bool { return len(t.batch.Deliveries) >= t.limit || t.bytes >= maxBatch }

// addDiscarded adds the backfilled and held messages. It reports whether the log can follow, which
// is not the case if the batch is full or more was discarded since the reader's last check.
func (t *batchBuilder) addDiscarded() bool {
	l := t.log
	left := l.floor.Minus(t.position)
	if t.replica.broken.noFloors || left.IsEmpty() {
		return true
	}
	var held []vclock.Dot
	for _, m := range t.held {
		held = append(held, m.Dot)
	}
	t.available = l.has.Minus(l.floor).Union(l.backfill.has).Union(vclock.Dots(held...)).Minus(t.position)
	t.unknown = left.Minus(t.available)
	for _, m := range l.backfill.messages {
		if t.discarded.Has(m.Dot) && !t.addWithDependencies(m) {
			return false
		}
	}
	for _, m := range t.held {
		if !t.addWithDependencies(m) {
			return false
		}
	}
	t.discarded = vclock.Context{} // check again on the next Read
	return l.floor.Minus(t.position).IsEmpty()
}

// addWithDependencies adds m after its dependencies, in a depth-first search that visits each
// message once. It skips messages that depend on unknown dots. It returns false if the batch is
// full.
func (t *batchBuilder) addWithDependencies(m *topics.Message) bool {
	if !t.available.Has(m.Dot) {
		return true
	}
	for path := []*topics.Message{m}; len(path) > 0; {
		if t.full() {
			return false
		}
		m := path[len(path)-1]
		t.available = t.available.Minus(vclock.Dots(m.Dot))
		if !intersect(m.After, t.unknown).IsEmpty() {
			t.unknown = t.unknown.Union(vclock.Dots(m.Dot))
		} else if before := t.find(intersect(m.After, t.available)); before != nil {
			path = append(path, before)
			continue
		} else {
			t.add(m)
		}
		path = path[:len(path)-1]
	}
	return true
}

// find returns an available message from dots, or nil.
func (t *batchBuilder) find(dots vclock.Context) *topics.Message {
	if t.byDot == nil && !dots.IsEmpty() {
		t.byDot = map[vclock.Dot]*topics.Message{}
		for m := range t.messages() {
			t.byDot[m.Dot] = m
		}
	}
	for i := range dots.All() {
		if m := t.byDot[vclock.Dot{Actor: i.Actor, Counter: i.From}]; m != nil {
			return m
		}
	}
	return nil
}

// messages iterates over all messages in memory, possibly with duplicates.
func (t *batchBuilder) messages() iter.Seq[*topics.Message] {
	return func(yield func(*topics.Message) bool) {
		for _, m := range t.log.backfill.messages {
			if !yield(m) {
				return
			}
		}
		for _, m := range t.held {
			if !yield(m) {
				return
			}
		}
		for _, r := range t.log.records {
			if !yield(r.Message) {
				return
			}
		}
	}
}

// addRetained adds messages from the log and reports whether it reached the end.
func (t *batchBuilder) addRetained() bool {
	records, index := t.log.from(t.next)
	for i, r := range records {
		if t.full() {
			return false
		}
		t.next = index + uint64(i) + 1
		t.add(r.Message)
	}
	return true
}

func (t *batchBuilder) add(m *topics.Message) {
	if t.position.Has(m.Dot) {
		return
	}
	broken := t.replica.broken
	duplicate := !broken.noDedup && t.log.isDuplicate(m, t.position)
	t.position = broken.vector(t.position.Union(vclock.Dots(m.Dot)))
	if !duplicate {
		t.batch.Deliveries = append(t.batch.Deliveries, Delivery{m, t.position})
		t.bytes += len(m.Payload)
	}
}
