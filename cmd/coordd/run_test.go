package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/cmd/coordd/internal/supervisor"
	"github.com/coordd/coordd/leases"
)

// nowhere is an address with no listener.
const nowhere = "127.0.0.1:1"

func TestSplitArgs(t *testing.T) {
	for _, c := range []struct {
		args string
		name string
		argv []string
		ttl  time.Duration
		fail string
	}{
		{args: "job cmd", name: "job", argv: []string{"cmd"}, ttl: 15 * time.Second},
		{args: "--ttl 5s job cmd", name: "job", argv: []string{"cmd"}, ttl: 5 * time.Second},
		{args: "job --ttl 5s cmd", name: "job", argv: []string{"cmd"}, ttl: 5 * time.Second},
		{args: "--ttl 9s job --ttl 5s cmd", name: "job", argv: []string{"cmd"}, ttl: 5 * time.Second},
		{args: "job cmd --ttl 5s", name: "job", argv: []string{"cmd", "--ttl", "5s"}, ttl: 15 * time.Second},
		{args: "job --ttl 5s -- cmd -x", name: "job", argv: []string{"cmd", "-x"}, ttl: 5 * time.Second},
		{args: "job -- --odd", name: "job", argv: []string{"--odd"}, ttl: 15 * time.Second},
		{args: "job -- cmd -- x", name: "job", argv: []string{"cmd", "--", "x"}, ttl: 15 * time.Second},
		{args: "job cmd -- x", name: "job", argv: []string{"cmd", "--", "x"}, ttl: 15 * time.Second},
		{args: "--ttl 5s -- job cmd --ttl 9s", name: "job", argv: []string{"cmd", "--ttl", "9s"}, ttl: 5 * time.Second},
		{args: "-- job -- cmd", name: "job", argv: []string{"cmd"}, ttl: 15 * time.Second},
		{args: "-q job cmd -q", name: "job", argv: []string{"cmd", "-q"}, ttl: 15 * time.Second},
		{args: "", fail: "NAME"},
		{args: "job", fail: "COMMAND"},
		{args: "job --", fail: "COMMAND"},
		{args: "job --ttl 5s", fail: "COMMAND"},
		{args: "job --nonsense cmd", fail: "nonsense"},
	} {
		cmd := newRun()
		fs := cmd.Flags()
		if err := fs.Parse(strings.Fields(c.args)); err != nil {
			t.Fatal(err)
		}
		name, argv, err := splitArgs(fs, fs.Args())
		if c.fail != "" {
			if err == nil || !strings.Contains(err.Error(), c.fail) {
				t.Errorf("%q: got %v, want an error about %s", c.args, err, c.fail)
			}
			continue
		}
		ttl, _ := fs.GetDuration("ttl")
		if err != nil || name != c.name || !slices.Equal(argv, c.argv) || ttl != c.ttl {
			t.Errorf("%q: got %q, %q, %v, %v, want %q, %q, %v", c.args, name, argv, ttl, err, c.name, c.argv, c.ttl)
		}
	}
}

func TestRunUsage(t *testing.T) {
	for _, c := range []struct{ args, want string }{
		{"run", "NAME"},
		{"run job", "COMMAND"},
		{"run job --tll 5s true", "did you mean --ttl?"},
		{"run @job true", `invalid name "@job"`},
		{"run --ttl 2s job true", "invalid --ttl 2s: want from 3s to 5m0s"},
		{"run --ttl 6m job true", "invalid --ttl 6m0s: want from 3s to 5m0s"},
		{"run --ttl 3.0005s job true", "whole milliseconds"},
		{"run --ttl 9s --kill-after 4s job true", "invalid --kill-after 4s: want from 0s to a third of --ttl, 3s"},
		{"run --kill-after -1s job true", "invalid --kill-after -1s"},
		{"run --wait soon job true", "forever"},
		{"run --wait -1s job true", "forever"},
		{"run --held-exit 256 job true", "want from 0 to 255"},
		{"run --at-least -1s job true", "invalid --at-least -1s: want more than 0s"},
		{"run --at-most -1s job true", "invalid --at-most -1s: want more than 0s"},
		{"run --at-least 2h --at-most 1h job true", "invalid --at-least 2h0m0s: it exceeds --at-most 1h0m0s"},
		{"run --elect --wait 0 job true", "remove --wait and --held-exit"},
		{"run job --elect --wait forever true", "remove --wait and --held-exit"},
		{"run --elect --held-exit 75 job true", "remove --wait and --held-exit"},
		{"run --timeout 0s job true", "--timeout"},
		{"run --addr nowhere job true", "host:port"},
	} {
		got := inProcess(t, strings.Fields(c.args)...)
		if got.code != exitUsage || !strings.Contains(got.stderr, c.want) || strings.Count(got.stderr, "\n") != 1 {
			t.Errorf("%s: got %+v, want code %d and one line with %q", c.args, got, exitUsage, c.want)
		}
	}
	got := inProcess(t, "run", "job", "--help")
	for _, want := range []string{"COORDD_FENCING_TOKEN", "--at-least", "--at-most", "--elect"} {
		if got.code != 0 || !strings.Contains(got.stdout, want) {
			t.Errorf("--help: got %+v, want it to contain %s", got, want)
		}
	}
	t.Setenv("COORDD_WAIT", "1m")
	if got := inProcess(t, "run", "--elect", "job", "true"); got.code != exitUsage || !strings.Contains(got.stderr, "--wait is from COORDD_WAIT") {
		t.Errorf("got %+v, want code %d and where --wait comes from", got, exitUsage)
	}
}

func TestWaitFlag(t *testing.T) {
	for in, want := range map[string]string{"0": "0s", "0s": "0s", "30s": "30s", "forever": "forever"} {
		var w waitFlag
		if err := w.Set(in); err != nil || w.String() != want {
			t.Errorf("%s: got %v, %v, want %s", in, &w, err, want)
		}
	}
}

