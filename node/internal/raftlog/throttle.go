package raftlog

import (
	"fmt"
	"log/slog"
	"sync"
	"time"
)

// interval is the minimum time between identical warnings. Raft repeats them on every heartbeat.
const interval = 10 * time.Second

const maxTracked = 1024

// throttle suppresses repeated warnings and errors.
type throttle struct {
	mu         sync.Mutex // guards the fields below
	last       map[string]time.Time
	suppressed map[string]int // since the message was last logged
}

// allow reports whether to log a message, and how many repeats were suppressed before it.
func (t *throttle) allow(level slog.Level, msg string, args []any) (ok bool, suppressed int) {
	if level < slog.LevelWarn {
		return true, 0
	}
	key := msg
	for i := 0; i+1 < len(args); i += 2 {
		if k, _ := args[i].(string); k == "peer" || k == "target" || k == "server-id" {
			key += fmt.Sprint(args[i+1])
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	if now.Sub(t.last[key]) < interval {
		t.suppressed[key]++
		return false, 0
	}
	if t.last == nil || len(t.last) >= maxTracked {
		t.last, t.suppressed = map[string]time.Time{}, map[string]int{}
	}
	suppressed = t.suppressed[key]
	t.last[key] = now
	delete(t.suppressed, key)
	return true, suppressed
}
