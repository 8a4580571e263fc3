package cli

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A last try that only ran out of time must not hide the real cause.
func TestRetryReportsCauseAndTimeout(t *testing.T) {
	const timeout = 400 * time.Millisecond
	incomplete := &checkpoints.IncompleteError{Missing: []string{"n2", "n3"}}
	for _, c := range []struct {
		name     string
		call     func(context.Context) error
		wantText string
	}{
		{"last tries have too little time", func(ctx context.Context) error {
			if end, _ := ctx.Deadline(); time.Until(end) < 100*time.Millisecond {
				return &leases.UnavailableError{Reason: "no time is left"}
			}
			return incomplete
		}, incomplete.Error()},
		{"no response", func(ctx context.Context) error {
			<-ctx.Done()
			return fmt.Errorf("%w: node n1: %w", leases.ErrUnknownOutcome, context.Cause(ctx))
		}, "unknown outcome: node n1: no response"},
		{"bare timeout", func(ctx context.Context) error {
			<-ctx.Done()
			return context.Cause(ctx)
		}, "no response"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			err := Retry(t.Context(), timeout, "--timeout", c.call)
			if want := c.wantText + ": gave up after 400ms (--timeout)"; err.Error() != want ||
				ExitCode(err) != ExitUnavailable {
				t.Errorf("got %q with code %d, want %q with %d", err, ExitCode(err), want, ExitUnavailable)
			}
		})
	}
}
