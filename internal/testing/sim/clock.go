package sim

import (
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// skewedClock is one process's clock, with an arbitrary offset and a small drift. It runs during
// pauses.
type skewedClock struct {
	origin clock.Instant
	ppb    int64 // drift from true time, in parts per billion
}

// newSkewedClock returns a random clock. Any two differ in rate by at most leases.MaxClockDrift.
// Half of them run at the fastest or slowest allowed rate.
func newSkewedClock(rng *rand.Rand) skewedClock {
	const driftPPB = leases.MaxClockDrift * 1_000_000_000
	const maxPPB = int64(driftPPB / 2 * 99 / 100)
	k := skewedClock{origin: clock.Instant(time.Hour) + clock.Instant(rng.Int64N(int64(1000*time.Hour)))}
	switch rng.IntN(4) {
	case 0:
		k.ppb = maxPPB
	case 1:
		k.ppb = -maxPPB
	default:
		k.ppb = rng.Int64N(2*maxPPB) - maxPPB
	}
	return k
}

// at returns the clock's reading at true time t.
func (k skewedClock) at(t Time) clock.Instant {
	return k.origin.Add(t + time.Duration(int64(t)*k.ppb/1_000_000_000)) // overflows after 30 minutes
}

// when returns the earliest true time, to within 100ns, at which the clock has reached i.
func (k skewedClock) when(i clock.Instant) Time {
	t := Time(float64(i.Sub(k.origin)) / (1 + float64(k.ppb)/1e9))
	for t = max(t-2*time.Microsecond, 0); k.at(t) < i; t += 100 {
	}
	return t
}
