package remote

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases/clock"
)

func TestBackoffDoublesWithJitter(t *testing.T) {
	for n := 1; n < MaxTries; n++ {
		limit, lowest, highest := BaseBackoff<<(n-1), time.Hour, time.Duration(0)
		for range 1000 {
			d := backoff(n)
			lowest, highest = min(lowest, d), max(highest, d)
		}
		if lowest <= 0 || lowest > limit/4 || highest > limit || highest < limit*3/4 {
			t.Errorf("before try %d: waits from %v to %v, want from almost 0 to %v", n+1, lowest, highest, limit)
		}
	}
}

func TestPoolIsDroppedRarely(t *testing.T) {
	for name, tt := range map[string]struct {
		timeout time.Duration
		outcome Outcome
		drops   int
	}{
		"every call times out":          {time.Second, Lost, 6},
		"every call is rejected":        {time.Second, Rejected, 12},
		"callers have almost no time":   {minSilence / 2, Lost, 0},
		"calls wait for new connection": {time.Second, Retryable, 0},
	} {
		bubble.Test(t, func(t *testing.T) {
			drops := 0
			c := NewCaller(Options{Timeout: tt.timeout, Clock: clock.NewRuntime(), DropIdle: func() { drops++ }})
			defer c.Close()
			for begin := time.Now(); time.Since(begin) < time.Minute; {
				_, _ = c.Do(t.Context(), func(ctx context.Context) (Outcome, error) {
					<-ctx.Done()
					return tt.outcome, errors.New("no response")
				})
			}
			if drops != tt.drops {
				t.Errorf("%s: got %d drops in a minute, want %d", name, drops, tt.drops)
			}
		})
	}
}

// Status takes what follows a semicolon for the next step.
func TestErrorIsOnlyTheCause(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		for timeout, want := range map[time.Duration]string{
			time.Minute: "refused", time.Nanosecond: "call timed out after 1ns",
		} {
			c := NewCaller(Options{Timeout: timeout, Clock: clock.NewRuntime(), DropIdle: func() {}})
			_, err := c.Do(t.Context(), func(context.Context) (Outcome, error) {
				return Retryable, errors.New("refused")
			})
			if c.Close(); !strings.HasPrefix(err.Error(), want) || strings.Contains(err.Error(), ";") {
				t.Errorf("got %q, want %q", err, want)
			}
		}
	})
}
