package e2e

import (
	"fmt"
	"os"
	"os/exec"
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
	want(command(t, args("a", "true", "--no-retry")...), cli.ExitNotRetried, "", "run coordd job clear 'billing' 'a'")
	want(command(t, args("a", "kill -9 $$")...), 137, "a 2 failed.", "retrying")
	want(command(t, args("a", "true")...), 0, "a 3 interrupted.", "retrying")
	want(command(t, args("a", "false")...), 0, "", `skipped: key "a" was completed at 20`)
	want(command(t, args("a", "false", "--checkpoint-dir", filepath.Join(t.TempDir(), "state"))...), 0, "", "skipped")

	// A graceful stop exits with 0 although the work is not done.
	for _, sig := range []syscall.Signal{syscall.SIGTERM, syscall.SIGHUP} {
		job := launch(t, args("b", "trap 'exit 0' TERM HUP; echo ready; while :; do sleep 0.05; done")...)
		job.waitOutput("ready", time.Minute)
		wantFailure(t, command(t, "job", "clear", "billing", "b", "--addr", addr), cli.ExitHeld, "still running")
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

	// A scheduled script must not take coordd for a second copy of itself.
	const countCopies = `exec sh -c "cat /proc/[0-9]*/cmdline 2>/dev/null | grep -zc '^$0' || true"`
	name := fmt.Sprint("nightly-", os.Getpid())
	want(command(t, "run", "sync", "--addr", addr, "--schedule", "* * * * *",
		"--", "sh", "-c", countCopies, name), 0, "0", "")

	// Processes that outlive the command may finish, but must not be cut short.
	want(command(t, args("d", "sleep 300 &", "--linger", "100ms")...), cli.ExitUnsaved, "d 1 .", "terminated processes")
	want(command(t, args("d", "(sleep 1.5; echo late) &")...), 0, "d 2 interrupted.\nlate", "")

	if got := command(
		t, "job", "runs", "billing", "--addr", addr,
	); !regexp.MustCompile(`\nb +interrupted +2 .*\na +completed +3 .* billing on `).MatchString(got.stdout) {
		t.Errorf("job list: got %+v", got)
	}
	want(command(t, args("c", "exit 3")...), 3, "c 1 .", "")
	if got := command(
		t, "job", "list", "--addr", addr,
	); !regexp.MustCompile(`\nbilling +FAILING +- +- +c +failed \(exit 3\) +20`).MatchString(got.stdout) {
		t.Errorf("job list: got %+v", got)
	}
	if got := command(t, "status", "--addr", addr); !strings.Contains(got.stdout, `"billing" has not completed c`) {
		t.Errorf("status: got %+v", got)
	}
	const night = "2026-01-02T02:00:00Z"
	want(command(t, args(night, "echo $COORDD_SCHEDULED_TIME")...), 0, night+" 1 .\n"+night, "")
	if got := command(
		t, "job", "runs", "billing", "2026-01-02", "--addr", addr,
	); !regexp.MustCompile(`^KEY.*\n` + night + ` +completed.*\n$`).MatchString(got.stdout) {
		t.Errorf("job list with a date: got %+v", got)
	}
	want(command(t, "job", "remove", "billing", "--addr", addr), 0, `removed job "billing"`, "")
	command(t, "job", "clear", "billing", "a", "--addr", addr)
	want(command(t, args("a", "true", "--no-retry")...), 0, "a 1 .", "")

	addr = ports.Loopback(freePorts(t, devSize))
	launch(t, "dev", "--listen", addr, "--arbiter", "none").waitOutput("in two other terminals", time.Minute)
	want(command(t, args("a", "true")...), cli.ExitUsage, "", "needs an arbiter")
}

func TestFailedFinalSavePausesTheJob(t *testing.T) {
	integration(t, light)
	addr, dir := devCluster(t), filepath.Join(t.TempDir(), "state")
	run := func(key, dir, script string, code int, text string) {
		t.Helper()
		got := command(t, "run", "import", "--addr", addr, "--once", key, "--checkpoint-dir", dir,
			"--", "sh", "-c", `cd "$0" && `+script, dir)
		if got.code != code || !strings.Contains(got.stdout+got.stderr, text) {
			t.Fatalf("key %s: got %+v, want code %d and %q", key, got, code, text)
		}
	}
	host, _ := os.Hostname()
	paused := `is paused: key "b" ran, but its final state in ` + dir + " on " + host +
		" is not saved: directory is larger"
	const overflow = "truncate -s 2M large; "
	run("a", dir, "echo a | tee cursor obsolete", 0, "")
	run("b", dir, overflow+"echo b >cursor; rm obsolete", cli.ExitUnsaved, paused)
	run("b", dir, "false", 0, "skipped")
	run("c", dir, "false", cli.ExitStateLost, paused)
	if got := command(t, "job", "list", "--addr", addr); !strings.Contains(got.stdout, "PAUSED") ||
		!strings.Contains(got.stdout, paused) {
		t.Errorf("job list: got %+v, want the pause and its reason", got)
	}

	noError(t, os.Remove(filepath.Join(dir, "large")))
	guide := readText(t, "../../../../docs/guides/state-recovery.md")
	recipe := exec.Command("sh", "-c",
		regexp.MustCompile("(?s)## A failed final save.*?```sh(.*?)```").FindStringSubmatch(guide)[1])
	recipe.Dir = filepath.Dir(dir)
	recipe.Env = []string{"PATH=" + filepath.Dir(binary(t)) + ":/usr/bin:/bin", "COORDD_ADDR=" + addr}
	startProcess(t, recipe).waitOutput(`resumed job "import"`, time.Minute)
	run("c", t.TempDir(), `echo "[$(cat *)]"`, 0, "[b]")

	// A resume alone accepts the older state.
	run("d", dir, overflow+"echo d >cursor", cli.ExitUnsaved, "is paused")
	command(t, "job", "resume", "import", "--addr", addr)
	run("e", dir, `echo "[$(cat *)]"`, 0, "[b]")
}
