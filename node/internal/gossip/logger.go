package gossip

import (
	"context"
	"log"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// interval is the minimum time between similar warnings.
	interval = 10 * time.Second
	// kindBytes is the length of the prefix that makes lines similar. Names and addresses follow
	// it.
	kindBytes = 24
	// maxKinds limits the number of tracked prefixes.
	maxKinds = 64
)

// logAdapter converts memberlist's log lines to rate-limited warnings and debug records. It also
// counts events that memberlist reports only in its log.
type logAdapter struct {
	to     *slog.Logger
	counts *counters

	mu         sync.Mutex // guards the fields below
	last       map[string]time.Time
	suppressed map[string]int // lines suppressed since last
}

func newLogger(to *slog.Logger, counts *counters) *log.Logger {
	return log.New(&logAdapter{to: to, counts: counts, last: map[string]time.Time{}, suppressed: map[string]int{}}, "", 0)
}

// Write handles one complete line from log.Logger.
func (l *logAdapter) Write(b []byte) (int, error) {
	line := strings.TrimSpace(string(b))
	level := slog.LevelWarn
	if tag, rest, ok := strings.Cut(line, "] "); ok && strings.HasPrefix(tag, "[") {
		line = strings.TrimPrefix(rest, "memberlist: ")
		if tag == "[DEBUG" || tag == "[INFO" {
			level = slog.LevelDebug
		}
	}
	attrs := []slog.Attr{slog.String("component", "gossip")}
	if level == slog.LevelWarn {
		l.count(line)
		ok, suppressed := l.allow(line)
		if !ok {
			return len(b), nil
		}
		if suppressed > 0 {
			attrs = append(attrs, slog.Int("suppressed", suppressed))
		}
	}
	l.to.LogAttrs(context.Background(), level, line, attrs...)
	return len(b), nil
}

func (l *logAdapter) count(line string) {
	for _, c := range []struct {
		text string
		n    *atomic.Uint64
	}{
		{"over TCP but UDP probes failed", &l.counts.udpBlocked},
		{"handler queue full, dropping message", &l.counts.dropped},
		{"unacceptable label", &l.counts.rejected},
		{"Decrypt packet failed", &l.counts.rejected},
		{"failed to receive: no installed keys", &l.counts.rejected},
		{"encryption is configured but remote state is not encrypted", &l.counts.rejected},
		{"encryption is not configured", &l.counts.rejected},
	} {
		if strings.Contains(line, c.text) {
			c.n.Add(1)
			return
		}
	}
}

// allow reports whether to log a warning now, and how many similar ones were suppressed.
func (l *logAdapter) allow(line string) (ok bool, suppressed int) {
	kind := line[:min(len(line), kindBytes)]
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if last, seen := l.last[kind]; seen && now.Sub(last) < interval {
		l.suppressed[kind]++
		return false, 0
	}
	if len(l.last) >= maxKinds {
		clear(l.last)
		clear(l.suppressed)
	}
	suppressed = l.suppressed[kind]
	l.last[kind] = now
	delete(l.suppressed, kind)
	return true, suppressed
}
