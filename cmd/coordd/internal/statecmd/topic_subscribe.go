package statecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// subscriber reads a topic and resumes after node failures. It is not safe for concurrent use.
type subscriber struct {
	topic   string
	at      vclock.Context // position of the last delivered event
	follow  bool
	timeout time.Duration // from --timeout
	stderr  io.Writer
}

// run delivers each event once. With follow set, it never returns nil.
func (s *subscriber) run(ctx context.Context, conn *transport.Conn, on func(topics.Event) error) error {
	if s.follow { // the topic may be idle, so --timeout only covers reaching a node
		err := cli.Retry(ctx, s.timeout, "--timeout", func(ctx context.Context) error {
			_, err := conn.Topics().Topics(ctx, s.topic)
			if errors.Is(err, peers.ErrBehind) { // it can still stream
				return nil
			}
			return err
		})
		if err != nil {
			return err
		}
	}

	ctx, search, end := cli.WithIdleTimeout(ctx, s.timeout)
	defer end()
	if s.follow {
		search.Stop()
	}

	var lastErr error
	var down cli.Outage
	for pause := cli.MinRetryDelay; ; pause = min(2*pause, cli.MaxRetryDelay) {
		err := conn.Topics().Subscribe(ctx, s.topic, s.at, s.follow, func(e topics.Event) error {
			pause = cli.MinRetryDelay
			s.at = e.Position
			if !s.follow {
				search.Reset(s.timeout)
			}
			return on(e)
		})
		if !cli.Retryable(err) {
			return err
		}
		if ctx.Err() == nil {
			lastErr = err
		}
		if s.follow && down.ShouldWarn(err) {
			fmt.Fprintf(s.stderr, "coordd: %v; retrying\n", err)
		}
		if !cli.Sleep(ctx, pause) {
			return s.stopError(ctx, lastErr)
		}
	}
}

// stopError combines the last error from a node with the cause of ctx.
func (s *subscriber) stopError(ctx context.Context, lastErr error) error {
	switch {
	case lastErr == nil && s.follow: // an idle topic is not an error
		return context.Cause(ctx)
	case lastErr == nil:
		lastErr = &leases.UnavailableError{Reason: fmt.Sprintf("cannot read topic %q to its end", s.topic)}
	}
	return fmt.Errorf("%w: %w", lastErr, context.Cause(ctx))
}
