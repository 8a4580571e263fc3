package raftgroup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/logqueue"
)

// NewLogger returns a logger for hashicorp/raft that adds the attribute component=raft. Raft repeats
// its warnings on every heartbeat, so each is logged at most once per peer every ten seconds.
//
// Elections and unreachable peers appear only at the debug level, because the node logs each change once.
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
	hclog.Info:  slog.LevelDebug,
	hclog.Warn:  slog.LevelWarn,
	hclog.Error: slog.LevelError,
}

// logSink is an hclog.SinkAdapter that writes to a slog.Logger.
type logSink struct{ to *slog.Logger }

func (s logSink) Accept(_ string, level hclog.Level, msg string, args ...any) {
	if level >= hclog.Warn && routine(msg, args) {
		level = hclog.Debug
	}
	for i, arg := range args { // hclog passes a copy
		if f, ok := arg.(hclog.Format); ok && len(f) > 0 {
			args[i] = fmt.Sprintf(fmt.Sprint(f[0]), f[1:]...)
		}
	}
	s.to.Log(context.Background(), logLevels[level], msg, args...)
}

// routine reports whether a message is a normal part of an election, of catching up, or of a peer's outage.
func routine(msg string, args []any) bool {
	switch msg {
	case "appendEntries rejected, sending older logs", "failed to contact", "peer has newer term, stopping replication":
		return true
	case "failed to get previous log":
		return slices.Contains(args, any(raft.ErrLogNotFound))
	case "failed to make requestVote RPC", "failed to heartbeat to", "failed to appendEntries to",
		"failed to pipeline appendEntries", "failed to start pipeline replication to", "failed to install snapshot",
		"failed to send snapshot to", "failed to decode incoming command", "failed to flush response":
		return slices.ContainsFunc(args, isNetworkError)
	}
	return strings.HasSuffix(msg, " election") || strings.Contains(msg, "vote request since")
}

func isNetworkError(arg any) bool {
	err, _ := arg.(error)
	if decode, ok := err.(interface{ Cause() error }); ok { // msgpack's errors have no Unwrap
		err = decode.Cause()
	}
	return errors.As(err, new(*net.OpError)) || errors.Is(err, io.EOF) || errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, raft.ErrPipelineShutdown) || errors.Is(err, raft.ErrTransportShutdown)
}
