//go:build unix

package admission

import (
	"context"
	"log/slog"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

func TestCPUMonitor(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var log strings.Builder
		m := NewCPUMonitor(2, slog.New(slog.NewTextHandler(&log, nil)))
		counter := func(rate float64) func() time.Duration {
			start := time.Now()
			return func() time.Duration { return time.Duration(rate * float64(time.Since(start))) }
		}
		for _, c := range []struct {
			name             string
			seconds          time.Duration
			running, waiting float64 // threads
			want             float64
		}{
			{"idle on a busy machine", 20, 0.01, 0.6, 2},
			{"busy among equals", 20, 0.5, 3, 2},
			{"a burst", 7, 0.2, 4, 2},
			{"starved", 1, 0.2, 4, 0.1},
			{"still starved", 30, 0.2, 4, 0.1},
			{"with less load", 30, 0.1, 0.6, 0.25},
			{"still with less load", 3, 0.1, 0.6, 2},
			{"almost no CPU", 40, 0.01, 4, minCPUEstimate},
			{"recovered", 3, 0.2, 0.1, 2},
		} {
			log.Reset()
			m.used, m.waited = counter(c.running), counter(c.waiting)
			ctx, cancel := context.WithTimeout(t.Context(), c.seconds*time.Second+time.Millisecond)
			m.Run(ctx)
			cancel()
			if got := m.Available(); math.Abs(got-c.want) > 1e-3 {
				t.Errorf("%s: got %v CPUs, want %v", c.name, got, c.want)
			}
			if c.want < 2 && strings.Count(log.String(), "short of CPU") != 1 {
				t.Errorf("%s: want one warning, got %q", c.name, log.String())
			}
		}
	})
}
