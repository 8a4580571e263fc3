// Package backoff holds the retry limits and delays that all guards use.
package backoff

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/tokens/guard"
)

const (
	// MaxConflicts limits the attempts of a write that keeps conflicting with others.
	MaxConflicts = 100
	// MaxSends limits the attempts of a request that gets no response.
	MaxSends = 6
)

// Conflict sleeps before attempt n for a random time of up to min(1ms·2ⁿ, 200ms). Attempt 0 does
// not sleep. If ctx ends, it returns the cause together with last, the previous attempt's error.
func Conflict(ctx context.Context, n int, last error) error {
	return sleep(ctx, n, time.Millisecond, 200*time.Millisecond, last)
}

// Resend is like Conflict for lost responses. It sleeps for up to min(20ms·2ⁿ, 1s).
func Resend(ctx context.Context, n int, last error) error {
	return sleep(ctx, n, 20*time.Millisecond, time.Second, last)
}

func sleep(ctx context.Context, n int, shortest, longest time.Duration, last error) error {
	if n == 0 {
		if ctx.Err() == nil {
			return nil
		}
		return fmt.Errorf("%w: %w", guard.ErrNotSent, context.Cause(ctx))
	}

	select {
	case <-time.After(retry.FullJitter(n, shortest, longest)):
		return nil
	case <-ctx.Done():
	}
	if last == nil {
		return fmt.Errorf("%w: %w", guard.ErrBusy, context.Cause(ctx))
	}
	return fmt.Errorf("%w (last attempt: %w)", context.Cause(ctx), last)
}
