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

// acquireError returns the exit error for a failed acquire.
func (j *job) acquireError(err error) error {
	if sig, ok := errors.AsType[*cli.SignalError](err); ok {
		j.stopOn(sig.Signal)
		return j.routineExit(128+int(sig.Signal), fmt.Errorf("interrupted by %s before lease %q was acquired",
			unix.SignalName(sig.Signal), j.name))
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
	switch execution, _ := errors.AsType[*exec.Error](err); {
	case errors.Is(err, supervisor.ErrTooLate):
		code = cli.ExitLost
	case execution != nil && errors.Is(err, unix.ENOENT): // lookPath found the file itself
		code = cli.ExitNotFound
		hint = "; check the interpreter in its #! line, or its dynamic loader"
	case execution != nil:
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
	case code == 0 && j.interrupted: // during --at-least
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
		return 128 + int(unix.SIGKILL), "command terminated: its supervisor process was killed"
	case r.Status.Signaled():
		return 128 + int(r.Status.Signal()), fmt.Sprintf("command killed by %s", unix.SignalName(r.Status.Signal()))
	case r.Status.ExitStatus() != 0:
		return r.Status.ExitStatus(), fmt.Sprintf("command exited with code %d", r.Status.ExitStatus())
	}
	return 0, ""
}

// lookPath finds the command's executable as a shell would.
func lookPath(command string) (path string, err error) {
	path, err = exec.LookPath(command)
	if err == nil || errors.Is(err, exec.ErrDot) { // respect a "." in PATH
		return path, nil
	}
	if !strings.ContainsRune(command, filepath.Separator) {
		for _, dir := range filepath.SplitList(os.Getenv("PATH")) {
			if info, e := os.Stat(filepath.Join(dir, command)); e == nil && info.Mode().IsRegular() {
				return "", cli.Exit(cli.ExitNotExecutable, fmt.Errorf("command %s is not executable",
					filepath.Join(dir, command)))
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
