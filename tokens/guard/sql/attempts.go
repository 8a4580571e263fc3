package sqlguard

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/retry"
)

const (
	// attempts bounds how often a transaction is made that others are in the way of.
	attempts = 100
	// The pause before another attempt is random, and at most shortest·2ⁿ or longest.
	shortest, longest = time.Millisecond, 200 * time.Millisecond
)

// pause waits before attempt n, none before the first, for a random time (full jitter). It
// returns why ctx has ended, beside the last attempt's error.
func pause(ctx context.Context, n int, last error) error {
	if n == 0 {
		return nil
	}
	timer := time.NewTimer(retry.FullJitter(n, shortest, longest))
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w (the last attempt: %w)", context.Cause(ctx), last)
	}
}

// repeat carries out a statement of its own, again where others were in the way. Its error
// says what is certain.
func (g *Guard) repeat(ctx context.Context, statement func() error) error {
	if err := g.outside(ctx); err != nil {
		return err
	}
	var last error
	for n := range attempts {
		if err := pause(ctx, n, last); err != nil {
			return err
		}
		if last = statement(); g.dialect.judge(last) != busy {
			break
		}
	}
	return g.dialect.failure(last)
}
