package gossip

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

func TestLogLevels(t *testing.T) {
	for _, tt := range []struct{ line, want string }{
		{"[DEBUG] memberlist: Stream connection from=1", `level=DEBUG msg="Stream connection from=1" component=gossip`},
		{"[INFO] memberlist: Suspect n2 has failed", `level=DEBUG msg="Suspect n2 has failed" component=gossip`},
		{"[WARN] memberlist: Refuting", `level=WARN msg=Refuting component=gossip`},
		{"[ERR] memberlist: Push/Pull failed", `level=WARN msg="Push/Pull failed" component=gossip`},
		{"Err: Could not set the deadline: x", `level=WARN msg="Err: Could not set the deadline: x" component=gossip`},
		{"", `level=WARN msg="" component=gossip`},
	} {
		var out bytes.Buffer
		l := newLogger(slog.New(slog.NewTextHandler(&out, &slog.HandlerOptions{Level: slog.LevelDebug, ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
			if a.Key == slog.TimeKey {
				return slog.Attr{}
			}
			return a
		}})), &counters{})
		l.Print(tt.line)
		if got := strings.TrimSpace(out.String()); got != tt.want {
			t.Errorf("%q: got %q, want %q", tt.line, got, tt.want)
		}
	}
}

func TestWarningsAreRateLimitedButCounted(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		counts := &counters{}
		l := newLogger(slog.New(slog.NewTextHandler(&out, nil)), counts)
		for range 5 {
			l.Print("[WARN] memberlist: Was able to connect to n2 over TCP but UDP probes failed, network may be misconfigured")
			l.Print("[ERR] memberlist: discarding packet with unacceptable label \"x\"")
		}
		if got := strings.Count(out.String(), "\n"); got != 2 {
			t.Errorf("%d lines of 2 kinds, want each once:\n%s", got, out.String())
		}
		time.Sleep(interval)
		l.Print("[ERR] memberlist: discarding packet with unacceptable label \"y\"")
		if !strings.Contains(out.String(), "suppressed=4") {
			t.Errorf("the suppressed count is missing:\n%s", out.String())
		}
		if udp, rejected := counts.udpBlocked.Load(), counts.rejected.Load(); udp != 5 || rejected != 6 {
			t.Errorf("counted %d and %d, want 5 and 6", udp, rejected)
		}
	})
}

func TestKindsAreBounded(t *testing.T) {
	l := &logAdapter{last: map[string]time.Time{}, suppressed: map[string]int{}}
	for n := range 10 * maxKinds {
		l.allow(strings.Repeat("x", n%kindBytes) + string(rune('a'+n/kindBytes)))
		if len(l.last) > maxKinds {
			t.Fatalf("%d kinds are remembered, want at most %d", len(l.last), maxKinds)
		}
	}
}
