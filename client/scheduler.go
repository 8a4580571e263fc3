package client

import (
	"sync"

	"github.com/coordd/coordd/leases/clock"
)

// scheduler calls onDue for each lease whose timer entry is due. It is safe for concurrent use.
type scheduler struct {
	clock clock.Clock
	onDue func(*Lease)

	mu    sync.Mutex // guards queue; innermost lock, may be taken under Lease.mu
	queue timerQueue
}

func newScheduler(c clock.Clock, onDue func(*Lease)) *scheduler {
	w := &scheduler{clock: c, onDue: onDue}
	w.queue = timerQueue{clock: c, onTimer: w.onTimer}
	return w
}

// schedule adds t, or moves it.
func (w *scheduler) schedule(t *timerEntry, at clock.Instant) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.queue.schedule(t, at)
}

// cancel removes t. A callback that is already due may still run.
func (w *scheduler) cancel(t *timerEntry) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.queue.remove(t)
}

func (w *scheduler) onTimer() {
	for _, l := range w.popDue(w.clock.Now()) {
		w.onDue(l)
	}
}

func (w *scheduler) popDue(now clock.Instant) (due []*Lease) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for t := w.queue.popDue(now); t != nil; t = w.queue.popDue(now) {
		due = append(due, t.lease)
	}
	w.queue.rearm()
	return due
}

func (w *scheduler) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.queue.stop()
}
