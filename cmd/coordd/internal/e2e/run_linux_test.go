package e2e

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/tokens"
)

// wrapper is a coordd run process.
type wrapper struct {
	*exec.Cmd
	t      *testing.T
	out    *bufio.Reader // the command's stdout
	stderr *syncbuf.Buffer
	ended  chan struct{}
}

// startRun starts coordd run. When the test ends it is killed, and its supervisor kills the
// command.
func startRun(t *testing.T, addr string, args ...string) *wrapper {
	t.Helper()
	h := &wrapper{t: t, stderr: new(syncbuf.Buffer), ended: make(chan struct{})}
	h.Cmd = exec.Command(binary(t), append([]string{"run"}, args...)...)
	h.Env = append(environ(t), "COORDD_ADDR="+addr)
	h.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // detach from the test's terminal
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	h.out, h.Stdout, h.Stderr = bufio.NewReader(r), w, h.stderr
	err = h.Start()
	w.Close()
	if err != nil {
		t.Fatal(err)
	}
	go func() {
		_ = h.Cmd.Wait() // its exit code is in ProcessState
		close(h.ended)
	}()
	t.Cleanup(func() {
		_ = h.Process.Kill() // it may have exited already
		<-h.ended
		r.Close()
		if t.Failed() {
			t.Logf("coordd run %s wrote:\n%s", strings.Join(args, " "), h.stderr)
		}
	})
	return h
}

// line returns the command's next line of output.
func (h *wrapper) line() string {
	h.t.Helper()
	got := make(chan string, 1)
	go func() {
		line, _ := h.out.ReadString('\n')
		got <- strings.TrimSpace(line)
	}()
	select {
	case line := <-got:
		return line
	case <-time.After(60 * time.Second):
		h.t.Fatal("the command has written nothing for a minute")
		return ""
	}
}

// code waits for the exit and returns the code as a shell reports it.
func (h *wrapper) code() int {
	h.t.Helper()
	select {
	case <-h.ended:
		if status := h.ProcessState.Sys().(syscall.WaitStatus); status.Signaled() {
			return 128 + int(status.Signal())
		}
		return h.ProcessState.ExitCode()
	case <-time.After(90 * time.Second):
		h.t.Fatal("coordd run has not ended")
		return 0
	}
}

func (h *wrapper) signal(sig syscall.Signal) { _ = h.Process.Signal(sig) }

// child returns the oldest child of pid, which must have one.
func child(t *testing.T, pid int) int {
	t.Helper()
	tasks, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid))
	for _, task := range tasks {
		list, _ := os.ReadFile(task)
		for field := range strings.FieldsSeq(string(list)) {
			child, _ := strconv.Atoi(field)
			return child
		}
	}
	t.Fatalf("process %d has no child", pid)
	return 0
}

// devCluster starts a cluster of coordd dev and returns its address.
func devCluster(t *testing.T) string {
	t.Helper()
	addr := ports.Loopback(freePorts(t, devSize))
	launch(t, "dev", "--listen", addr).waitOutput("in two other terminals", 30*time.Second)
	return addr
}

// untilRemoved returns a command that runs until file is removed, for a few minutes at most.
func untilRemoved(t *testing.T) (file string, command []string) {
	t.Helper()
	file = filepath.Join(t.TempDir(), "running")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	return file, []string{
		"sh", "-c",
		`echo $COORDD_FENCING_TOKEN; i=0; while [ -e "$0" ] && [ $i -lt 3000 ]; do i=$((i+1)); sleep 0.05; done`, file,
	}
}

func TestRunHoldsLeaseForCommand(t *testing.T) {
	addr := devCluster(t)
	for name, f := range map[string]func(*testing.T, string){
		"command":   testRunCommand,
		"held":      testRunHeld,
		"queue":     testRunQueue,
		"slots":     testRunSlots,
		"signals":   testRunSignals,
		"waiting":   testRunSignalsWhileWaiting,
		"no script": testRunNoInterpreter,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f(t, addr)
		})
	}
}

