// Package raftlog adapts a slog.Logger for hashicorp/raft.
package raftlog

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log"
	"log/slog"
	"slices"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// LevelTrace is the slog level of Raft's trace messages.
const LevelTrace = slog.LevelDebug - 4

// New returns a logger that adds the attribute component=raft. It logs the same warning or error
// about a peer at most once every ten seconds. The slog handler controls the level; SetLevel does
// nothing.
func New(to *slog.Logger) hclog.Logger { return &logger{to: to, name: "raft", throttle: &throttle{}} }

// logger is immutable except for its throttle, so Raft's goroutines can share it.
type logger struct {
	*throttle
	to   *slog.Logger
	name string // the component; Named appends to it
	args []any  // from With
}

func (l *logger) Log(level hclog.Level, msg string, args ...any) {
	if level == hclog.Warn && routine(msg, args) {
		level = hclog.Info
	}
	at, ok := slogLevel(level)
	ctx := context.Background()
	if !ok || !l.to.Enabled(ctx, at) {
		return
	}
	pass, suppressed := l.allow(at, msg, args)
	if !pass {
		return
	}
	attrs := append(make([]slog.Attr, 0, 2+(len(l.args)+len(args)+1)/2), slog.String("component", l.name))
	attrs = appendAttrs(attrs, l.args)
	attrs = appendAttrs(attrs, args)
	if suppressed > 0 {
		attrs = append(attrs, slog.Int("suppressed", suppressed))
	}
	l.to.LogAttrs(ctx, at, msg, attrs...)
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

func (l *logger) Trace(msg string, args ...any) { l.Log(hclog.Trace, msg, args...) }
func (l *logger) Debug(msg string, args ...any) { l.Log(hclog.Debug, msg, args...) }
func (l *logger) Info(msg string, args ...any)  { l.Log(hclog.Info, msg, args...) }
func (l *logger) Warn(msg string, args ...any)  { l.Log(hclog.Warn, msg, args...) }
func (l *logger) Error(msg string, args ...any) { l.Log(hclog.Error, msg, args...) }

func (l *logger) IsTrace() bool { return l.enabled(hclog.Trace) }
func (l *logger) IsDebug() bool { return l.enabled(hclog.Debug) }
func (l *logger) IsInfo() bool  { return l.enabled(hclog.Info) }
func (l *logger) IsWarn() bool  { return l.enabled(hclog.Warn) }
func (l *logger) IsError() bool { return l.enabled(hclog.Error) }

func (l *logger) enabled(level hclog.Level) bool {
	at, ok := slogLevel(level)
	return ok && l.to.Enabled(context.Background(), at)
}

func (l *logger) ImpliedArgs() []any { return slices.Clone(l.args) }

func (l *logger) With(args ...any) hclog.Logger {
	return &logger{throttle: l.throttle, to: l.to, name: l.name, args: slices.Concat(l.args, pairs(args))}
}

func (l *logger) Name() string { return l.name }

func (l *logger) Named(name string) hclog.Logger {
	if l.name != "" {
		name = l.name + "." + name
	}
	return l.ResetNamed(name)
}

func (l *logger) ResetNamed(name string) hclog.Logger {
	return &logger{throttle: l.throttle, to: l.to, name: name, args: l.args}
}

func (l *logger) SetLevel(hclog.Level) {}

func (l *logger) GetLevel() hclog.Level {
	for level := hclog.Trace; level <= hclog.Error; level++ {
		if l.enabled(level) {
			return level
		}
	}
	return hclog.Off
}

func (l *logger) StandardLogger(opts *hclog.StandardLoggerOptions) *log.Logger {
	return log.New(l.StandardWriter(opts), "", 0)
}

func (l *logger) StandardWriter(opts *hclog.StandardLoggerOptions) io.Writer {
	level := hclog.Info
	if opts != nil && opts.ForceLevel != hclog.NoLevel {
		level = opts.ForceLevel
	}
	return lines{l, level}
}

// lines logs each write as one message; log.Logger writes whole lines.
type lines struct {
	to    *logger
	level hclog.Level
}

func (w lines) Write(b []byte) (int, error) {
	w.to.Log(w.level, string(bytes.TrimRight(b, " \t\r\n")))
	return len(b), nil
}

func slogLevel(level hclog.Level) (slog.Level, bool) {
	switch level {
	case hclog.Trace:
		return LevelTrace, true
	case hclog.Debug:
		return slog.LevelDebug, true
	case hclog.Info, hclog.NoLevel:
		return slog.LevelInfo, true
	case hclog.Warn:
		return slog.LevelWarn, true
	case hclog.Error:
		return slog.LevelError, true
	default:
		return 0, false
	}
}

// pairs gives a trailing value without a key hclog's placeholder key.
func pairs(args []any) []any {
	if len(args)%2 == 0 {
		return args
	}
	return append(slices.Clone(args[:len(args)-1]), hclog.MissingKey, args[len(args)-1])
}

func appendAttrs(attrs []slog.Attr, args []any) []slog.Attr {
	args = pairs(args)
	for i := 0; i < len(args); i += 2 {
		attrs = append(attrs, slog.Any(text(args[i]), value(args[i+1])))
	}
	return attrs
}

func text(v any) string {
	if s, ok := v.(string); ok {
		return s
	}
	return fmt.Sprint(v)
}

// value resolves hclog's formatting types.
func value(v any) any {
	switch v := v.(type) {
	case hclog.Format:
		if format, ok := first(v); ok {
			return fmt.Sprintf(format, v[1:]...)
		}
		return fmt.Sprint(v...)
	case hclog.Hex:
		return fmt.Sprintf("0x%x", int(v))
	case hclog.Octal:
		return fmt.Sprintf("0%o", int(v))
	case hclog.Binary:
		return fmt.Sprintf("0b%b", int(v))
	case hclog.CapturedStacktrace:
		return string(v)
	case hclog.Quote:
		return string(v)
	}
	return v
}

func first(f hclog.Format) (string, bool) {
	if len(f) == 0 {
		return "", false
	}
	s, ok := f[0].(string)
	return s, ok
}
