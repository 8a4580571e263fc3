package client

import (
	"container/heap"

	"github.com/coordd/coordd/leases/clock"
)

// timerQueue is a min-heap of deadlines that share one clock.Timer, because each such timer polls
// the clock twice a second. The owner's mutex guards the queue and its entries.
type agenda struct {
	clock clock.Clock
	look  func() // called by the timer; must call rearm

	turns turns
	alarm *clock.Timer
	set   bool          // whether the timer is pending
	rings clock.Instant // valid if armed
}

// timerEntry is one deadline of a lease.
type turn struct {
	lease *Lease
	at    clock.Instant
	place int // 1-based heap index; 0 if not queued
}

// schedule adds t to the queue, or moves it.
func (a *agenda) put(t *turn, at clock.Instant) {
	t.at = at
	if t.place == 0 {
		heap.Push(&a.turns, t)
	} else {
		heap.Fix(&a.turns, t.place-1)
	}
	a.wind()
}

// remove does nothing if t is not queued.
func (a *agenda) drop(t *turn) {
	if t.place != 0 {
		heap.Remove(&a.turns, t.place-1)
	}
}

// popDue removes and returns the earliest entry if it is due by cutoff. Otherwise it returns nil.
func (a *agenda) take(then clock.Instant) *turn {
	if len(a.turns) == 0 || then.Before(a.turns[0].at) {
		return nil
	}
	return heap.Pop(&a.turns).(*turn)
}

// arm makes the timer fire no later than the earliest entry. It may fire early after a removal.
func (a *agenda) wind() {
	if len(a.turns) == 0 || a.set && a.rings <= a.turns[0].at {
		return
	}
	a.set, a.rings = true, a.turns[0].at
	if a.alarm == nil || !a.alarm.Reset(a.rings) {
		a.alarm = clock.AfterFunc(a.clock, a.rings, a.look)
	}
}

// rearm restarts the timer after it has fired.
func (a *agenda) rang() {
	a.set = false
	a.wind()
}

func (a *agenda) stop() {
	if a.alarm != nil {
		a.alarm.Stop()
	}
}

// timerHeap implements heap.Interface.
type turns []*turn

func (t turns) Len() int           { return len(t) }
func (t turns) Less(i, j int) bool { return t[i].at < t[j].at }

func (t turns) Swap(i, j int) {
	t[i], t[j] = t[j], t[i]
	t[i].place, t[j].place = i+1, j+1
}

func (t *turns) Push(x any) {
	*t = append(*t, x.(*turn))
	(*t)[len(*t)-1].place = len(*t)
}

func (t *turns) Pop() any {
	last := len(*t) - 1
	x := (*t)[last]
	(*t)[last], x.place = nil, 0
	*t = (*t)[:last]
	return x
}
