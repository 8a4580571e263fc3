package server

import (
	"errors"
	"sync"
	"time"

	"github.com/coordd/coordd/leases"
)

const (
	// A pacer allows one rejection per rejectionCost, after a burst of 100.
	rejectionCost  = 5 * time.Millisecond
	rejectionBurst = 100 * rejectionCost
	// openDelay is shorter than the time after which a client probes the member.
	openDelay = 200 * time.Millisecond
)

// pacer is a leaky bucket that counts the sessions rejected while no node serves. A client cannot
// know how many others are retrying, and thousands would take the CPU that the election needs.
// It is safe for concurrent use.
type pacer struct {
	mu      sync.Mutex // guards emptyAt
	emptyAt time.Time
}

// record counts the result of opening a session. A redirect is not counted, because it ends a search.
func (p *pacer) record(err error) {
	if other, ok := errors.AsType[*leases.NotLeaderError](err); err == nil || ok && other.Leader != "" {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	level := max(time.Until(p.emptyAt), 0) + rejectionCost
	p.emptyAt = time.Now().Add(min(level, rejectionBurst+openDelay))
}

// full reports whether new sessions should wait for openDelay.
func (p *pacer) full() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Until(p.emptyAt) > rejectionBurst
}