// The environment, standard streams, arguments and exit code pass through.
func testRunCommand(t *testing.T, addr string) {
	cmd := exec.Command(binary(t), "run", "--addr", addr, "command", "--", "sh", "-c",
		`echo "$COORDD_LEASE $COORDD_FENCING_TOKEN $COORDD_ADDR $1"; cat; echo oops >&2; exit 7`, "sh", "--an argument")
	cmd.Env = append(environ(t), "COORDD_LEASE=another")
	cmd.Stdin = strings.NewReader("input\n")
	var stderr syncbuf.Buffer
	cmd.Stderr = &stderr
	out, _ := cmd.Output()
	if got := cmd.ProcessState.ExitCode(); got != 7 {
		t.Errorf("got code %d, want 7", got)
	}
	fields := strings.Fields(string(out))
	if len(fields) != 6 || fields[0] != "command" || fields[2] != addr || fields[3]+" "+fields[4] != "--an argument" ||
		fields[5] != "input" {
		t.Fatalf("got %q, want lease, token, address, argument and input", out)
	}
	if _, err := tokens.Parse(fields[1]); err != nil {
		t.Errorf("got token %q: %v", fields[1], err)
	}
	if got := stderr.String(); !strings.HasPrefix(got, "oops\ncoordd: ") || !strings.Contains(got, "code 7") ||
		strings.Count(got, "\n") != 2 {
		t.Errorf("got %q, want the command's line and ours", got)
	}
	if got := command(t, "run", "--addr", addr, "command", "true"); got != (result{}) {
		t.Errorf("got %+v, want success without output", got)
	}
	if got := command(t, "run", "--addr", addr, "-q", "command", "false"); got != (result{code: 1}) {
		t.Errorf("got %+v, want code 1 without output", got)
	}
}

// Without --wait, a second run exits.
func testRunHeld(t *testing.T, addr string) {
	file, held := untilRemoved(t)
	h := startRun(t, addr, append([]string{"held"}, held...)...)
	h.line()
	got := command(t, "run", "--addr", addr, "--wait", "0", "held", "true")
	if got.code != cli.ExitHeld || !strings.Contains(got.stderr, `lease "held" is held by held on `) ||
		strings.Count(got.stderr, "\n") != 1 {
		t.Errorf("got %+v, want code %d and one line that names the holder", got, cli.ExitHeld)
	}
	if got := command(t, "run", "--addr", addr, "--held-exit", "0", "held", "-q", "false"); got != (result{}) {
		t.Errorf("with --held-exit 0 -q: got %+v, want nothing", got)
	}
	if got := command(t, "run", "--addr", addr, "--wait", "1s", "held", "-q", "false"); got.code != cli.ExitHeld {
		t.Errorf("with --wait 1s: got %+v, want code %d", got, cli.ExitHeld)
	}
	os.Remove(file)
	if got := h.code(); got != 0 {
		t.Errorf("the holder exited with %d, want 0", got)
	}
}

// With two slots, a third run exits, or waits for the first slot that becomes free.
func testRunSlots(t *testing.T, addr string) {
	start := func() (*wrapper, string) {
		file, held := untilRemoved(t)
		args := []string{
			"pool", "--slots", "2", "--wait", "1m", "--",
			"sh", "-c", `echo "$COORDD_SLOT $COORDD_LEASE"; exec "$@"`, "sh",
		}
		return startRun(t, addr, append(args, held...)...), file
	}
	wantSlot := func(h *wrapper, want string) {
		t.Helper()
		if got := h.line(); got != want {
			t.Fatalf("got slot and lease %q, want %q", got, want)
		}
	}

	first, _ := start()
	wantSlot(first, "0 pool/0")
	second, secondFile := start()
	wantSlot(second, "1 pool/1")

	got := command(t, "run", "--addr", addr, "--slots", "2", "pool", "true")
	wantFailure(t, got, cli.ExitHeld, `no slot of "pool" is free`)
	if got := command(t, "run", "--addr", addr, "--slots", "3", "pool", "true"); got != (result{}) {
		t.Errorf("with a third slot: got %+v, want success without output", got)
	}

	third, _ := start()
	eventually(t, 20*time.Second, "the third waits", func() bool {
		return strings.Contains(third.stderr.String(), `waiting for a slot of "pool" at position 1`)
	})

	os.Remove(secondFile)
	wantSlot(third, "1 pool/1")
}

