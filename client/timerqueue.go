package client

import (
	"container/heap"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

// timerQueue is a min-heap of lease deadlines that share one timer. A timer for each would be
// simpler, but a clock.Timer polls the clock twice a second to notice a suspended host, and a client
// may hold many thousands of leases.
//
// While there are entries, the timer fires no later than the earliest. The owner then takes those
// that are due with popDue, and calls rearm. The owner's mutex guards the queue and its entries.
type timerQueue struct {
	clock   clock.Clock
	onTimer func()        // called by the timer; must call rearm
	maxWait time.Duration // if set, the timer fires at least this often while there are entries

	entries timerHeap
	timer   *clock.Timer
	armed   bool          // whether the timer is pending
	firesAt clock.Instant // valid if armed
}

// timerEntry is one deadline of a lease.
type timerEntry struct {
	lease    *Lease
	at       clock.Instant
	position int // 1-based heap index; 0 if not queued
}

func (t *timerEntry) queued() bool { return t.position != 0 }

// schedule adds t to the queue, or moves it.
func (q *timerQueue) schedule(t *timerEntry, at clock.Instant) {
	t.at = at
	if !t.queued() {
		heap.Push(&q.entries, t)
	} else {
		heap.Fix(&q.entries, t.position-1)
	}
	q.arm()
}

// remove does nothing if t is not queued.
func (q *timerQueue) remove(t *timerEntry) {
	if t.queued() {
		heap.Remove(&q.entries, t.position-1)
	}
}

// popDue removes and returns the earliest entry if it is due by cutoff. Otherwise it returns nil.
func (q *timerQueue) popDue(cutoff clock.Instant) *timerEntry {
	if len(q.entries) == 0 || cutoff.Before(q.entries[0].at) {
		return nil
	}
	return heap.Pop(&q.entries).(*timerEntry)
}

// arm makes the timer fire no later than the earliest entry. It may fire early after a removal.
func (q *timerQueue) arm() {
	if len(q.entries) == 0 {
		return
	}

	earliest := q.entries[0].at
	if q.armed && q.firesAt <= earliest {
		return
	}

	q.armed = true
	q.firesAt = earliest
	if q.maxWait > 0 {
		q.firesAt = min(q.firesAt, q.clock.Now().Add(q.maxWait))
	}

	reused := q.timer != nil && q.timer.Reset(q.firesAt)
	if !reused {
		q.timer = clock.AfterFunc(q.clock, q.firesAt, q.onTimer)
	}
}

// rearm restarts the timer after it has fired.
func (q *timerQueue) rearm() {
	q.armed = false
	q.arm()
}

func (q *timerQueue) stop() {
	if q.timer != nil {
		q.timer.Stop()
	}
}

// timerHeap implements heap.Interface.
type timerHeap []*timerEntry

func (t timerHeap) Len() int           { return len(t) }
func (t timerHeap) Less(i, j int) bool { return t[i].at < t[j].at }

func (t timerHeap) Swap(i, j int) {
	t[i], t[j] = t[j], t[i]
	t[i].position = i + 1
	t[j].position = j + 1
}

func (t *timerHeap) Push(x any) {
	*t = append(*t, x.(*timerEntry))
	(*t)[len(*t)-1].position = len(*t)
}

func (t *timerHeap) Pop() any {
	last := len(*t) - 1
	x := (*t)[last]
	x.position = 0

	(*t)[last] = nil
	*t = (*t)[:last]
	return x
}
