package logqueue

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// Limited limits the rate of a log, so that remote hosts cannot fill the disk. It is safe for
// concurrent use.
type Limited struct {
	Log   *slog.Logger
	Level slog.Level
	Extra int // lines per second after the first

	mu                  sync.Mutex // guards the fields below
	next                time.Time
	written, suppressed int
}

// Print writes a line unless the limit is reached. The next line counts those that were suppressed.
func (l *Limited) Print(msg string, args ...any) {
	l.mu.Lock()
	if now := time.Now(); !now.Before(l.next) {
		l.next, l.written = now.Add(time.Second), 0
	}
	if l.written > l.Extra {
		l.suppressed++
		l.mu.Unlock()
		return
	}
	suppressed := l.suppressed
	l.written, l.suppressed = l.written+1, 0
	l.mu.Unlock()
	if suppressed > 0 {
		args = append(args, "suppressed", suppressed)
	}
	l.Log.Log(context.Background(), l.Level, msg, args...)
}
