package sim

import (
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const billion = 1_000_000_000

// skewedClock is the clock of one node or client.
//
// The protocol assumes only that clocks run at nearly the same rate, not that they agree. Each
// process therefore sees the simulator's true time through its own offset and drift. Code that
// compares the readings of two machines, or waits without a margin for drift, then breaks an
// invariant. The clock keeps running while its process is paused.
type skewedClock struct {
	origin   clock.Instant // the reading at the start of the run
	driftPPB int64         // how much faster than true time it runs, in parts per billion; may be negative
}

// newSkewedClock returns a random clock. Any two differ in rate by at most leases.MaxClockDrift.
func newSkewedClock(rng *rand.Rand) skewedClock {
	// One clock may be fast and another slow, so each gets just under half of the allowed difference.
	const allowedPPB = leases.MaxClockDrift * billion // 1%
	const maxPPB = int64(allowedPPB / 2 * 99 / 100)

	// The extra hour keeps the readings well away from the zero Instant, which often means "never".
	offset := time.Hour + randomDuration(rng, 1000*time.Hour)
	c := skewedClock{origin: clock.Instant(offset)}

	// A missing margin shows best at the extremes, so half of the clocks run there.
	switch rng.IntN(4) {
	case 0:
		c.driftPPB = maxPPB
	case 1:
		c.driftPPB = -maxPPB
	default:
		c.driftPPB = rng.Int64N(2*maxPPB) - maxPPB
	}
	return c
}

// at returns the clock's reading at true time t. The arithmetic overflows if t exceeds about 30
// minutes, so a run must be shorter.
func (c skewedClock) at(t Time) clock.Instant {
	drift := time.Duration(int64(t) * c.driftPPB / billion)
	return c.origin.Add(t + drift) // Time is an alias of time.Duration
}

// when is the inverse of at, for setting timers. It returns the earliest true time, to within 100 ns,
// at which the clock has reached reading.
func (c skewedClock) when(reading clock.Instant) Time {
	rate := 1 + float64(c.driftPPB)/billion
	estimate := Time(float64(reading.Sub(c.origin)) / rate)

	// The estimate has rounding errors, and a timer must not fire early. Search upward from below it.
	t := max(estimate-2*time.Microsecond, 0)
	for c.at(t) < reading {
		t += 100 * time.Nanosecond
	}
	return t
}
