package logqueue

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"reflect"
	"slices"
	"sync"
	"time"
)

// Wrap returns a logger that queues records for log, and a function like Writer.Flush. Only the
// handler's Enabled method still runs on the caller's goroutine. If log already has a queue, Wrap
// returns it unchanged and leaves flushing to the queue's creator.
func Wrap(log *slog.Logger) (_ *slog.Logger, flush func(context.Context)) {
	if _, queued := log.Handler().(*handler); queued {
		return log, func(context.Context) {}
	}
	q := new(queue)
	return q.logger(log.Handler()), q.Flush
}

// Logger returns a logger that shares w's queue. newHandler receives the underlying writer.
func (w *Writer) Logger(newHandler func(io.Writer) slog.Handler) *slog.Logger {
	return w.logger(newHandler(w.out))
}

// Dropped returns the number of lines that log's queue has lost, or 0 if it has no queue.
func Dropped(log *slog.Logger) uint64 {
	h, queued := log.Handler().(*handler)
	if !queued {
		return 0
	}
	h.queue.mu.Lock()
	defer h.queue.mu.Unlock()
	return h.queue.dropped
}

func (q *queue) logger(root slog.Handler) *slog.Logger {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.reportGap = func(lines uint64) error {
		r := slog.NewRecord(time.Now(), slog.LevelWarn,
			"dropped log lines because the output was blocked or failing", 0)
		r.Add("lines", lines)
		return root.Handle(context.Background(), r)
	}
	return slog.New(&handler{q, root, func() slog.Handler { return root }})
}

type handler struct {
	queue *queue
	root  slog.Handler
	// target is root with attributes and groups. It is built lazily, because WithAttrs may need a
	// lock that a blocked Handle holds.
	target func() slog.Handler
}

func (h *handler) Enabled(ctx context.Context, l slog.Level) bool { return h.root.Enabled(ctx, l) }

func (h *handler) Handle(ctx context.Context, r slog.Record) error {
	queued := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	queued.AddAttrs(snapshot(slices.Collect(r.Attrs))...)
	h.queue.add(func() error { return h.target().Handle(context.WithoutCancel(ctx), queued) })
	return nil
}

func (h *handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	attrs = snapshot(attrs)
	return &handler{h.queue, h.root, sync.OnceValue(func() slog.Handler { return h.target().WithAttrs(attrs) })}
}

func (h *handler) WithGroup(name string) slog.Handler {
	return &handler{h.queue, h.root, sync.OnceValue(func() slog.Handler { return h.target().WithGroup(name) })}
}

// snapshot copies or formats the values that the caller could modify while they are queued.
func snapshot(attrs []slog.Attr) (copied []slog.Attr) {
	for _, a := range attrs {
		a.Value = a.Value.Resolve()
		switch v := a.Value.Any().(type) {
		case error, time.Time:
		case []slog.Attr:
			a.Value = slog.GroupValue(snapshot(v)...)
		case []string:
			a.Value = slog.AnyValue(slices.Clone(v))
		case []byte:
			a.Value = slog.AnyValue(slices.Clone(v))
		default:
			switch reflect.ValueOf(v).Kind() {
			case reflect.Pointer, reflect.Map, reflect.Slice, reflect.Struct:
				a.Value = slog.StringValue(fmt.Sprintf("%+v", v))
			}
		}
		copied = append(copied, a)
	}
	return copied
}
