package runcmd

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/supervisor"
	"github.com/coordd/coordd/leases"
)

// This file turns the ways in which a run can end into exit errors: errors that carry the exit code
// of this process (see cli.Exit). The command's own code is passed on, and the codes for a signal
// or a command that cannot be executed are those of a shell, so that scripts need no changes.

// signalExitCode returns the code that a shell reports for a process that sig has killed.
func signalExitCode(sig unix.Signal) int { return 128 + int(sig) }

// acquireError returns the exit error for a failed acquire.
func (j *job) acquireError(err error) error {
	if sig, ok := errors.AsType[*cli.SignalError](err); ok {
		j.stopOn(sig.Signal)
		return j.routineExit(signalExitCode(sig.Signal), fmt.Errorf("interrupted by %s before %s was acquired",
			unix.SignalName(sig.Signal), j.wanted()))
	}
	if errors.Is(err, leases.ErrHeld) {
		return j.routineExit(j.heldExit, err)
	}
	return err
}

// startError returns the exit error for a command that could not start.
func (j *job) startError(err error) error {
	code := cli.ExitInternal
	hint := ""
	_, execFailed := errors.AsType[*exec.Error](err)
	switch {
	case errors.Is(err, supervisor.ErrTooLate):
		code = cli.ExitLost
	case execFailed && errors.Is(err, unix.ENOENT): // lookPath found the file itself
		code = cli.ExitNotFound
		hint = "; check the interpreter in its #! line, or its dynamic loader"
	case execFailed:
		code = cli.ExitNotExecutable
		if errors.Is(err, unix.ENOEXEC) {
			hint = "; check the binary's platform, or start the script with a line such as #!/bin/sh"
		}
	}
	return cli.Exit(code, fmt.Errorf("run %s: %w%s", j.name, err, hint))
}

// resultError returns the exit error for a command that has run. If the lease ended before the
// command did, lost is the reason.
func (j *job) resultError(r supervisor.Result, lost error) error {
	code, reason := j.classify(r)
	err := fmt.Errorf("run %s: %s", j.name, reason)
	switch {
	case code == 0 && j.interrupted: // Ctrl-C after the command's success, as during --at-least
		return j.routineExit(code, nil)
	case code == 0:
		return nil
	case r.Lost && lost != nil:
		return cli.Exit(code, fmt.Errorf("%w: %w", err, lost))
	case r.Lost, r.TimedOut, r.SupervisorKilled:
		return cli.Exit(code, err)
	}
	return j.routineExit(code, err)
}

// routineExit returns an exit error whose message --quiet suppresses.
func (j *job) routineExit(code int, err error) error {
	if j.quiet {
		err = nil
	}
	if j.interrupted {
		return cli.Interrupted(cli.Exit(code, err))
	}
	return cli.Exit(code, err)
}

// classify returns the exit code and the message for a command's result.
func (j *job) classify(r supervisor.Result) (code int, reason string) {
	switch {
	case r.Lost:
		return cli.ExitLost, "command terminated: lease lost or not renewed in time"
	case r.TimedOut:
		return cli.ExitLost, fmt.Sprintf("command terminated: ran longer than --at-most %v", j.atMost)
	case r.SupervisorKilled:
		return signalExitCode(unix.SIGKILL), "command terminated: its supervisor process was killed"
	case r.Status.Signaled():
		sig := r.Status.Signal()
		return signalExitCode(sig), fmt.Sprintf("command killed by %s", unix.SignalName(sig))
	case r.Status.ExitStatus() != 0:
		return r.Status.ExitStatus(), fmt.Sprintf("command exited with code %d", r.Status.ExitStatus())
	}
	return 0, ""
}

// lookPath finds the command's executable as a shell would.
func lookPath(command string) (string, error) {
	path, err := exec.LookPath(command)
	if err == nil || errors.Is(err, exec.ErrDot) { // respect a "." in PATH
		return path, nil
	}
	if !strings.ContainsRune(command, filepath.Separator) {
		// LookPath passes over a file that is not executable, but that case has its own exit code.
		for _, dir := range filepath.SplitList(os.Getenv("PATH")) {
			candidate := filepath.Join(dir, command)
			if info, statErr := os.Stat(candidate); statErr == nil && info.Mode().IsRegular() {
				return "", cli.Exit(cli.ExitNotExecutable, fmt.Errorf("command %s is not executable", candidate))
			}
		}
		return "", cli.Exit(cli.ExitNotFound, fmt.Errorf("command %q not found in PATH", command))
	}
	if errors.Is(err, os.ErrNotExist) || errors.Is(err, unix.ENOTDIR) {
		return "", cli.Exit(cli.ExitNotFound, fmt.Errorf("command %s not found", command))
	}
	return "", cli.Exit(cli.ExitNotExecutable, fmt.Errorf("command %s is not executable: %w",
		command, errors.Unwrap(err)))
}
