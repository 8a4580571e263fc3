package main

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// subscriber reads a topic over failures of nodes. One goroutine has it.
type subscriber struct {
	topic   string
	at      vclock.Context // what was read
	follow  bool
	timeout time.Duration // of --timeout
	stderr  io.Writer
}

// run tells what there is, each once. With follow it never returns nil.
func (s *subscriber) run(ctx context.Context, conn *transport.Conn, on func(topics.Event) error) error {
	if s.follow { // a topic may be silent for long: it is enough that a node answers
		err := untilAnswered(ctx, s.timeout, "--timeout", func(ctx context.Context) error {
			_, err := conn.Topics().Topics(ctx, s.topic)
			return err
		})
		if err != nil {
			return err
		}
	}
	ctx, search, end := untilFound(ctx, s.timeout)
	defer end()
	if s.follow {
		search.Stop()
	}
	var said error
	var silence silence
	for pause := minPause; ; pause = min(2*pause, maxPause) {
		err := conn.Topics().Subscribe(ctx, s.topic, s.at, s.follow, func(e topics.Event) error {
			pause = minPause
			if s.at = e.Position; !s.follow {
				search.Reset(s.timeout)
			}
			return on(e)
		})
		if !again(err) {
			return err
		}
		if ctx.Err() == nil {
			said = err
		}
		if s.follow && silence.breaks(err) {
			fmt.Fprintf(s.stderr, "coordd: %v; trying on\n", err)
		}
		if !sleep(ctx, pause) {
			return s.stopped(ctx, said)
		}
	}
}

// stopped is why nothing more is told: what a node said last, and that ctx has ended.
func (s *subscriber) stopped(ctx context.Context, said error) error {
	switch {
	case said == nil && s.follow: // nothing is wrong
		return context.Cause(ctx)
	case said == nil:
		said = &leases.UnavailableError{Reason: fmt.Sprintf("no node has told topic %q to its end", s.topic)}
	}
	return fmt.Errorf("%w: %w", said, context.Cause(ctx))
}