func TestResultSetsExitCode(t *testing.T) {
	exited := func(code int) syscall.WaitStatus { return syscall.WaitStatus(code << 8) }
	for _, c := range []struct {
		name   string
		result supervisor.Result
		want   int
	}{
		{"success", supervisor.Result{Status: exited(0)}, 0},
		{"the command's code", supervisor.Result{Status: exited(3)}, 3},
		{"the command's code, like one of ours", supervisor.Result{Status: exited(76)}, 76},
		{"a signal", supervisor.Result{Status: syscall.WaitStatus(unix.SIGTERM)}, 143},
		{"lost", supervisor.Result{Status: syscall.WaitStatus(unix.SIGKILL), Lost: true}, exitLost},
		{"lost with a clean exit", supervisor.Result{Status: exited(0), Lost: true}, exitLost},
		{"supervisor killed", supervisor.Result{SupervisorKilled: true}, 137},
		{"supervisor killed and lost", supervisor.Result{SupervisorKilled: true, Lost: true}, exitLost},
		{"timed out", supervisor.Result{Status: syscall.WaitStatus(unix.SIGTERM), TimedOut: true}, exitLost},
		{"timed out with a clean exit", supervisor.Result{Status: exited(0), TimedOut: true}, exitLost},
		{"supervisor killed and timed out", supervisor.Result{SupervisorKilled: true, TimedOut: true}, exitLost},
	} {
		if got, _ := new(job).classify(c.result); got != c.want {
			t.Errorf("%s: got %d, want %d", c.name, got, c.want)
		}
	}
}

func TestQuietHidesOnlyRoutineExits(t *testing.T) {
	for _, c := range []struct {
		name     string
		quiet    bool
		result   supervisor.Result
		lost     error
		code     int
		wantText string // empty for no message
	}{
		{name: "success"},
		{name: "a code", result: supervisor.Result{Status: 3 << 8}, code: 3, wantText: "code 3"},
		{name: "a code, quietly", quiet: true, result: supervisor.Result{Status: 3 << 8}, code: 3},
		{name: "a signal", result: supervisor.Result{Status: 15}, code: 143, wantText: "SIGTERM"},
		{name: "a signal, quietly", quiet: true, result: supervisor.Result{Status: 15}, code: 143},
		{name: "lost", quiet: true, result: supervisor.Result{Lost: true}, lost: leases.ErrExpired, code: exitLost, wantText: "expired"},
		{name: "terminated before the deadline", quiet: true, result: supervisor.Result{Lost: true}, code: exitLost, wantText: "not renewed"},
		{name: "supervisor killed", quiet: true, result: supervisor.Result{SupervisorKilled: true}, code: 137, wantText: "supervisor"},
		{name: "timed out", quiet: true, result: supervisor.Result{TimedOut: true}, code: exitLost, wantText: "ran longer than --at-most 2h0m0s"},
	} {
		j := &job{name: "job", runOptions: runOptions{quiet: c.quiet, atMost: 2 * time.Hour}}
		err := j.resultError(c.result, c.lost)
		if got := exitCode(err); got != c.code {
			t.Errorf("%s: got code %d, want %d", c.name, got, c.code)
		}
		e, _ := errors.AsType[*exitError](err)
		switch wantText := e != nil && e.err != nil; {
		case wantText != (c.wantText != ""):
			t.Errorf("%s: got %v, want it to contain %q", c.name, err, c.wantText)
		case wantText && !strings.Contains(e.Error(), c.wantText):
			t.Errorf("%s: got %q, want it to contain %q", c.name, e, c.wantText)
		}
	}
}

// The cluster is unreachable, so these exit codes show that the lookup comes first.
func TestRunChecksCommandBeforeAcquire(t *testing.T) {
	dir := t.TempDir()
	plain := filepath.Join(dir, "plain")
	if err := os.WriteFile(plain, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir)
	for _, c := range []struct {
		command string
		want    int
	}{
		{"no-such-command", exitNotFound},
		{"plain", exitNotExecutable},
		{plain, exitNotExecutable},
		{dir, exitNotExecutable},
		{filepath.Join(dir, "missing"), exitNotFound},
		{filepath.Join(plain, "missing"), exitNotFound},
	} {
		got := inProcess(t, "run", "--addr", nowhere, "job", "--", c.command)
		if got.code != c.want || strings.Count(got.stderr, "\n") != 1 || !strings.Contains(got.stderr, filepath.Base(c.command)) {
			t.Errorf("%s: got %+v, want code %d and one line", c.command, got, c.want)
		}
	}
}

func TestStartErrorSetsExitCode(t *testing.T) {
	j := &job{name: "job"}
	for _, c := range []struct {
		err      error
		want     int
		wantText string
	}{
		{supervisor.ErrTooLate, exitLost, "too little is left"},
		{&exec.Error{Name: "/x", Err: unix.ENOENT}, exitNotFound, "the interpreter"},
		{&exec.Error{Name: "/x", Err: unix.ENOEXEC}, exitNotExecutable, "#!/bin/sh"},
		{&exec.Error{Name: "/x", Err: unix.E2BIG}, exitNotExecutable, "too long"},
		{fmt.Errorf("start the supervisor: %w", &os.PathError{Op: "fork/exec", Path: "/x", Err: unix.ENOENT}), exitInternal, "start the supervisor"},
	} {
		err := j.startError(c.err)
		if got := exitCode(err); got != c.want || !strings.Contains(err.Error(), c.wantText) {
			t.Errorf("%v: got code %d and %q, want %d and %q", c.err, got, err, c.want, c.wantText)
		}
	}
}
