package fallback

import (
	"encoding/binary"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/retry"
)

// This file computes how long a Shard or Rewrite waits before it retries a request to the arbiter.
// The waits are randomized so that competing nodes do not retry in step. The randomness comes from
// a nonce that the caller supplies, which keeps those machines deterministic in the simulator.

// conflictBackoff returns the nth wait in a row, counted from 1, after a write lost to another
// node's. It is shorter than failureBackoff because a conflict shows that the arbiter is up.
func conflictBackoff(n int) time.Duration {
	return retry.Exponential(n-1, 10*time.Millisecond, 320*time.Millisecond)
}

// failureBackoff returns the wait after the nth failed request in a row, counted from 1.
func failureBackoff(n int) time.Duration {
	return retry.Exponential(n-1, 100*time.Millisecond, 2*time.Second)
}

// jitter maps the first 32 bits of nonce to a duration in [0, d).
func jitter(nonce arbiter.Nonce, d time.Duration) time.Duration {
	random := binary.BigEndian.Uint32(nonce[:4])
	return time.Duration(float64(d) * float64(random) / (1 << 32))
}

// halfJitter maps nonce to a duration in [d/2, d), for a retry that must not follow at once.
func halfJitter(nonce arbiter.Nonce, d time.Duration) time.Duration {
	return d/2 + jitter(nonce, d/2)
}
