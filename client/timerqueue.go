package client

import (
	"container/heap"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

// timerQueue is a min-heap of deadlines that share one clock.Timer, because each such timer polls
// the clock twice a second. The owner's mutex guards the queue and its entries.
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

// schedule adds t to the queue, or moves it.
func (q *timerQueue) schedule(t *timerEntry, at clock.Instant) {
	t.at = at
	if t.position == 0 {
		heap.Push(&q.entries, t)
	} else {
		heap.Fix(&q.entries, t.position-1)
	}
	q.arm()
}

// remove does nothing if t is not queued.
func (q *timerQueue) remove(t *timerEntry) {
	if t.position != 0 {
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
	if len(q.entries) == 0 || q.armed && q.firesAt <= q.entries[0].at {
		return
	}
	q.armed = true
	q.firesAt = q.entries[0].at
	if q.maxWait > 0 {
		q.firesAt = min(q.firesAt, q.clock.Now().Add(q.maxWait))
	}
	if q.timer == nil || !q.timer.Reset(q.firesAt) {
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
	t[i].position, t[j].position = i+1, j+1
}

func (t *timerHeap) Push(x any) {
	*t = append(*t, x.(*timerEntry))
	(*t)[len(*t)-1].position = len(*t)
}

func (t *timerHeap) Pop() any {
	last := len(*t) - 1
	x := (*t)[last]
	(*t)[last], x.position = nil, 0
	*t = (*t)[:last]
	return x
}
