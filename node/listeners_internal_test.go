package node

import (
	"context"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

func TestDrainLeavesTimeForTheHandover(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		for timeout, want := range map[time.Duration]time.Duration{
			time.Minute:      20 * time.Second,
			28 * time.Second: 20 * time.Second,
			20 * time.Second: 12 * time.Second,
			2 * time.Second:  time.Second,
			0:                0,
		} {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			got := limitDrainTime(ctx, maxDrainTime)
			cancel()

			if got != want {
				t.Errorf("with a timeout of %v: got %v, want %v", timeout, got, want)
			}
		}
	})
}
