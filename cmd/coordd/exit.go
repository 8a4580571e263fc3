package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Exit codes, taken from sysexits.h where it has a match.
const (
	exitUsage         = 64  // invalid flag, argument, environment variable or configuration file
	exitBadData       = 65  // unreadable register or lock table
	exitNeverIssued   = 65  // the cluster never issued the token
	exitMissed        = 66  // the requested changes or checkpoint do not exist
	exitUnavailable   = 69  // no serving node was reached, or a limit was hit
	exitInternal      = 70  // internal error or stalled disk
	exitUnsaved       = 74  // the final state of --checkpoint-dir was not saved
	exitHeld          = 75  // another client holds the lease
	exitLost          = 76  // the lease is lost or not held, or --at-most elapsed
	exitNotExecutable = 126 // the command cannot be executed
	exitNotFound      = 127 // the command was not found
)

const exitCodesHelp = `Exit codes:
      0  success
      1  drill run: a guarantee failed or could not be checked, or the cluster
         did not recover
     64  invalid flag, argument, environment variable or configuration file
     65  arbiter show: unreadable register
         fence check: the token was never issued for the lease
         import: not a lock table, or a token is too large
     66  lease watch: changes were missed
         checkpoint get: checkpoint not found
     69  the cluster or arbiter is unavailable: unreachable, no quorum, wrong
         cluster, in a grace period or at a limit such as --max-waiters;
         a write may still have taken effect
     70  internal error or stalled disk
     74  run: the final state of --checkpoint-dir was not saved
     75  another client holds the lease (run: change this with --held-exit)
         import: locks are still held
     76  the lease is lost or not held, or the token is stale
         run: also when --at-most elapsed
    126  run: the command is not executable
    127  run: the command was not found
  128+n  interrupted by signal n

Otherwise coordd run exits with its command's code.`

// exitError sets the process's exit code. If it wraps no error, nothing is printed.
type exitError struct {
	code int
	err  error
}

// exit returns an error that exits with code after printing err, which may be nil.
func exit(code int, err error) error { return &exitError{code, err} }

func (e *exitError) Error() string {
	if e.err == nil {
		return fmt.Sprintf("exit code %d", e.code)
	}
	return e.err.Error()
}

func (e *exitError) Unwrap() error { return e.err }

// interruptedError makes the process kill itself with SIGINT. After a normal exit, a shell would
// continue its script or loop despite the Ctrl-C.
type interruptedError struct{ error }

// interrupted marks err as the result of SIGINT.
func interrupted(err error) error { return &interruptedError{err} }

func (i *interruptedError) Unwrap() error { return i.error }

// usagef returns an error for an invalid invocation.
func usagef(format string, args ...any) error {
	return exit(exitUsage, fmt.Errorf(format, args...))
}

// exitCode returns the exit code for a command's error.
func exitCode(err error) int {
	if err == nil {
		return 0
	}
	if e, ok := errors.AsType[*exitError](err); ok {
		return e.code
	}
	for _, row := range []struct {
		code int
		of   []error
	}{
		{exitUsage, []error{leases.ErrInvalid}},
		{exitLost, []error{leases.ErrLost, leases.ErrExpired, leases.ErrNotHeld, checkpoints.ErrStale}},
		{exitHeld, []error{leases.ErrHeld}},
		{exitMissed, []error{leases.ErrMissed}},
		{exitUnavailable, []error{
			leases.ErrUnavailable, leases.ErrNoQuorum, leases.ErrNotLeader, leases.ErrUnknownOutcome,
			leases.ErrWrongCluster, leases.ErrExhausted, leases.ErrGrace, arbiter.ErrUnreachable,
			peers.ErrUnconfirmed, checkpoints.ErrIncomplete, peers.ErrBehind, context.DeadlineExceeded,
		}},
	} {
		for _, target := range row.of {
			if errors.Is(err, target) {
				return row.code
			}
		}
	}
	return exitInternal
}

// oneLine returns an error's text on a single line.
func oneLine(err error) string {
	return strings.Join(strings.FieldsFunc(err.Error(), func(r rune) bool { return r == '\n' || r == '\r' }), "; ")
}
