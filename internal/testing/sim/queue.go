package sim

import "time"

// Time is the true time since the start of a run. Simulated processes see only their own clocks.
type Time = time.Duration

// class identifies a part of a process that can stall independently, like a goroutine.
type class uint8

const (
	driver   class = iota // runs the state machines; a client has no other part
	raftLoop              // runs Raft
	batch                 // proposes client ops
	internal              // proposes imports and bumps
	classes
)

// process is a node or client, which can crash and pause.
type process struct {
	generation  uint32        // incremented by crashes and starts; older events are dropped
	pausedUntil [classes]Time // when each part resumes
	parked      [classes][]parked
}

// parked is an event deferred by a pause.
type parked struct {
	seq uint64
	event
}

type event struct {
	proc       *process // nil for events outside any process
	generation uint32
	part       class
	do         func()
}

// heapItem orders an event. It contains no pointers, so moving it needs no write barrier.
type heapItem struct {
	at    Time
	seq   uint64 // breaks ties
	event int32  // index in queue.events
}

func (t heapItem) before(u heapItem) bool { return t.at < u.at || t.at == u.at && t.seq < u.seq }

// queue is a min-heap of future events.
type queue struct {
	heap   []heapItem
	events []event
	free   []int32 // unused indexes in events
	seq    uint64
}

func (q *queue) push(at Time, seq uint64, e event) {
	var index int32
	if n := len(q.free); n > 0 {
		index = q.free[n-1]
		q.free = q.free[:n-1]
		q.events[index] = e
	} else {
		index = int32(len(q.events))
		q.events = append(q.events, e)
	}

	t := heapItem{at, seq, index}
	q.heap = append(q.heap, t)
	h := q.heap
	i := len(q.heap) - 1
	for i > 0 {
		up := (i - 1) / 2
		if !t.before(h[up]) {
			break
		}
		h[i] = h[up]
		i = up
	}

	h[i] = t
}

func (q *queue) pop() (heapItem, event) {
	h := q.heap
	first := h[0]
	n := len(h) - 1
	last := h[n]
	h = h[:n]
	q.heap = h
	i := 0
	for {
		down := 2*i + 1
		if down >= n {
			break
		}
		if down+1 < n && h[down+1].before(h[down]) {
			down++
		}
		if !h[down].before(last) {
			break
		}
		h[i] = h[down]
		i = down
	}
	if n > 0 {
		h[i] = last
	}

	e := q.events[first.event]
	q.events[first.event].do = nil
	q.free = append(q.free, first.event)
	return first, e
}

// at schedules do at time t.
func (s *Sim) at(t Time, proc *process, part class, do func()) {
	s.queue.seq++
	e := event{proc: proc, part: part, do: do}
	if proc != nil {
		e.generation = proc.generation
	}
	s.queue.push(max(t, s.now), s.queue.seq, e)
}

// after schedules do after a delay of d.
func (s *Sim) after(d time.Duration, proc *process, part class, do func()) {
	s.at(s.now+d, proc, part, do)
}

// step runs the next event. It returns false if none is due by end.
func (s *Sim) step(end Time) bool {
	for len(s.queue.heap) > 0 && s.queue.heap[0].at <= end {
		t, e := s.queue.pop()
		s.now = t.at
		if p := e.proc; p != nil {
			if e.generation != p.generation {
				continue
			}
			if p.pausedUntil[e.part] > s.now {
				s.park(p, t.seq, e)
				continue
			}
		}
		s.counts.Events++
		e.do()
		return true
	}
	return false
}

// park defers an event until its part resumes.
func (s *Sim) park(p *process, seq uint64, e event) {
	waiting := &p.parked[e.part]
	*waiting = append(*waiting, parked{seq, e})
	if len(*waiting) == 1 {
		s.at(p.pausedUntil[e.part], nil, driver, func() { s.unpark(p, e.part) })
	}
}

// unpark requeues the parked events in scheduling order, unless the pause was extended.
func (s *Sim) unpark(p *process, part class) {
	waiting := p.parked[part]
	switch {
	case len(waiting) == 0:
	case p.pausedUntil[part] > s.now:
		s.at(p.pausedUntil[part], nil, driver, func() { s.unpark(p, part) })
	default:
		p.parked[part] = nil
		for _, w := range waiting {
			s.queue.push(s.now, w.seq, w.event)
		}
	}
}

// resume ends the pause of the given parts, or of all parts if none is given.
func (s *Sim) resume(p *process, parts ...class) {
	if len(parts) == 0 {
		parts = []class{driver, raftLoop, batch, internal}
	}
	for _, part := range parts {
		p.pausedUntil[part] = 0
		s.unpark(p, part)
	}
}
