package drill

import (
	"sync"

	"github.com/coordd/coordd/leases/clock"
)

// machineClock is the clock of one simulated machine. It can be paused or run at a different rate.
type machineClock struct {
	real clock.Clock

	mu     sync.Mutex // guards the fields below
	rate   float64
	since  clock.Instant // real time at which the rate was set
	origin clock.Instant // this clock's reading at that time
	paused bool
	at     clock.Instant // this clock's reading while paused
}

func newMachineClock(real clock.Clock) *machineClock {
	now := real.Now()
	return &machineClock{real: real, rate: 1, since: now, origin: now}
}

// Now implements clock.Clock.
func (c *machineClock) Now() clock.Instant {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.now()
}

// now requires mu.
func (c *machineClock) now() clock.Instant {
	if c.paused {
		return c.at
	}
	return c.origin + clock.Instant(float64(c.real.Now()-c.since)*c.rate)
}

// toReal converts a reading of this clock to real time, at the current rate.
func (c *machineClock) toReal(i clock.Instant) clock.Instant {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.since + clock.Instant(float64(i-c.origin)/c.rate)
}

func (c *machineClock) setRate(rate float64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.origin, c.since, c.rate = c.now(), c.real.Now(), rate
}

// pause freezes the clock. On resume it jumps forward, as it does for a stopped process.
func (c *machineClock) pause() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.at, c.paused = c.now(), true
}

func (c *machineClock) resume() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.paused = false
}
