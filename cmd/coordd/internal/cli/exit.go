package cli

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Exit codes, taken from sysexits.h where it has a match.
const (
	ExitDegraded      = 1   // the cluster grants leases but it or a job needs attention
	ExitUsage         = 64  // invalid flag, argument, environment variable or configuration file
	ExitBadData       = 65  // unreadable register or lock table
	ExitNeverIssued   = 65  // the cluster never issued the token
	ExitStateLost     = 65  // a checkpoint may have been lost, or the job is paused
	ExitMissed        = 66  // the requested changes, checkpoint or register do not exist
	ExitUnavailable   = 69  // no serving node was reached, or a limit was hit
	ExitInternal      = 70  // internal error or stalled disk
	ExitNotRetried    = 73  // --no-retry, and an earlier attempt did not complete
	ExitUnsaved       = 74  // the final state of --checkpoint-dir, or the completion of --once, was not saved
	ExitHeld          = 75  // another client holds the lease
	ExitLost          = 76  // the lease is lost or not held, or --at-most elapsed
	ExitDenied        = 77  // the credentials were rejected, or the policy denies the request
	ExitNotExecutable = 126 // the command cannot be executed
	ExitNotFound      = 127 // the command was not found
)

const exitCodesHelp = `Exit codes:
      0  success
      1  status: the cluster is degraded
         job list --check: a job needs attention
         job trigger --wait: a key did not complete
         drill run: a guarantee failed or could not be checked, or the cluster
         did not recover
     64  invalid flag, argument, environment variable or configuration file
     65  arbiter show: unreadable register
         fence check: the token was never issued for the lease
         import: not a lock table, or a token is too large
         run, checkpoint get: saved state may have been lost
         run: the job is paused
     66  lease watch: changes were missed
         checkpoint get: checkpoint not found
         arbiter show: root register not found
     69  the cluster or arbiter is unavailable: unreachable, no quorum, wrong
         cluster, in a grace period or at a limit such as --max-waiters;
         a write may still have taken effect
     70  internal error or stalled disk
     73  run --no-retry: an earlier attempt failed or was interrupted
         run --kubernetes-job: a Job created by hand found its key completed
     74  run: the final state of --checkpoint-dir was not saved, or the command
         succeeded but its --once key is not recorded as completed
     75  another client holds the lease (run: change this with --held-exit)
         import: locks are still held
     76  the lease is lost or not held, or the token is stale
         run: also when --at-most elapsed
     77  the token was rejected, or the policy denies the request
    126  run: the command is not executable
    127  run: the command was not found
  128+n  interrupted by signal n

Otherwise coordd run exits with its command's code.`

// ExitError sets the process's exit code. If it wraps no error, nothing is printed.
type ExitError struct {
	code int
	Err  error
}

// Exit returns an error that exits with code after printing err, which may be nil.
func Exit(code int, err error) error { return &ExitError{code, err} }

func (e *ExitError) Error() string {
	if e.Err == nil {
		return fmt.Sprintf("exit code %d", e.code)
	}
	return e.Err.Error()
}

func (e *ExitError) Unwrap() error { return e.Err }

// InterruptedError makes the process kill itself with SIGINT. After a normal exit, a shell would
// continue its script or loop despite the Ctrl-C.
type InterruptedError struct{ error }

// Interrupted marks err as the result of SIGINT.
func Interrupted(err error) error { return &InterruptedError{err} }

func (i *InterruptedError) Unwrap() error { return i.error }

// Usagef returns an error for an invalid invocation.
func Usagef(format string, args ...any) error {
	return Exit(ExitUsage, fmt.Errorf(format, args...))
}

// Required returns the error for a missing flag. hint says what to pass.
func Required(flag, hint string) error {
	return Usagef("--%s (or %s) is required: %s", flag, EnvName(flag), hint)
}

// ExitCode returns the exit code for a command's error.
func ExitCode(err error) int {
	switch e, ok := errors.AsType[*ExitError](err); {
	case err == nil:
		return 0
	case ok:
		return e.code
	case errors.Is(err, leases.ErrLost):
		return ExitLost
	case errs.IsAny(err, leases.ErrUnauthenticated, leases.ErrDenied):
		return ExitDenied
	case errors.Is(err, leases.ErrInvalid):
		return ExitUsage
	case errors.Is(err, leases.ErrHeld):
		return ExitHeld
	case errs.IsAny(err, checkpoints.ErrStateLost, runs.ErrPaused):
		return ExitStateLost
	case errors.Is(err, leases.ErrMissed):
		return ExitMissed
	case errs.IsAny(err, leases.ErrUnavailable, leases.ErrNoQuorum, leases.ErrNotLeader, leases.ErrUnknownOutcome,
		leases.ErrWrongCluster, leases.ErrExhausted, leases.ErrGrace, arbiter.ErrUnreachable,
		peers.ErrUnconfirmed, checkpoints.ErrIncomplete, peers.ErrBehind, context.DeadlineExceeded):
		return ExitUnavailable
	}
	return ExitInternal
}

// WithoutPath strips the path from a file error, for messages that already name the file.
func WithoutPath(err error) error {
	if path, ok := errors.AsType[*fs.PathError](err); ok {
		return path.Err
	}
	return err
}

// SplitErrors undoes errors.Join.
func SplitErrors(err error) []error {
	if err == nil {
		return nil
	}
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		return joined.Unwrap()
	}
	return []error{err}
}

// explain formats a command's final error as "cause; next step".
func explain(err error) string {
	cause, next := errs.Split(err)
	timeout, timedOut := errors.AsType[flagTimeout](err)
	if timedOut { // lower layers may quote it too
		if rest, ok := strings.CutSuffix(cause, ": "+timeout.Error()); ok { //arch:error-text for wording only
			cause = strings.ReplaceAll(rest, timeout.Error(), "no response") + ", " + timeout.Error()
		}
	}

	switch {
	case next != "":
	case errors.Is(err, leases.ErrHeld):
		next = "retry later or increase --wait"
	case errors.Is(err, leases.ErrNoQuorum):
		next = "see coordd status for the cause"
	case errors.Is(err, leases.ErrUnavailable) && timedOut:
		next = "check the nodes with coordd status"
	}
	return errs.OneLine(errors.New(errs.Join(cause, next)))
}
