// Package retry computes exponential backoff delays.
package retry

import (
	"math/rand/v2"
	"time"
)

// Exponential returns base doubled n times, but at most limit. No argument may be negative.
func Exponential(n int, base, limit time.Duration) time.Duration {
	if base > limit>>n {
		return limit
	}
	return base << n
}

// FullJitter returns a random delay in [0, Exponential(n, base, limit)), or 0 if that range is
// empty. The randomness keeps callers that failed together from retrying together.
func FullJitter(n int, base, limit time.Duration) time.Duration {
	return rand.N(max(Exponential(n, base, limit), 1))
}
