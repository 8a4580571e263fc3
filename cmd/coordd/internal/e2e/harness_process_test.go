package e2e

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/elapse"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// process is a coordd process that is killed when its test ends.
type process struct {
	t     *testing.T
	args  []string
	cmd   *exec.Cmd
	out   syncbuf.Buffer // stdout and stderr
	ended chan struct{}  // closed when the process has ended
}

// launch starts the built binary.
func launch(t *testing.T, args ...string) *process {
	t.Helper()
	cmd := exec.Command(binary(t), args...)
	cmd.Env = environ(t)
	if args[0] == "dev" { // a killed coordd dev leaves its socket directory behind
		dir, err := os.MkdirTemp("", "coordd-") // a socket's path must be short
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { os.RemoveAll(dir) })
		cmd.Env = append(environ(t), "TMPDIR="+dir)
	}
	return startProcess(t, cmd)
}

func commandOf(t testing.TB, path string, args ...string) *exec.Cmd {
	cmd := exec.Command(path, args...)
	cmd.Env = environ(t)
	return cmd
}

func startProcess(t *testing.T, cmd *exec.Cmd) *process {
	t.Helper()
	m := &process{t: t, args: cmd.Args[1:], cmd: cmd, ended: make(chan struct{})}
	if cmd.Stderr == nil {
		cmd.Stdout, cmd.Stderr = &m.out, &m.out
	}
	if err := m.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		_ = m.cmd.Wait() // its exit code is in ProcessState
		close(m.ended)
	}()
	t.Cleanup(func() {
		_ = m.cmd.Process.Kill() // it may have exited already
		<-m.ended
		if strings.Contains(m.out.String(), "WARNING: DATA RACE") {
			t.Error("a process found a data race")
		}
		if t.Failed() {
			t.Logf("coordd %s wrote:\n%s", strings.Join(m.args, " "), m.out.String())
		}
	})
	return m
}

func (m *process) signal(s syscall.Signal) {
	m.t.Helper()
	if err := m.cmd.Process.Signal(s); err != nil {
		m.t.Fatalf("signal %v to %v: %v", s, m.args, err)
	}
}

func (m *process) exited() bool {
	select {
	case <-m.ended:
		return true
	default:
		return false
	}
}

// wait returns the exit code, and fails the test if the process takes longer.
func (m *process) wait(timeout time.Duration) int {
	m.t.Helper()
	select {
	case <-m.ended:
		return m.cmd.ProcessState.ExitCode()
	case <-time.After(timeout):
		m.t.Fatalf("coordd %v has not ended within %v", m.args, timeout)
		return -1
	}
}

// waitOutput waits until the process has printed text.
func (m *process) waitOutput(text string, timeout time.Duration) {
	m.t.Helper()
	eventually(m.t, timeout, fmt.Sprintf("coordd %v prints %q", m.args, text), func() bool {
		return strings.Contains(m.out.String(), text)
	})
}

// eventually polls a condition and fails the test on timeout. It backs off, because many conditions
// start a process.
func eventually(t *testing.T, timeout time.Duration, what string, isTrue func() bool) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	for delay := 20 * time.Millisecond; !isTrue(); delay = min(delay*3/2, 200*time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out after %v waiting until %s", timeout, what)
		}
		<-time.After(delay)
	}
}

// sampleUntil calls sample at each interval, from now until the first time after end. It is for
// checks that must hold throughout a period.
func sampleUntil(end time.Time, interval time.Duration, sample func()) {
	sample()
	for time.Now().Before(end) {
		elapse.For(interval, "the condition must hold for the whole period")
		sample()
	}
}

// command runs the built binary and waits for it to exit.
func command(t *testing.T, args ...string) result {
	t.Helper()
	var stdout, stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), binary(t), args...)
	cmd.Env = environ(t)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Run(); cmd.ProcessState == nil {
		t.Fatal(err)
	}
	return result{cmd.ProcessState.ExitCode(), stdout.String(), stderr.String()}
}

// clusterStatus runs coordd status, for tests of what an operator sees. ok reports whether the
// command says that the cluster grants leases.
func clusterStatus(t *testing.T, addr string) (view *coorddv1.ClusterStatus, ok bool) {
	t.Helper()
	got := command(t, "status", "--addr", addr, "--timeout", "2s", "-o", "json")
	var resp coorddv1.StatusResponse
	if got.stdout != "" {
		if err := protojson.Unmarshal([]byte(got.stdout), &resp); err != nil {
			t.Fatalf("status -o json: %v in %s", err, got.stdout)
		}
	}
	return cmp.Or(resp.Cluster, &coorddv1.ClusterStatus{}), got.code == 0 || got.code == cli.ExitDegraded
}

// The layout of coordd dev. The other test clusters use the same port spacing.
const (
	devSize  = 3
	portStep = 10
)

// freePorts reserves the gRPC and HTTP ports of n members, portStep apart, and returns the first.
func freePorts(t *testing.T, n int) int {
	t.Helper()
	return ports.Range(t, (n-1)*portStep+2)
}

// wantFailure checks the exit code, and that stderr is one line that contains all of the texts.
func wantFailure(t *testing.T, got result, code int, wantText ...string) {
	t.Helper()
	if got.code != code || got.stdout != "" || strings.Count(got.stderr, "\n") != 1 ||
		strings.Contains(got.stderr, "context deadline") {
		t.Errorf("got %+v, want code %d and one line on stderr", got, code)
	}
	for _, want := range wantText {
		if !strings.Contains(got.stderr, want) {
			t.Errorf("got %q, want it to contain %q", got.stderr, want)
		}
	}
}

// tempFile writes text to a new file and returns its path.
func tempFile(t *testing.T, text string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "coordd.yaml")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

// nowhere is an address with no listener.
const nowhere = "127.0.0.1:1"

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
