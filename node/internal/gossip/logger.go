package gossip

import (
	"log"
	"log/slog"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/logqueue"
)

// kindBytes is the length of the prefix that makes warnings similar. Names and addresses follow it.
const kindBytes = 24

// newLogger returns a logger for memberlist. It writes similar warnings at most once every ten
// seconds.
func newLogger(to *slog.Logger) *log.Logger {
	to = logqueue.Throttle(to.With("component", "gossip"), 1, 10*time.Second, func(r slog.Record) string {
		if r.Level < slog.LevelWarn {
			return logqueue.Unlimited
		}
		return r.Message[:min(len(r.Message), kindBytes)]
	})
	return log.New(logWriter{to}, "", 0)
}

// logWriter converts memberlist's log lines to warnings and debug records.
type logWriter struct{ to *slog.Logger }

// Write handles one complete line from log.Logger.
func (w logWriter) Write(b []byte) (int, error) {
	line := strings.TrimSpace(string(b))
	write := w.to.Warn
	if tag, rest, ok := strings.Cut(line, "] "); ok && strings.HasPrefix(tag, "[") {
		line = strings.TrimPrefix(rest, "memberlist: ")
		// The node itself logs that a member is unreachable.
		if tag == "[DEBUG" || tag == "[INFO" || strings.HasPrefix(line, "Failed fallback TCP ping") {
			write = w.to.Debug
		}
	}
	write(line)
	return len(b), nil
}
