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

func (s *limitedLog) print(msg string, args ...any) {
	s.mu.Lock()
	now := time.Now()
	if now.Before(s.next) {
		s.suppressed++
		s.mu.Unlock()
		return
	}
	suppressed := s.suppressed
	s.next, s.suppressed = now.Add(time.Second), 0
	s.mu.Unlock()
	if suppressed > 0 {
		args = append(args, "suppressed", suppressed)
	}
	s.log.Log(context.Background(), s.level, msg, args...)
}
