package mux

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// limitedLog writes at most one line per second, so that remote hosts cannot fill the disk.
type limitedLog struct {
	log   *slog.Logger
	level slog.Level

	mu         sync.Mutex // guards the fields below
	next       time.Time
	suppressed int
}

func (l *limitedLog) print(msg string, args ...any) {
	l.mu.Lock()
	now := time.Now()
	if now.Before(l.next) {
		l.suppressed++
		l.mu.Unlock()
		return
	}
	suppressed := l.suppressed
	l.next, l.suppressed = now.Add(time.Second), 0
	l.mu.Unlock()
	if suppressed > 0 {
		args = append(args, "suppressed", suppressed)
	}
	l.log.Log(context.Background(), l.level, msg, args...)
}
