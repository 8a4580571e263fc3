package client

import (
	"sync"

	"github.com/coordd/coordd/leases/clock"
)

// leaseTimers calls onDue for each lease whose timer entry is due. It is safe for concurrent use.
type leaseTimers struct {
	clock clock.Clock
	onDue func(*Lease)

	mu    sync.Mutex // guards queue; innermost lock, may be taken under Lease.mu
	queue timerQueue
}

func newLeaseTimers(c clock.Clock, onDue func(*Lease)) *leaseTimers {
	w := &leaseTimers{clock: c, onDue: onDue}
	w.queue = timerQueue{clock: c, onTimer: w.onTimer}
	return w
}

// schedule adds t, or moves it.
func (s *leaseTimers) schedule(t *timerEntry, at clock.Instant) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue.schedule(t, at)
}

// cancel removes t. A callback that is already due may still run.
func (s *leaseTimers) cancel(t *timerEntry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue.remove(t)
}

func (s *leaseTimers) onTimer() {
	for _, l := range s.popDue(s.clock.Now()) {
		s.onDue(l)
	}
}

func (s *leaseTimers) popDue(now clock.Instant) (due []*Lease) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for t := s.queue.popDue(now); t != nil; t = s.queue.popDue(now) {
		due = append(due, t.lease)
	}
	s.queue.rearm()
	return due
}

func (s *leaseTimers) stop() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue.stop()
}
