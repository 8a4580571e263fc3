package topicsync

import (
	"iter"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// telling is a reader's batch in the making.
type telling struct {
	*Reader
	log   *log
	batch Batch
	most  int
	bytes int
	// here is what can be told and was not yet; unknown what was dropped since the reader has
	// looked, and what was found to be after that.
	here, unknown vclock.Context
	found         map[vclock.Dot]*topics.Message // what can be told, once something was looked for
}

func (t *telling) full() bool { return len(t.batch.Deliveries) >= t.most || t.bytes >= maxBatch }

// dropped tells what the reader has looked for and was got back, and what was held. It
// reports whether the log can be told next: not if there was no room, nor if more was dropped
// since the reader has looked.
func (t *telling) dropped() bool {
	l := t.log
	left := l.floor.Minus(t.position)
	if t.replica.broken.noFloors || left.IsEmpty() {
		return true
	}
	var held []vclock.Dot
	for _, m := range t.held {
		held = append(held, m.Dot)
	}
	t.here = l.has.Minus(l.floor).Union(l.lent.has).Union(vclock.Dots(held...)).Minus(t.position)
	t.unknown = left.Minus(t.here)
	for _, m := range l.lent.messages {
		if t.gone.Has(m.Dot) && !t.tell(m) {
			return false
		}
	}
	for _, m := range t.held {
		if !t.tell(m) {
			return false
		}
	}
	t.gone = vclock.Context{} // look again
	return l.floor.Minus(t.position).IsEmpty()
}

// tell tells m, and first what it is after, but not what is after unknown ones. It reports
// whether there was room. That is a depth-first search; it comes to each message once.
func (t *telling) tell(m *topics.Message) bool {
	if !t.here.Has(m.Dot) {
		return true
	}
	for path := []*topics.Message{m}; len(path) > 0; {
		if t.full() {
			return false
		}
		m := path[len(path)-1]
		t.here = t.here.Minus(vclock.Dots(m.Dot))
		if !meet(m.After, t.unknown).IsEmpty() {
			t.unknown = t.unknown.Union(vclock.Dots(m.Dot))
		} else if before := t.find(meet(m.After, t.here)); before != nil {
			path = append(path, before)
			continue
		} else {
			t.add(m)
		}
		path = path[:len(path)-1]
	}
	return true
}

// find returns the first message of some; nil: there is none.
func (t *telling) find(some vclock.Context) *topics.Message {
	if t.found == nil && !some.IsEmpty() {
		t.found = map[vclock.Dot]*topics.Message{}
		for m := range t.messages() {
			t.found[m.Dot] = m
		}
	}
	for i := range some.All() {
		if m := t.found[vclock.Dot{Actor: i.Actor, Counter: i.From}]; m != nil {
			return m
		}
	}
	return nil
}

// messages is all that can be told, some of it twice.
func (t *telling) messages() iter.Seq[*topics.Message] {
	return func(yield func(*topics.Message) bool) {
		for _, m := range t.log.lent.messages {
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

// kept tells what the log has, and reports whether that was all.
func (t *telling) kept() bool {
	records, place := t.log.from(t.next)
	for i, r := range records {
		if t.full() {
			return false
		}
		t.next = place + uint64(i) + 1
		t.add(r.Message)
	}
	return true
}

func (t *telling) add(m *topics.Message) {
	if t.position.Has(m.Dot) {
		return
	}
	broken := t.replica.broken
	again := !broken.noRepeats && t.log.repeats(m, t.position)
	t.position = broken.vector(t.position.Union(vclock.Dots(m.Dot)))
	if !again {
		t.batch.Deliveries = append(t.batch.Deliveries, Delivery{m, t.position})
		t.bytes += len(m.Payload)
	}
}
