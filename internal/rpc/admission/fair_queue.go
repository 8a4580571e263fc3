package admission

import (
	"context"
	"hash/maphash"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
)

// fairQueue hands out slots for half of the CPUs. Sources take turns, so a flood delays only its own.
// They skip rounds after a long turn (Shreedhar and Varghese, "Efficient Fair Queuing Using Deficit
// Round Robin", 1995). It is safe for concurrent use.
type fairQueue struct {
	// maxTurn, if positive, is for turns that may block or start other goroutines. They end after that
	// time at the latest, and their slot then stays idle for as long as it was used.
	maxTurn time.Duration
	quantum time.Duration
	pause   func(turn time.Duration) time.Duration // if set, a slot stays idle at least that long after a turn

	slots *semaphore.Weighted
	idle  atomic.Int64 // nanoseconds that slots have yet to stay idle
	seed  maphash.Seed

	mu    sync.Mutex // guards the fields below, and flow.calls
	flows map[place]*flow
	// carried keeps flow.used while a place has no calls. It is hashed to bound its size. After a
	// collision, one call skips the rounds of another place's last turn.
	carried [queueBuckets]int64
}

// place says where a call waits. The backlogs of a source share its time.
type place struct{ source, backlog string }

// flow is the state of a source, or of one of its backlogs. It exists only while it has calls.
type flow struct {
	first *semaphore.Weighted // held by the call that waits on behalf of the flow
	used  atomic.Int64        // nanoseconds for which it has yet to skip rounds
	calls int                 // that wait or have a turn
}

func newFairQueue(maxTurn, quantum time.Duration) *fairQueue {
	slots := semaphore.NewWeighted(queueSlots())
	return &fairQueue{
		maxTurn: maxTurn, quantum: quantum, slots: slots, seed: maphash.MakeSeed(), flows: map[place]*flow{},
	}
}

// noBacklog is for work that a source has started, which it finishes before it starts more.
const noBacklog = ""

// join adds a call to the flow of p. The caller must pass the length of its turn to done, once.
func (q *fairQueue) join(p place) (f *flow, done func(used time.Duration)) {
	carried := &q.carried[maphash.Comparable(q.seed, p)%queueBuckets]
	q.mu.Lock()
	defer q.mu.Unlock()
	f = q.flows[p]
	if f == nil {
		f = &flow{first: semaphore.NewWeighted(1)}
		f.used.Store(*carried)
		q.flows[p], *carried = f, 0
	}

	f.calls++
	return f, func(used time.Duration) {
		q.mu.Lock()
		defer q.mu.Unlock()
		f.used.Add(int64(used))
		f.calls--
		if f.calls == 0 {
			*carried = f.used.Load()
			delete(q.flows, p)
		}
	}
}

// awaitSlot waits to be first in backlog, which may be nil, then first in source, and then for a slot.
func (q *fairQueue) awaitSlot(ctx context.Context, source, backlog *flow) error {
	backlogUsed := new(atomic.Int64)
	if backlog != nil {
		if err := backlog.first.Acquire(ctx, 1); err != nil {
			return err
		}
		defer backlog.first.Release(1)
		backlogUsed = &backlog.used
	}
	if err := q.acquire(ctx, source.first, backlogUsed); err != nil {
		return err
	}
	defer source.first.Release(1)
	return q.acquire(ctx, q.slots, &source.used)
}

// enter takes a slot until leave is first called. It fails if ctx ends first.
func (q *fairQueue) enter(ctx context.Context, p place) (leave func(), err error) {
	source, sourceDone := q.join(place{source: p.source})
	var backlog *flow
	backlogDone := func(time.Duration) {}
	if p.backlog != noBacklog {
		backlog, backlogDone = q.join(p)
	}
	if err := q.awaitSlot(ctx, source, backlog); err != nil {
		sourceDone(0)
		backlogDone(0)
		return nil, err
	}

	start := time.Now()
	leave = sync.OnceFunc(func() {
		used := time.Since(start)
		sourceDone(used)
		backlogDone(used)
		idle := min(used, q.maxTurn)
		if q.pause != nil {
			idle = max(idle, q.pause(used))
		}
		if q.idle.Add(int64(idle)) < int64(quantum) { // timers are not more precise
			q.slots.Release(1)
		} else {
			time.AfterFunc(time.Duration(q.idle.Swap(0)), func() { q.slots.Release(1) })
		}
	})
	if q.maxTurn > 0 {
		time.AfterFunc(q.maxTurn, leave)
	}
	return leave, nil
}

// acquire takes sem in the round that pays off used. Each round pays one quantum.
func (q *fairQueue) acquire(ctx context.Context, sem *semaphore.Weighted, used *atomic.Int64) error {
	for {
		if err := sem.Acquire(ctx, 1); err != nil {
			return err
		}
		if used.Add(-max(0, min(used.Load(), int64(q.quantum)))) <= 0 {
			return nil
		}
		sem.Release(1)
	}
}

// heldTurn holds the leave function of a connection's current turn, if any. It is safe for concurrent use.
type heldTurn struct{ leave atomic.Pointer[func()] }

// end reports whether there was a turn.
func (t *heldTurn) end() bool {
	leave := t.leave.Swap(nil)
	if leave != nil {
		(*leave)()
	}
	return leave != nil
}
