// Package retry computes exponential backoff delays, and waits for them.
package retry

import (
	"context"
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

// Refused returns the delay before retry n, from 0, of a client that was not admitted. It soon exceeds
// the interval of renewals, or refused clients would cost more than admitted ones. It leaves time for another
// try if the caller waits only for the time left.
func Refused(n int, left time.Duration) time.Duration {
	limit := Exponential(n, time.Second, min(30*time.Second, max(left/2, time.Second)))
	return limit/2 + rand.N(limit/2)
}

// Sleep waits for d. It returns false if ctx ends first.
func Sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
