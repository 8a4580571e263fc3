package mux

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// limitedLog writes at most one line per second, so that remote hosts cannot fill the disk.
type sparse struct {
	log   *slog.Logger
	level slog.Level

	mu   sync.Mutex // guards the fields below
	next time.Time
	left int
}

func (s *sparse) note(msg string, args ...any) {
	s.mu.Lock()
	now := time.Now()
	if now.Before(s.next) {
		s.left++
		s.mu.Unlock()
		return
	}
	left := s.left
	s.next, s.left = now.Add(time.Second), 0
	s.mu.Unlock()
	if left > 0 {
		args = append(args, "suppressed", left)
	}
	s.log.Log(context.Background(), s.level, msg, args...)
}
