package client

import (
	"sync"

	"github.com/coordd/coordd/leases/clock"
)

// leaseTimers keeps one deadline for each of many leases, and calls onDue for those that pass. A client
// has one for the expiry of held leases, and one for the timeouts of requests. It adds a mutex to a
// timerQueue, so that it is safe for concurrent use.
type leaseTimers struct {
	clock clock.Clock
	onDue func(*Lease)

	mu    sync.Mutex // guards queue; innermost lock, may be taken under Lease.mu
	queue timerQueue
}

func newLeaseTimers(c clock.Clock, onDue func(*Lease)) *leaseTimers {
	s := &leaseTimers{clock: c, onDue: onDue}
	s.queue = timerQueue{clock: c, onTimer: s.onTimer}
	return s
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

// onTimer calls onDue without holding mu, because onDue takes Lease.mu, which comes first.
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
