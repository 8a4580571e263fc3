package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// What is told at the end is what was wrong, with the bound: not that a last try had no
// time left, and never a context's own words.
func TestUntilAnsweredSaysWhatWasWrong(t *testing.T) {
	const timeout = 400 * time.Millisecond
	incomplete := &checkpoints.IncompleteError{Missing: []string{"n2", "n3"}}
	for _, c := range []struct {
		name string
		call func(context.Context) error
		says string
	}{
		{"the last tries are hurried", func(ctx context.Context) error {
			if end, _ := ctx.Deadline(); time.Until(end) < 100*time.Millisecond {
				return &leases.UnavailableError{Reason: "no time is left"}
			}
			return incomplete
		}, incomplete.Error()},
		{"nobody answers", func(ctx context.Context) error {
			<-ctx.Done()
			return fmt.Errorf("%w: no answer from node n1 so far: %w", leases.ErrUnknownOutcome, context.Cause(ctx))
		}, "outcome unknown: no answer from node n1 so far: no answer within 400ms"},
		{"a bare end", func(ctx context.Context) error {
			<-ctx.Done()
			return context.Cause(ctx)
		}, "no answer within 400ms"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			err := untilAnswered(t.Context(), timeout, "--timeout", c.call)
			if want := c.says + ": gave up after 400ms (--timeout)"; err.Error() != want || exitCode(err) != exitUnavailable {
				t.Errorf("got %q with code %d, want %q with %d", err, exitCode(err), want, exitUnavailable)
			}
		})
	}
}

// A node that says nothing at all is said to have done so.
func TestSubscriberOfSilence(t *testing.T) {
	s := subscriber{topic: "stock"}
	over := errors.New("over")
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(over)
	if err := s.stopped(ctx, nil); !errors.Is(err, over) || !errors.Is(err, leases.ErrUnavailable) || !strings.Contains(err.Error(), `topic "stock"`) {
		t.Errorf("got %v, want that nobody has told it", err)
	}
	s.follow = true
	if err := s.stopped(ctx, nil); err != over {
		t.Errorf("of a topic that may be silent: got %v, want %v", err, over)
	}
}
