package topicsync

import (
	"iter"

	"github.com/coordd/coordd/internal/protocol/rules"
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

func (b *batchBuilder) full() bool { return len(b.batch.Deliveries) >= b.limit || b.bytes >= maxBatch }

// addDiscarded adds the backfilled and held messages. It reports whether the log can follow, which
// is not the case if the batch is full or more was discarded since the reader's last check.
func (b *batchBuilder) addDiscarded() bool {
	l := b.log
	left := l.floor.Minus(b.position)
	if !b.replica.rules.On(rules.TopicFloors) || left.IsEmpty() {
		return true
	}

	var held []vclock.Dot
	for _, m := range b.held {
		held = append(held, m.Dot)
	}

	b.available = l.has.Minus(l.floor).Union(l.backfill.has).Union(vclock.Dots(held...)).Minus(b.position)
	b.unknown = left.Minus(b.available)
	for _, m := range l.backfill.messages {
		if b.discarded.Has(m.Dot) && !b.addWithDependencies(m) {
			return false
		}
	}

	for _, m := range b.held {
		if !b.addWithDependencies(m) {
			return false
		}
	}

	b.discarded = vclock.Context{} // check again on the next Read
	return l.floor.Minus(b.position).IsEmpty()
}

// addWithDependencies adds m after its dependencies, in a depth-first search that visits each
// message once. It skips messages that depend on unknown dots. It returns false if the batch is
// full.
func (b *batchBuilder) addWithDependencies(m *topics.Message) bool {
	if !b.available.Has(m.Dot) {
		return true
	}

	for path := []*topics.Message{m}; len(path) > 0; {
		if b.full() {
			return false
		}
		m := path[len(path)-1]
		b.available = b.available.Minus(vclock.Dots(m.Dot))
		if !intersect(m.After, b.unknown).IsEmpty() {
			b.unknown = b.unknown.Union(vclock.Dots(m.Dot))
		} else if before := b.find(intersect(m.After, b.available)); before != nil {
			path = append(path, before)
			continue
		} else {
			b.add(m)
		}
		path = path[:len(path)-1]
	}
	return true
}

// find returns an available message from dots, or nil.
func (b *batchBuilder) find(dots vclock.Context) *topics.Message {
	if b.byDot == nil && !dots.IsEmpty() {
		b.byDot = map[vclock.Dot]*topics.Message{}
		for m := range b.messages() {
			b.byDot[m.Dot] = m
		}
	}
	for i := range dots.All() {
		if m := b.byDot[vclock.Dot{Actor: i.Actor, Counter: i.From}]; m != nil {
			return m
		}
	}
	return nil
}

// messages iterates over all messages in memory, possibly with duplicates.
func (b *batchBuilder) messages() iter.Seq[*topics.Message] {
	return func(yield func(*topics.Message) bool) {
		for _, m := range b.log.backfill.messages {
			if !yield(m) {
				return
			}
		}
		for _, m := range b.held {
			if !yield(m) {
				return
			}
		}
		for _, r := range b.log.records {
			if !yield(r.Message) {
				return
			}
		}
	}
}

// addRetained adds messages from the log and reports whether it reached the end.
func (b *batchBuilder) addRetained() bool {
	records, index := b.log.from(b.next)
	for i, r := range records {
		if b.full() {
			return false
		}
		b.next = index + uint64(i) + 1
		b.add(r.Message)
	}
	return true
}

func (b *batchBuilder) add(m *topics.Message) {
	if b.position.Has(m.Dot) {
		return
	}
	duplicate := b.replica.rules.On(rules.TopicDeduplicate) && b.log.isDuplicate(m, b.position)
	b.position = b.position.Union(vclock.Dots(m.Dot))
	if !b.replica.rules.On(rules.TopicGaps) {
		b.position = fillGaps(b.position)
	}
	if !duplicate {
		b.batch.Deliveries = append(b.batch.Deliveries, Delivery{m, b.position})
		b.bytes += len(m.Payload)
	}
}

// fillGaps turns c into a plain version vector, which claims messages that were never read.
func fillGaps(c vclock.Context) vclock.Context {
	var filled []vclock.Interval
	for i := range c.All() {
		filled = append(filled, vclock.Interval{Actor: i.Actor, From: 1, To: i.To})
	}
	return vclock.NewContext(filled...)
}
