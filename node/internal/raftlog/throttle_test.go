package raftlog

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

func TestRepeatedErrorsAreThrottled(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		l := New(slog.New(slog.NewTextHandler(&out, nil)))
		count := func() int { defer out.Reset(); return strings.Count(out.String(), "failed to heartbeat") }
		for range 5 {
			l.Error("failed to heartbeat to", "peer", "n2")
			l.With("a", 1).Error("failed to heartbeat to", "peer", "n2")
			l.Error("failed to heartbeat to", "peer", "n3")
		}
		if got := count(); got != 2 {
			t.Errorf("messages about two peers: got %d, want 2", got)
		}
		time.Sleep(interval)
		l.Error("failed to heartbeat to", "peer", "n2")
		if text := out.String(); !strings.Contains(text, "suppressed=9") || count() != 1 {
			t.Errorf("after %v: got %q, want one message with the suppressed count", interval, text)
		}
	})
}
