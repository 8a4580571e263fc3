// Package logqueue isolates a program from a log destination that blocks or fails. Lines wait in a
// bounded queue. When it is full, the oldest are dropped, and the gap is reported in the log once
// the destination works again. Throttle limits repeated lines.
package logqueue

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"sync"
	"time"
)

const (
	maxLines   = 4096
	finalLines = 4 // kept when a slow destination cannot take the backlog during Flush

	// Flush counts intervals instead of using a deadline, so that a pause of the whole process is
	// not mistaken for a blocked destination.
	flushInterval  = 10 * time.Millisecond
	flushIntervals = 100
)

// queue writes lines in order, on a goroutine that runs only while there are any.
type queue struct {
	mu        sync.Mutex // guards all fields; never held while writing
	reportGap func(lines uint64) error
	lines     []func() error
	drained   chan struct{} // closed when the goroutine ends; nil if none runs
	dropped   uint64
	reported  uint64 // the part of dropped that has been reported
}

func (q *queue) add(write func() error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.lines = append(q.lines, write)
	q.trim(maxLines)
	if q.drained == nil {
		q.drained = make(chan struct{})
		go q.drain()
	}
}

// trim drops all but the newest lines. The caller must hold mu.
func (q *queue) trim(keep int) {
	n := max(0, len(q.lines)-keep)
	q.lines = q.lines[n:]
	q.dropped += uint64(n)
}

func (q *queue) drain() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.lines) > 0 {
		write := q.lines[0]
		report := q.reportGap
		gap := q.dropped - q.reported
		q.lines = q.lines[1:]
		if gap > 0 && q.try(func() error { return report(gap) }) {
			q.reported += gap
		}
		if !q.try(write) {
			q.dropped++
		}
	}

	close(q.drained)
	q.lines = nil
	q.drained = nil
}

// try releases mu while it calls write. A panic counts as a failure.
func (q *queue) try(write func() error) (ok bool) {
	q.mu.Unlock()
	defer q.mu.Lock()
	defer func() { _ = recover() }()
	return write() == nil
}

// Flush waits until the queue is empty, ctx is done or about a second has passed. Halfway through,
// it skips to the last lines, which usually say why the program is exiting.
func (q *queue) Flush(ctx context.Context) {
	for i := 0; i < flushIntervals && ctx.Err() == nil; i++ {
		q.mu.Lock()
		if i == flushIntervals/2 {
			q.trim(finalLines)
		}
		drained := q.drained
		q.mu.Unlock()
		if drained == nil {
			return
		}
		select {
		case <-drained:
		case <-ctx.Done():
		case <-time.After(flushInterval):
		}
	}
}

// Writer is an io.Writer that never blocks or fails. It is safe for concurrent use.
type Writer struct {
	queue
	out io.Writer
}

// NewWriter returns a Writer for out. Call Flush before exiting.
func NewWriter(out io.Writer) *Writer {
	return &Writer{out: out, queue: queue{reportGap: func(lines uint64) error {
		_, err := fmt.Fprintf(out, "coordd: dropped %d lines because the output was blocked or failing\n", lines)
		return err
	}}}
}

// Write queues a copy of p as one line.
func (w *Writer) Write(p []byte) (int, error) {
	p = bytes.Clone(p)
	w.add(func() error {
		_, err := w.out.Write(p)
		return err
	})
	return len(p), nil
}