// With --wait, the second run follows the first and has a higher token.
func testRunQueue(t *testing.T, addr string) {
	file, held := untilRemoved(t)
	first := startRun(t, addr, append([]string{"queue"}, held...)...)
	before, err := tokens.Parse(first.line())
	if err != nil {
		t.Fatal(err)
	}
	second := startRun(t, addr,
		"queue", "--wait", "30s", "--", "sh", "-c", `[ -e "$0" ] && echo overlap; echo $COORDD_FENCING_TOKEN`, file)
	eventually(t, 20*time.Second, "the second waits", func() bool {
		return strings.Contains(second.stderr.String(), "waiting for lease")
	})
	os.Remove(file)
	after, err := tokens.Parse(second.line())
	if err != nil {
		t.Fatal(err)
	}
	if after <= before {
		t.Errorf("got token %v after %v, want a higher one", after, before)
	}
	for _, h := range []*wrapper{first, second} {
		if got := h.code(); got != 0 {
			t.Errorf("got code %d, want 0", got)
		}
	}
}

// Signals to the wrapper reach the command's process group.
func testRunSignals(t *testing.T, addr string) {
	for _, sig := range []syscall.Signal{
		unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT, unix.SIGUSR1, unix.SIGUSR2,
	} {
		name := "signal-" + strings.ToLower(strings.TrimPrefix(unix.SignalName(sig), "SIG"))
		h := startRun(t, addr, name, "--", "sh", "-c", "echo ready; exec sleep 300")
		h.line()
		command := child(t, child(t, h.Process.Pid))
		h.signal(sig)
		if got := h.code(); got != 128+int(sig) {
			t.Errorf("%v: got code %d, want %d", sig, got, 128+int(sig))
		}
		if err := unix.Kill(command, 0); err != unix.ESRCH {
			t.Errorf("%v: the command is left: %v", sig, err)
		}
		if got := h.stderr.String(); !strings.Contains(got, unix.SignalName(sig)) || strings.Count(got, "\n") != 1 {
			t.Errorf("%v: got %q, want one line that names it", sig, got)
		}
		if got := leaseStatus(t, addr, name); got.Held {
			t.Errorf("%v: the lease is still held: %+v", sig, got)
		}
	}
}

// A signal ends the wait at once, and leaves no waiter.
func testRunSignalsWhileWaiting(t *testing.T, addr string) {
	_, held := untilRemoved(t)
	startRun(t, addr, append([]string{"waiting"}, held...)...).line()
	for _, sig := range []syscall.Signal{unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT} {
		h := startRun(t, addr, "--wait", "forever", "waiting", "false")
		eventually(t, 20*time.Second, "it waits", func() bool {
			return strings.Contains(h.stderr.String(), "waiting for lease")
		})
		h.signal(unix.SIGUSR1) // ignored before the command starts
		h.signal(sig)
		if got := h.code(); got != 128+int(sig) {
			t.Errorf("%v: got code %d, want %d", sig, got, 128+int(sig))
		}
		if got := leaseStatus(t, addr, "waiting"); got.Waiters != 0 {
			t.Errorf("%v: %d waiters are left", sig, got.Waiters)
		}
	}
}

func leaseStatus(t *testing.T, addr, name string) (view leasecmd.LeaseView) {
	t.Helper()
	got := command(t, "status", name, "--addr", addr, "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &view); got.code != 0 || err != nil {
		t.Fatalf("status %s: got %+v (%v)", name, got, err)
	}
	return view
}

// The lease is released if exec fails.
func testRunNoInterpreter(t *testing.T, addr string) {
	script := filepath.Join(t.TempDir(), "script")
	for text, want := range map[string]int{
		"#!/no/such/interpreter\n": cli.ExitNotFound, "neither script nor program": cli.ExitNotExecutable,
	} {
		if err := os.WriteFile(script, []byte(text), 0o755); err != nil {
			t.Fatal(err)
		}
		if got := command(t, "run", "--addr", addr, "script", script); got.code != want ||
			strings.Count(got.stderr, "\n") != 1 {
			t.Errorf("%q: got %+v, want code %d and one line", text, got, want)
		}
		if got := command(t, "run", "--addr", addr, "-q", "--elect", "script", script); got.code != want ||
			strings.Count(got.stderr, "\n") != 1 {
			t.Errorf("%q, with --elect: got %+v, want code %d and one line", text, got, want)
		}
		if got := leaseStatus(t, addr, "script"); got.Held {
			t.Errorf("%q: the lease is still held", text)
		}
	}
}

