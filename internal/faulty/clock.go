package faulty

import (
	"sync"

	"github.com/coordd/coordd/leases/clock"
)

// Clock is the clock of one simulated machine. It can be paused or run at a different rate.
// It is safe for concurrent use.
//
// A paused process runs until its next network or disk operation. Now must not block instead: the
// caller may hold a mutex, and virtual time stops while any goroutine waits for one.
type Clock struct {
	real clock.Clock

	mu     sync.Mutex // guards the fields below
	rate   float64
	since  clock.Instant // real time at which the rate was set
	origin clock.Instant // this clock's reading at that time
	paused bool
	at     clock.Instant // this clock's reading while paused
}

// NewClock returns a clock that follows real.
func NewClock(real clock.Clock) *Clock {
	now := real.Now()
	return &Clock{real: real, rate: 1, since: now, origin: now}
}

// Now implements clock.Clock.
func (c *Clock) Now() clock.Instant {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.now()
}

// now requires mu.
func (c *Clock) now() clock.Instant {
	if c.paused {
		return c.at
	}
	return c.origin + clock.Instant(float64(c.real.Now()-c.since)*c.rate)
}

// ToReal converts a reading of this clock to real time, at the current rate.
func (c *Clock) ToReal(i clock.Instant) clock.Instant {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.since + clock.Instant(float64(i-c.origin)/c.rate)
}

// SetRate sets the speed relative to real time.
func (c *Clock) SetRate(rate float64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.origin, c.since, c.rate = c.now(), c.real.Now(), rate
}

// Pause freezes the clock.
func (c *Clock) Pause() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.at = c.now()
	c.paused = true
}

// Resume ends a pause. The clock jumps forward, as it does for a stopped process.
func (c *Clock) Resume() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.paused = false
}
