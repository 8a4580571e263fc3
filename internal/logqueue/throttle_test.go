package logqueue

import (
	"bytes"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

func byMessage(r slog.Record) string { return r.Message }

func TestThrottleLimitsEachKind(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := Throttle(slog.New(slog.NewTextHandler(&out, nil)), 2, time.Second, byMessage)
		for range 5 {
			log.Warn("a")
			log.With("k", 1).WithGroup("g").Warn("a")
			log.Warn("b")
			log.Warn(Unlimited)
		}
		for msg, want := range map[string]int{"msg=a": 2, "msg=b": 2, `msg=""`: 5} {
			if got := strings.Count(out.String(), msg); got != want {
				t.Errorf("got %s %d times, want %d", msg, got, want)
			}
		}
		time.Sleep(time.Second)
		out.Reset()
		log.Warn("a")
		log.Warn("a")
		if got := out.String(); !strings.Contains(got, "suppressed=8\n") || !strings.HasSuffix(got, "msg=a\n") {
			t.Errorf("got %q, want a count of 8 on the first line only", got)
		}
	})
}

func TestThrottleLimitsAFloodOfKinds(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := Throttle(slog.New(slog.NewTextHandler(&out, nil)), 1, time.Second, byMessage)
		for round := range 2 {
			out.Reset()
			for n := range 4 * maxKinds {
				log.Warn(fmt.Sprint(round, n))
			}
			if got := strings.Count(out.String(), "\n"); got != maxKinds+1 {
				t.Errorf("round %d: got %d lines, want %d", round, got, maxKinds+1)
			}
			time.Sleep(time.Second)
		}
	})
}
