package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases/clock"
)

// keepingLease is printed when the command exits before --at-least.
const keepingLease = "command exited; keeping the lease for "

// loggingCommand returns a command that appends its token to a file and exits with 3.
func loggingCommand(t *testing.T) (journal string, command []string) {
	t.Helper()
	journal = filepath.Join(t.TempDir(), "journal")
	return journal, []string{"sh", "-c", `echo $COORDD_FENCING_TOKEN >> "$0"; sleep 0.2; exit 3`, journal}
}

// entries returns the lines of a file, which may not exist yet.
func entries(t *testing.T, journal string) []string {
	t.Helper()
	text, err := os.ReadFile(journal)
	if err != nil && !os.IsNotExist(err) {
		t.Fatal(err)
	}
	return strings.Fields(string(text))
}

func TestRunAtLeast(t *testing.T) {
	integration(t, light)
	addr := devCluster(t)
	for name, f := range map[string]func(*testing.T, string){
		"skewed":      testAtLeastSkewed,
		"over":        testAtLeastOver,
		"longer":      testAtLeastLonger,
		"signals":     testAtLeastSignals,
		"terminated":  testAtLeastTerminated,
		"not started": testAtLeastNotStarted,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f(t, addr)
		})
	}
}

// Two skewed schedulers run the job once, although it finishes before the second one starts.
func testAtLeastSkewed(t *testing.T, addr string) {
	journal, job := loggingCommand(t)
	args := append([]string{"skewed", "--at-least", "5m", "--"}, job...)
	first := startRun(t, addr, args...)
	eventually(t, 20*time.Second, "the first keeps the lease", func() bool {
		return strings.Contains(first.stderr.String(), keepingLease)
	})
	if got := startRun(t, addr, args...).code(); got != cli.ExitHeld {
		t.Errorf("the second exited with %d, want %d", got, cli.ExitHeld)
	}
	if got := entries(t, journal); len(got) != 1 {
		t.Errorf("the job has run under the tokens %v, want once", got)
	}
}

// After --at-least, the lease is released and the command's exit code is returned.
func testAtLeastOver(t *testing.T, addr string) {
	journal, job := loggingCommand(t)
	for _, quiet := range []bool{false, true} {
		startTime := clock.System().Now()
		h := startRun(t, addr, slices.Concat([]string{
			"over", "--at-least", "2s", "--at-most", "1h", "--quiet=" + strconv.FormatBool(quiet), "--",
		}, job)...)
		if got := h.code(); got != 3 {
			t.Errorf("got code %d, want the command's, 3", got)
		}
		if took := clock.System().Now().Sub(startTime); took < 2*time.Second {
			t.Errorf("it ended after %v, want 2s at least", took)
		}
		if got := leaseStatus(t, addr, "over"); got.Held || got.Last == nil || got.Last.Reason != "released" {
			t.Errorf("got %+v, want a released lease", got)
		}
		switch got := h.stderr.String(); {
		case quiet && got != "":
			t.Errorf("with -q: got %q, want no output", got)
		case !quiet && (strings.Count(got, keepingLease) != 1 || !strings.Contains(got, "(--at-least 2s)\n") ||
			strings.Count(got, "\n") != 2):
			t.Errorf("got %q, want one line about --at-least and one with the code", got)
		}
	}
	if got := entries(t, journal); len(got) != 2 || got[0] == got[1] {
		t.Errorf("the job has run under the tokens %v, want two", got)
	}
}

// --at-least has no effect on a command that runs longer.
func testAtLeastLonger(t *testing.T, addr string) {
	if got := command(t, "run", "--addr", addr, "--at-least", "100ms", "longer", "sleep", "0.3"); got != (result{}) {
		t.Errorf("got %+v, want success without output", got)
	}
}

// A signal during --at-least ends the process and leaves the lease to expire.
func testAtLeastSignals(t *testing.T, addr string) {
	for sig, want := range map[syscall.Signal]int{
		unix.SIGTERM: 3, unix.SIGHUP: 3, unix.SIGQUIT: 3, unix.SIGINT: 128 + 2,
	} {
		name := "kept-" + unix.SignalName(sig)
		h := startRun(t, addr, "--at-least", "5m", name, "--", "sh", "-c", "echo $COORDD_FENCING_TOKEN; exit 3")
		token := h.line()
		eventually(t, 20*time.Second, "the lease is kept", func() bool {
			return strings.Contains(h.stderr.String(), keepingLease)
		})
		h.signal(unix.SIGUSR1) // ignored after the command has exited
		h.signal(sig)
		if got := h.code(); got != want {
			t.Errorf("%v: got code %d, want %d", sig, got, want)
		}
		if got := leaseStatus(t, addr, name); !got.Held || got.Token.String() != token {
			t.Errorf("%v: got %+v, want the lease left to expire", sig, got)
		}
		if got := h.stderr.String(); !strings.Contains(got, "before --at-least 5m0s; it expires within 20s") ||
			strings.Count(got, "\n") != 3 {
			t.Errorf("%v: got %q, want a message that the lease was not released", sig, got)
		}
	}
}