func TestRunWithoutCluster(t *testing.T) {
	integration(t, light)
	got := command(t, "run", "--addr", nowhere, "--timeout", "100ms", "--wait", "1s", "job", "true")
	if got.code != cli.ExitUnavailable || strings.Count(got.stderr, "\n") != 1 ||
		!strings.Contains(got.stderr, nowhere) || !strings.Contains(got.stderr, "1s (--wait)") {
		t.Errorf("got %+v, want code %d and one line with the address and the timeout", got, cli.ExitUnavailable)
	}
	h := startRun(t, nowhere, "--timeout", "100ms", "--wait", "forever", "job", "true")
	eventually(t, 30*time.Second, "the retry is reported", func() bool {
		return strings.Contains(h.stderr.String(),
			"(connection refused); check the nodes, their addresses and the network; retrying\n")
	})
	h.signal(unix.SIGTERM)
	if got := h.code(); got != 128+15 {
		t.Errorf("interrupted while connecting: got code %d, want %d", got, 128+15)
	}
}

func TestRunWarnsAboutShortTTL(t *testing.T) {
	integration(t, light)
	config := oneMember(t)
	config.electionTimeout = 400 * time.Millisecond
	c := newCluster(t, config)
	c.start(0)

	addr := c.all()
	got := command(t, "run", "--addr", addr, "--timeout", "60s", "--ttl", "3s", "job", "true")
	if got.code != 0 || !strings.Contains(got.stderr, "--ttl 3s is short") || !strings.Contains(got.stderr, "3.2s") ||
		strings.Count(got.stderr, "\n") != 1 {
		t.Errorf("got %+v, want success and a warning that names 3.2s", got)
	}
	if got := command(t, "run", "--addr", addr, "-q", "--ttl", "3s", "job", "true"); got != (result{}) {
		t.Errorf("with -q: got %+v, want no output", got)
	}
	if got := command(t, "run", "--addr", addr, "--ttl", "3s", "@jobs/1", "true"); got != (result{}) {
		t.Errorf("with a delegated name: got %+v, want no output", got)
	}
	if got := command(t, "run", "--addr", addr, "--ttl", "4s", "job", "true"); got != (result{}) {
		t.Errorf("with --ttl 4s: got %+v, want no output", got)
	}
}

func TestRunTerminatesCommandWhenClusterIsLost(t *testing.T) {
	integration(t, light)
	addr := ports.Loopback(freePorts(t, devSize))
	dev := launch(t, "dev", "--listen", addr)
	dev.waitOutput("in two other terminals", 30*time.Second)
	h := startRun(t, addr, "lost", "--ttl", "5s", "-q", "--", "sh", "-c",
		`trap "echo terminated; exit 0" TERM; echo ready; while :; do sleep 0.05; done`)
	if got := h.line(); got != "ready" {
		t.Fatalf("command printed %q", got)
	}
	dev.signal(unix.SIGKILL)
	if got := h.line(); got != "terminated" {
		t.Errorf("command printed %q, want its SIGTERM message", got)
	}
	if got := h.code(); got != cli.ExitLost {
		t.Errorf("got code %d, want %d", got, cli.ExitLost)
	}
	if got := h.stderr.String(); !strings.Contains(got, `run lost: command terminated: lease lost`) ||
		!strings.Contains(got, "connection refused") || strings.Count(got, "coordd: ") != 1 {
		t.Errorf("got %q, want one line with the loss and its cause despite -q", got)
	}
}

func TestRunReportsLateRenewals(t *testing.T) {
	integration(t, light)
	c := newCluster(t, oneMember(t))
	c.start(0)
	h := startRun(t, c.all(), "--timeout", "60s", "--kill-after", "1s", "late", "--",
		"sh", "-c", "echo ready; sleep 60")
	if got := h.line(); got != "ready" {
		t.Fatalf("command printed %q", got)
	}
	await := func(text string) {
		eventually(t, 20*time.Second, text, func() bool { return strings.Contains(h.stderr.String(), text) })
	}
	c.pause(0)
	await("unless the lease is renewed: ")
	c.resume(0)
	await("run late: the lease is renewed again")
}

