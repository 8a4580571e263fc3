package nodetest

import (
	"sync"

	"github.com/coordd/coordd/leases/clock"
)

// Clock is a host's clock. It can drift, and its reading is frozen while the host is paused.
//
// A paused process runs until its next network or disk operation. Now must not block instead: the
// caller may hold a mutex, and virtual time stops while any goroutine waits for one.
type Clock struct {
	real clock.Clock

	mu     sync.Mutex // guards the fields below
	rate   float64
	since  clock.Instant // the true time at which the rate was set
	origin clock.Instant // the reading at that time
	paused bool
	at     clock.Instant // the reading while paused
}

func newClock(real clock.Clock) *Clock { return &Clock{real: real, rate: 1} }

// Now implements clock.Clock.
func (c *Clock) Now() clock.Instant {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.now()
}

// now requires mu to be held.
func (c *Clock) now() clock.Instant {
	if c.paused {
		return c.at
	}
	return c.origin + clock.Instant(float64(c.real.Now()-c.since)*c.rate)
}

// True converts a reading of this clock to true time, using the current rate.
func (c *Clock) True(i clock.Instant) clock.Instant {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.since + clock.Instant(float64(i-c.origin)/c.rate)
}

func (c *Clock) setRate(rate float64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.origin, c.since, c.rate = c.now(), c.real.Now(), rate
}

func (c *Clock) pause() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.at, c.paused = c.now(), true
}

func (c *Clock) resume() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.paused = false
}
