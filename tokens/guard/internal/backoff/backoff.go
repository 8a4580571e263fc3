package backoff

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/tokens/guard"
)

const (
	// MaxConflicts bounds how often what lost a race is made anew.
	MaxConflicts = 100
	// MaxSends bounds how often what got no answer is sent, always the same.
	MaxSends = 6
)

// Conflict waits before attempt n of what loses races, none before the first: a random time of
// at most 1 ms·2ⁿ or 200 ms (full jitter). It returns why ctx has ended, beside the last
// attempt's error, nil if it has none.
func Conflict(ctx context.Context, n int, last error) error {
	return sleep(ctx, n, time.Millisecond, 200*time.Millisecond, last)
}

// Resend is Conflict for what got no answer: 20 ms·2ⁿ or 1 s.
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
	timer := time.NewTimer(retry.FullJitter(n, shortest, longest))
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
	}
	if last == nil {
		return fmt.Errorf("%w: %w", guard.ErrBusy, context.Cause(ctx))
	}
	return fmt.Errorf("%w (the last attempt: %w)", context.Cause(ctx), last)
}
