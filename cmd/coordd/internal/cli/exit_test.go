package cli

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

func TestExitCode(t *testing.T) {
	for _, c := range []struct {
		err  error
		want int
	}{
		{nil, 0},
		{errors.New("anything else"), ExitInternal},
		{Usagef("wrong"), ExitUsage},
		{fmt.Errorf("run: %w", Exit(3, nil)), 3},
		{Exit(3, leases.ErrHeld), 3},
		{&leases.InvalidError{}, ExitUsage},
		{&leases.HeldError{}, ExitHeld},
		{errors.Join(&leases.HeldError{}, context.DeadlineExceeded), ExitHeld},
		{leases.ErrLost, ExitLost},
		{leases.ErrExpired, ExitLost},
		{&leases.NotHeldError{}, ExitLost},
		{leases.ErrNoQuorum, ExitUnavailable},
		{&leases.NotLeaderError{}, ExitUnavailable},
		{&leases.UnavailableError{}, ExitUnavailable},
		{leases.ErrUnknownOutcome, ExitUnavailable},
		{&leases.WrongClusterError{}, ExitUnavailable},
		{&leases.ExhaustedError{}, ExitUnavailable},
		{&leases.GraceError{}, ExitUnavailable},
		{arbiter.Unreachable("k", errors.New("no route")), ExitUnavailable},
		{context.DeadlineExceeded, ExitUnavailable},
	} {
		if got := ExitCode(c.err); got != c.want {
			t.Errorf("%v: got %d, want %d", c.err, got, c.want)
		}
	}
}

func TestErrorsEndWithTheNextStep(t *testing.T) {
	late := func(err error) error { return fmt.Errorf("%w: %w", err, timeoutError(time.Second, "--timeout")) }
	for _, c := range []struct {
		err  error
		want string
	}{
		{errors.New("disk full"), "disk full"},
		{leases.ErrHeld, leases.ErrHeld.Error() + "; retry later or increase --wait"},
		{late(leases.ErrNoQuorum), "no quorum, gave up after 1s (--timeout); see coordd status for the cause"},
		{
			late(errs.Errorf(leases.ErrUnavailable, "n1 is down; start it")),
			"n1 is down, gave up after 1s (--timeout); start it",
		},
		{
			late(&leases.UnavailableError{Reason: "n1 hangs"}),
			"n1 hangs, gave up after 1s (--timeout); check the nodes with coordd status",
		},
	} {
		if got := explain(c.err); got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
}
