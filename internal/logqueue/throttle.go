package logqueue

import (
	"context"
	"log/slog"
	"maps"
	"sync"
	"time"
)

// Unlimited is the kind of a record that Throttle never suppresses.
const Unlimited = ""

// maxKinds limits the kinds that a throttle tracks. Further kinds share one limit.
const maxKinds = 256

// Throttle returns a logger that writes at most the given number of lines of each kind per
// interval, so that an outage or a remote host cannot fill the disk. The next line of a kind counts
// the dropped ones in the attribute "suppressed". If kind is nil, a record's kind is its level.
// Loggers derived from the result share its limits.
func Throttle(log *slog.Logger, lines int, interval time.Duration, kind func(slog.Record) string) *slog.Logger {
	if kind == nil {
		kind = func(r slog.Record) string { return r.Level.String() }
	}
	l := &limiter{lines: lines, interval: interval, windows: map[string]*window{}}
	return slog.New(throttle{log.Handler(), kind, l})
}

type throttle struct {
	slog.Handler
	kind    func(slog.Record) string
	limiter *limiter
}

func (t throttle) Handle(ctx context.Context, r slog.Record) error {
	if kind := t.kind(r); kind != Unlimited {
		ok, suppressed := t.limiter.allow(kind, r.Time)
		if !ok {
			return nil
		}
		if suppressed > 0 {
			r = r.Clone()
			r.AddAttrs(slog.Int("suppressed", suppressed))
		}
	}
	return t.Handler.Handle(ctx, r)
}

func (t throttle) WithAttrs(attrs []slog.Attr) slog.Handler {
	return throttle{t.Handler.WithAttrs(attrs), t.kind, t.limiter}
}

func (t throttle) WithGroup(name string) slog.Handler {
	return throttle{t.Handler.WithGroup(name), t.kind, t.limiter}
}

type limiter struct {
	lines    int
	interval time.Duration

	mu       sync.Mutex // guards the fields below
	windows  map[string]*window
	overflow window
}

// window counts the lines of one kind in the current interval.
type window struct {
	end                 time.Time
	written, suppressed int
}

// allow reports whether to write a line, and how many of its kind were suppressed before it.
func (l *limiter) allow(kind string, now time.Time) (ok bool, suppressed int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	w := l.window(kind, now)
	if !now.Before(w.end) {
		w.end = now.Add(l.interval)
		w.written = 0
	}
	if w.written == l.lines {
		w.suppressed++
		return false, 0
	}

	suppressed, w.suppressed = w.suppressed, 0
	w.written++
	return true, suppressed
}

// window requires mu.
func (l *limiter) window(kind string, now time.Time) *window {
	if w, ok := l.windows[kind]; ok {
		return w
	}
	if len(l.windows) == maxKinds {
		maps.DeleteFunc(l.windows, func(_ string, w *window) bool { return !now.Before(w.end) })
	}
	if len(l.windows) == maxKinds {
		return &l.overflow
	}
	l.windows[kind] = new(window)
	return l.windows[kind]
}
