package gossip

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
)

func TestLogLevels(t *testing.T) {
	for _, tt := range []struct{ line, want string }{
		{"[DEBUG] memberlist: Stream connection from=1", `level=DEBUG msg="Stream connection from=1" component=gossip`},
		{"[INFO] memberlist: Suspect n2 has failed", `level=DEBUG msg="Suspect n2 has failed" component=gossip`},
		{"[ERR] memberlist: Failed fallback TCP ping", `level=DEBUG msg="Failed fallback TCP ping" component=gossip`},
		{"[WARN] memberlist: Refuting", `level=WARN msg=Refuting component=gossip`},
		{"[ERR] memberlist: Push/Pull failed", `level=WARN msg="Push/Pull failed" component=gossip`},
		{"Err: Could not set the deadline: x", `level=WARN msg="Err: Could not set the deadline: x" component=gossip`},
		{"", `level=WARN msg="" component=gossip`},
	} {
		var out bytes.Buffer
		l := newLogger(slog.New(slog.NewTextHandler(&out,
			&slog.HandlerOptions{Level: slog.LevelDebug, ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
				if a.Key == slog.TimeKey {
					return slog.Attr{}
				}
				return a
			}})))
		l.Print(tt.line)
		if got := strings.TrimSpace(out.String()); got != tt.want {
			t.Errorf("%q: got %q, want %q", tt.line, got, tt.want)
		}
	}
}

func TestSimilarWarningsAreThrottled(t *testing.T) {
	var out bytes.Buffer
	l := newLogger(slog.New(slog.NewTextHandler(&out, nil)))
	for n := range 5 {
		l.Printf("[WARN] memberlist: Was able to connect to n2 over TCP but UDP probes failed %d", n)
		l.Printf("[ERR] memberlist: discarding packet with unacceptable label %d", n)
	}
	if got := strings.Count(out.String(), "\n"); got != 2 {
		t.Errorf("%d lines of 2 kinds, want each once:\n%s", got, out.String())
	}
}
