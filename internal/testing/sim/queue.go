package sim

import "time"

// This file is the simulator's event loop. Whatever would be a message, a timer or a goroutine in a
// real cluster is a function that runs at a given simulated time. Events run in order of time, and
// then in the order in which they were scheduled, so a run is deterministic.
//
// An event can belong to a process. That is how crashes and pauses work: a crash drops the process's
// events, and a pause postpones them.

// Time is the true time since the start of a run. Simulated processes see only their own clocks.
type Time = time.Duration

// forever is later than the end of any run.
const forever = Time(time.Hour)

// processPart identifies a part of a process that can stall independently, like a goroutine.
type processPart uint8

const (
	driver   processPart = iota // runs the state machines; a client has no other part
	raftLoop                    // runs Raft
	batch                       // proposes client ops to Raft
	internal                    // proposes the node's own ops: imports and epoch bumps
	numParts
)

// process is what a node and a client have in common: they can crash and pause.
type process struct {
	generation  uint32                  // incremented by crashes and starts; older events are dropped
	pausedUntil [numParts]Time          // when each part resumes; a time in the past if it is running
	parked      [numParts][]parkedEvent // the events that became due during each part's pause
}

func (p *process) paused(part processPart, now Time) bool { return p.pausedUntil[part] > now }

type event struct {
	owner      *process    // nil if no crash or pause affects the event
	generation uint32      // the owner's, when the event was scheduled
	part       processPart // ignored without an owner
	do         func()
}

// parkedEvent is an event that a pause has postponed.
type parkedEvent struct {
	seq uint64 // its original heapItem.seq
	event
}

// queue is a binary min-heap of future events.
//
// Every event passes through it, so it is written for speed. The heap holds small items without
// pointers, which move without the garbage collector's write barriers. The events themselves stay
// in place in a separate slice.
type queue struct {
	heap   []heapItem
	events []event
	free   []int32 // unused indexes in events
	seq    uint64  // the last sequence number given out
}

type heapItem struct {
	at    Time
	seq   uint64 // breaks ties
	event int32  // index in queue.events
}

func (item heapItem) before(other heapItem) bool {
	if item.at != other.at {
		return item.at < other.at
	}
	return item.seq < other.seq
}

func (q *queue) push(at Time, seq uint64, e event) {
	item := heapItem{at: at, seq: seq, event: q.store(e)}
	q.heap = append(q.heap, item)

	// Move later parents down until the item's place is found.
	heap := q.heap
	i := len(heap) - 1
	for i > 0 {
		parent := (i - 1) / 2
		if !item.before(heap[parent]) {
			break
		}
		heap[i] = heap[parent]
		i = parent
	}
	heap[i] = item
}

// store puts e into q.events and returns its index.
func (q *queue) store(e event) int32 {
	if len(q.free) == 0 {
		q.events = append(q.events, e)
		return int32(len(q.events) - 1)
	}

	last := len(q.free) - 1
	index := q.free[last]
	q.free = q.free[:last]
	q.events[index] = e
	return index
}

// pop removes and returns the earliest event. The queue must not be empty.
func (q *queue) pop() (heapItem, event) {
	first := q.heap[0]
	size := len(q.heap) - 1
	last := q.heap[size]
	q.heap = q.heap[:size]

	// Move earlier children up into the gap until the last item's place is found.
	heap := q.heap
	i := 0
	for child := 1; child < size; child = 2*i + 1 {
		if child+1 < size && heap[child+1].before(heap[child]) {
			child++
		}
		if !heap[child].before(last) {
			break
		}
		heap[i] = heap[child]
		i = child
	}
	if size > 0 {
		heap[i] = last
	}

	e := q.events[first.event]
	q.events[first.event].do = nil // lets the closure be collected
	q.free = append(q.free, first.event)
	return first, e
}

// at schedules do at time t, or now if t has passed. The owner may be nil, for an event that no crash
// or pause affects. The part is then ignored.
func (s *Sim) at(t Time, owner *process, part processPart, do func()) {
	e := event{owner: owner, part: part, do: do}
	if owner != nil {
		e.generation = owner.generation
	}

	s.queue.seq++
	s.queue.push(max(t, s.now), s.queue.seq, e)
}

// after is like at, but takes a delay.
func (s *Sim) after(delay time.Duration, owner *process, part processPart, do func()) {
	s.at(s.now+delay, owner, part, do)
}

// runNext advances the time to the next event and runs it. It returns false if none is due by end.
func (s *Sim) runNext(end Time) bool {
	for len(s.queue.heap) > 0 && s.queue.heap[0].at <= end {
		item, e := s.queue.pop()
		s.now = item.at

		if owner := e.owner; owner != nil {
			if e.generation != owner.generation {
				continue // the process has crashed or started since
			}
			if owner.paused(e.part, s.now) {
				s.park(owner, item.seq, e)
				continue
			}
		}

		s.counts.Events++
		e.do()
		return true
	}
	return false
}

// park postpones an event until its part resumes.
func (s *Sim) park(p *process, seq uint64, e event) {
	p.parked[e.part] = append(p.parked[e.part], parkedEvent{seq: seq, event: e})

	// One call of unpark serves all events of the pause.
	if len(p.parked[e.part]) == 1 {
		s.scheduleUnpark(p, e.part)
	}
}

func (s *Sim) scheduleUnpark(p *process, part processPart) {
	s.at(p.pausedUntil[part], nil, driver, func() { s.unpark(p, part) })
}

// unpark returns a part's parked events to the queue. They run in the order in which they were
// scheduled, which need not be the order in which they became due.
func (s *Sim) unpark(p *process, part processPart) {
	waiting := p.parked[part]
	if len(waiting) == 0 {
		return
	}
	if p.paused(part, s.now) { // the pause was extended
		s.scheduleUnpark(p, part)
		return
	}

	p.parked[part] = nil
	for _, parked := range waiting {
		s.queue.push(s.now, parked.seq, parked.event)
	}
}

// resume ends the pause of the given parts, or of all parts if none is given.
func (s *Sim) resume(p *process, parts ...processPart) {
	if len(parts) == 0 {
		parts = []processPart{driver, raftLoop, batch, internal}
	}

	for _, part := range parts {
		p.pausedUntil[part] = 0
		s.unpark(p, part)
	}
}