// If a signal stopped the command, the process does not wait for --at-least.
func testAtLeastTerminated(t *testing.T, addr string) {
	h := startRun(t, addr, "--at-least", "5m", "--ttl", "3s", "-q", "terminated", "--", "sh", "-c",
		`trap "exit 4" TERM; echo ready; while :; do sleep 0.05; done`)
	h.line()
	h.signal(unix.SIGTERM)
	if got := h.code(); got != 4 {
		t.Errorf("got code %d, want the command's, 4", got)
	}
	if got := leaseStatus(t, addr, "terminated"); got.Last != nil && got.Last.Reason == "released" {
		t.Errorf("got %+v, want the lease left to expire", got)
	}
	if got := command(t, "run", "--addr", addr, "--wait", "60s", "-q", "terminated", "true"); got != (result{}) {
		t.Errorf("got %+v, want a free lease after the TTL", got)
	}
}

// --at-least does not apply if the command fails to start.
func testAtLeastNotStarted(t *testing.T, addr string) {
	script := filepath.Join(t.TempDir(), "script")
	if err := os.WriteFile(script, []byte("#!/no/such/interpreter\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	if got := command(t, "run", "--addr", addr, "--at-least", "5m", "not-begun", script); got.code != cli.ExitNotFound {
		t.Errorf("got %+v, want code %d", got, cli.ExitNotFound)
	}
	if got := leaseStatus(t, addr, "not-begun"); got.Held {
		t.Error("the lease is still held")
	}
}

func TestLossDuringAtLeastKeepsExitCode(t *testing.T) {
	integration(t, light)
	addr := ports.Loopback(freePorts(t, devSize))
	dev := launch(t, "dev", "--listen", addr)
	dev.waitOutput("in two other terminals", 30*time.Second)
	h := startRun(t, addr, "kept", "--ttl", "3s", "--at-least", "5m", "--", "sh", "-c", "exit 3")
	eventually(t, 20*time.Second, "the lease is kept", func() bool {
		return strings.Contains(h.stderr.String(), keepingLease)
	})
	dev.signal(unix.SIGKILL)
	if got := h.code(); got != 3 {
		t.Errorf("got code %d, want the command's, 3", got)
	}
	if got := h.stderr.String(); !strings.Contains(got,
		"run kept: lease lost before --at-least 5m0s elapsed: lease expired") {
		t.Errorf("got %q, want the loss and its cause", got)
	}
}

func TestAtMostKillsProcessTree(t *testing.T) {
	integration(t, light)
	victim := filepath.Join(t.TempDir(), "victim")
	if out, err := exec.Command("gcc", "-O1", "-o", victim,
		"../supervisor/testdata/victim.c").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	addr := devCluster(t)
	written := filepath.Join(t.TempDir(), "written")
	for name, c := range map[string]struct {
		grace    string
		command  []string
		wantText []string
	}{
		"handles SIGTERM": {
			"5s", []string{
				"sh", "-c", `trap "echo terminated; exit 0" TERM; echo ready; while :; do sleep 0.05; done`,
			}, []string{"ready", "terminated"},
		},
		"deaf":                 {"500ms", []string{victim, "ignore-signals"}, []string{"ready"}},
		"a daemon that writes": {"500ms", []string{victim, "writer", written}, []string{"ready"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			startTime := clock.System().Now()
			h := startRun(t, addr, slices.Concat([]string{
				"-q", "--at-most", "3s", "--ttl", "1m", "--kill-after", c.grace, name,
			}, c.command)...)
			for _, want := range c.wantText {
				if got := h.line(); got != want {
					t.Errorf("command printed %q, want %q", got, want)
				}
			}
			if got := h.code(); got != cli.ExitLost {
				t.Errorf("got code %d, want %d", got, cli.ExitLost)
			}
			ended := clock.System().Now()
			if took := ended.Sub(startTime); took < 3*time.Second {
				t.Errorf("it ended after %v, want 3s at least", took)
			}
			want := "coordd: run " + name + ": command terminated: ran longer than --at-most 3s\n"
			if got := h.stderr.String(); !strings.HasSuffix(got, want) || strings.Count(got, "coordd: ") != 1 {
				t.Errorf("got %q, want %q despite -q", got, want)
			}
			if got := leaseStatus(t, addr, name); got.Held || got.Last == nil || got.Last.Reason != "released" {
				t.Errorf("got %+v, want a released lease", got)
			}
			if slices.Contains(c.command, written) && clock.Instant(instant(t, written)) >= ended {
				t.Error("the daemon still writes")
			}
		})
	}
	if got := command(t, "run", "--addr", addr, "--at-most", "1h", "short", "sh", "-c", "exit 5"); got.code != 5 {
		t.Errorf("got %+v, want the code of a command that ends in time, 5", got)
	}
}