func TestRunTerminatesCommandOnBreak(t *testing.T) {
	integration(t, light)
	config := oneMember(t)
	config.electionTimeout = testElection
	c := newCluster(t, config)
	c.start(0)

	addr, data := c.all(), c.data(0)
	h := startRun(t, addr, "--timeout", "60s", "--ttl", "5m", "broken", "-q", "--", "sh", "-c",
		`trap "echo terminated; exit 0" TERM; echo $COORDD_FENCING_TOKEN; while :; do sleep 0.05; done`)
	token := h.line()
	if got := command(t, "lease", "break", "broken", "--token", token, "--data-dir", data); got.code != 0 {
		t.Fatalf("got %+v, want it broken", got)
	}
	if got := h.line(); got != "terminated" {
		t.Errorf("command printed %q, want its SIGTERM message", got)
	}
	if got := h.code(); got != cli.ExitLost {
		t.Errorf("got code %d, want %d", got, cli.ExitLost)
	}
	if got := h.stderr.String(); !strings.Contains(got, "an operator has broken it") {
		t.Errorf("got %q, want the break as the cause", got)
	}
	if got := command(t, "run", "--addr", addr, "broken", "true"); got != (result{}) {
		t.Errorf("got %+v, want a free lease", got)
	}
}

// A daemonized child keeps writing timestamps. However its holder fails, the last write must
// precede the next holder's start.
func TestRunLeavesNoWriter(t *testing.T) {
	integration(t, light)
	victim := filepath.Join(t.TempDir(), "victim")
	if out, err := exec.Command("gcc", "-O1", "-o", victim,
		"../supervisor/testdata/victim.c").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	addr := devCluster(t)
	for name, c := range map[string]struct {
		ttl   string
		fault func(t *testing.T, h *wrapper)
		code  int
		lines int // on stderr
	}{
		// the TTL warning
		"wrapper killed": {"5s", func(t *testing.T, h *wrapper) { h.signal(unix.SIGKILL) }, 128 + 9, 1},
		"supervisor killed": {"15s", func(t *testing.T, h *wrapper) {
			unix.Kill(child(t, h.Process.Pid), unix.SIGKILL)
		}, 128 + 9, 1},
		"wrapper and command stopped": {"15s", func(t *testing.T, h *wrapper) {
			command := child(t, child(t, h.Process.Pid))
			h.signal(unix.SIGSTOP)
			unix.Kill(command, unix.SIGSTOP)
		}, cli.ExitLost, 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			written, started := filepath.Join(t.TempDir(), "written"), filepath.Join(t.TempDir(), "started")
			first := startRun(t, addr, "--ttl", c.ttl, name, victim, "writer", written)
			if got := first.line(); got != "ready" {
				t.Fatalf("writer printed %q", got)
			}
			second := startRun(t, addr, "--wait", "80s", name, victim, "stamp", started)
			eventually(t, 20*time.Second, "the second waits", func() bool {
				return strings.Contains(second.stderr.String(), "waiting for lease")
			})
			before := instant(t, written)
			eventually(t, 20*time.Second, "the writer writes", func() bool { return instant(t, written) > before })
			c.fault(t, first)
			if got := second.code(); got != 0 {
				t.Fatalf("the second exited with %d", got)
			}
			if last, start := instant(t, written), instant(t, started); last >= start {
				t.Errorf("the last write came %v after the second's start", last-start)
			} else {
				t.Logf("the last write came %v before the second's start", start-last)
			}
			first.signal(unix.SIGCONT)
			if got := first.code(); got != c.code {
				t.Errorf("the first exited with %d, want %d", got, c.code)
			}
			if got := first.stderr.String(); strings.Count(got, "\n") != c.lines {
				t.Errorf("got %q, want %d lines", got, c.lines)
			}
		})
	}
}

// instant returns the timestamp that the victim program wrote.
func instant(t *testing.T, file string) time.Duration {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	n, err := strconv.ParseInt(string(text), 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return time.Duration(n)
}
