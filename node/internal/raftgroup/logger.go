package raftgroup

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/logqueue"
)

// NewLogger returns a logger for hashicorp/raft that adds the attribute component=raft. Raft repeats
// its warnings on every heartbeat, so each is logged at most once per peer every ten seconds.
func NewLogger(to *slog.Logger) hclog.Logger {
	l := hclog.NewInterceptLogger(&hclog.LoggerOptions{Level: hclog.Off, Output: io.Discard})
	l.RegisterSink(logSink{logqueue.Throttle(to.With("component", "raft"), 1, 10*time.Second, warningKind)})
	return l
}

// warningKind identifies a warning or error by its message and the peer that it is about.
func warningKind(r slog.Record) string {
	if r.Level < slog.LevelWarn {
		return logqueue.Unlimited
	}
	kind := r.Message
	for a := range r.Attrs {
		if a.Key == "peer" || a.Key == "target" || a.Key == "server-id" {
			kind += a.Value.String()
		}
	}
	return kind
}

var logLevels = map[hclog.Level]slog.Level{
	hclog.Trace: slog.LevelDebug - 4,
	hclog.Debug: slog.LevelDebug,
	hclog.Info:  slog.LevelInfo,
	hclog.Warn:  slog.LevelWarn,
	hclog.Error: slog.LevelError,
}

// logSink is an hclog.SinkAdapter that writes to a slog.Logger.
type logSink struct{ to *slog.Logger }

func (s logSink) Accept(_ string, level hclog.Level, msg string, args ...any) {
	if level == hclog.Warn && routine(msg, args) {
		level = hclog.Info
	}
	for i, arg := range args { // hclog passes a copy
		if f, ok := arg.(hclog.Format); ok && len(f) > 0 {
			args[i] = fmt.Sprintf(fmt.Sprint(f[0]), f[1:]...)
		}
	}
	s.to.Log(context.Background(), logLevels[level], msg, args...)
}

// routine reports whether a warning is a normal part of starting, joining or catching up.
func routine(msg string, args []any) bool {
	switch msg {
	case "no known peers, aborting election", "appendEntries rejected, sending older logs":
		return true
	case "failed to get previous log":
		return slices.Contains(args, any(raft.ErrLogNotFound))
	case "heartbeat timeout reached, starting election":
		return slices.Contains(args, any(raft.ServerID(""))) // there was no leader to lose
	}
	return false
}
