package main

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/ports"
)

func TestRunOnce(t *testing.T) {
	integration(t, light)
	addr := devCluster(t)
	args := func(key, script string, flags ...string) []string {
		return slices.Concat([]string{"run", "billing", "--addr", addr, "--once", key}, flags,
			[]string{"--", "sh", "-c", `echo "$COORDD_RUN_KEY $COORDD_RUN_ATTEMPT $COORDD_RUN_PREVIOUS."; ` + script})
	}
	want := func(got result, code int, stdout, stderr string) {
		t.Helper()
		if got.code != code || strings.TrimSpace(got.stdout) != stdout || !strings.Contains(got.stderr, stderr) {
			t.Errorf("got %+v, want code %d, %q and %q", got, code, stdout, stderr)
		}
	}
	want(command(t, args("a", "exit 3")...), 3, "a 1 .", "")
	want(command(t, args("a", "true", "--no-retry")...), cli.ExitNotRetried, "", "run coordd runs clear 'billing' 'a'")
	want(command(t, args("a", "kill -9 $$")...), 137, "a 2 failed.", "retrying")
	want(command(t, args("a", "true")...), 0, "a 3 interrupted.", "retrying")
	want(command(t, args("a", "false")...), 0, "", `skipped: key "a" was completed at 20`)
	want(command(t, args("a", "false", "--checkpoint-dir", filepath.Join(t.TempDir(), "state"))...), 0, "", "skipped")

	// A graceful stop exits with 0 although the work is not done.
	for _, sig := range []syscall.Signal{syscall.SIGTERM, syscall.SIGHUP} {
		job := launch(t, args("b", "trap 'exit 0' TERM HUP; echo ready; while :; do sleep 0.05; done")...)
		job.waitOutput("ready", time.Minute)
		wantFailure(t, command(t, "runs", "clear", "billing", "b", "--addr", addr), cli.ExitHeld, "still running")
		job.signal(sig)
		if code := job.wait(time.Minute); code != cli.ExitUnsaved {
			t.Errorf("after %v: got code %d, want %d", sig, code, cli.ExitUnsaved)
		}
	}

	script := filepath.Join(t.TempDir(), "script")
	if err := os.WriteFile(script, []byte("no interpreter\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	want(command(t, "run", "billing", "--addr", addr, "--once", "e", script), cli.ExitNotExecutable, "", "#!/bin/sh")

	// Processes that outlive the command may finish, but must not be cut short.
	want(command(t, args("d", "sleep 300 &", "--linger", "100ms")...), cli.ExitUnsaved, "d 1 .", "terminated processes")
	want(command(t, args("d", "(sleep 1.5; echo late) &")...), 0, "d 2 interrupted.\nlate", "")

	if got := command(
		t, "runs", "list", "billing", "--addr", addr,
	); !regexp.MustCompile(`\nb +interrupted +2 .*\na +completed +3 .* billing on `).MatchString(got.stdout) {
		t.Errorf("runs list: got %+v", got)
	}
	want(command(t, args("c", "exit 3")...), 3, "c 1 .", "")
	if got := command(
		t, "runs", "list", "--addr", addr,
	); !regexp.MustCompile(`\nbilling +FAILING +- +c +failed \(exit 3\) +- +20`).MatchString(got.stdout) {
		t.Errorf("runs list: got %+v", got)
	}
	if got := command(t, "status", "--addr", addr); !strings.Contains(got.stdout, "1, 0 OVERDUE, 1 FAILING") {
		t.Errorf("status: got %+v", got)
	}
	const night = "2026-01-02T02:00:00Z"
	want(command(t, args(night, "echo $COORDD_SCHEDULED_TIME")...), 0, night+" 1 .\n"+night, "")
	if got := command(
		t, "runs", "list", "billing", "2026-01-02", "--addr", addr,
	); !regexp.MustCompile(`^KEY.*\n` + night + ` +completed.*\n$`).MatchString(got.stdout) {
		t.Errorf("runs list with a date: got %+v", got)
	}
	want(command(t, "runs", "remove", "billing", "--addr", addr), 0, `removed job "billing"`, "")
	command(t, "runs", "clear", "billing", "a", "--addr", addr)
	want(command(t, args("a", "true", "--no-retry")...), 0, "a 1 .", "")

	addr = ports.Loopback(freePorts(t, devSize))
	launch(t, "dev", "--listen", addr, "--arbiter", "none").waitOutput("in two other terminals", time.Minute)
	want(command(t, args("a", "true")...), cli.ExitUsage, "", "needs an arbiter")
}
