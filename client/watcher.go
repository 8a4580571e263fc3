package client

import (
	"sync"

	"github.com/coordd/coordd/leases/clock"
)

// scheduler calls onDue for each lease whose timer entry is due. It is safe for concurrent use.
type watcher struct {
	clock clock.Clock
	ring  func(*Lease)

	mu    sync.Mutex // guards queue; innermost lock, may be taken under Lease.mu
	turns agenda
}

func newWatcher(c clock.Clock, ring func(*Lease)) *watcher {
	w := &watcher{clock: c, ring: ring}
	w.turns = agenda{clock: c, look: w.look}
	return w
}

// schedule adds t, or moves it.
func (w *watcher) watch(t *turn, at clock.Instant) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.turns.put(t, at)
}

// cancel removes t. A callback that is already due may still run.
func (w *watcher) forget(t *turn) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.turns.drop(t)
}

func (w *watcher) look() {
	for _, l := range w.take(w.clock.Now()) {
		w.ring(l)
	}
}

func (w *watcher) take(now clock.Instant) (due []*Lease) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for t := w.turns.take(now); t != nil; t = w.turns.take(now) {
		due = append(due, t.lease)
	}
	w.turns.rang()
	return due
}

func (w *watcher) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.turns.stop()
}
