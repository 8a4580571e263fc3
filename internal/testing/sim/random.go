package sim

import (
	"encoding/binary"
	"math/rand/v2"
	"time"
)

// Every random choice in a run comes from a generator that was derived from the run's seed, so that
// the seed reproduces the run. The helpers in this file therefore take the generator to draw from.

// pick returns a random element of choices. Repeat an element to make it more likely.
func pick[T any](rng *rand.Rand, choices []T) T { return choices[rng.IntN(len(choices))] }

// chance returns true with the given probability. A probability of 0 consumes no random number.
func chance(rng *rand.Rand, probability float64) bool {
	return probability > 0 && rng.Float64() < probability
}

// randomDuration returns a duration in [0, limit). The limit must be positive.
func randomDuration(rng *rand.Rand, limit time.Duration) time.Duration {
	return time.Duration(rng.Int64N(int64(limit)))
}

// latency returns the delay of a message on a healthy network: usually a few milliseconds, with rare
// spikes that let later messages overtake it.
func latency(rng *rand.Rand) time.Duration {
	const (
		minimum     = 300 * time.Microsecond
		jitter      = 4 * time.Millisecond
		spikeOneIn  = 64
		spikeFactor = 30
	)

	delay := minimum + randomDuration(rng, jitter)
	if rng.IntN(spikeOneIn) == 0 {
		delay *= spikeFactor
	}
	return delay
}

// nonce returns 128 random bits, for an ID or for the nonce of a write.
func nonce(rng *rand.Rand) [16]byte {
	var b [16]byte
	binary.LittleEndian.PutUint64(b[:8], rng.Uint64())
	binary.LittleEndian.PutUint64(b[8:], rng.Uint64())
	return b
}
