package e2e

import (
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/internal/testing/ports"
)

// brokenPipe returns the write end of a pipe that is either full or has no reader.
func brokenPipe(t *testing.T, full bool) *os.File {
	t.Helper()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close(); w.Close() })
	size, err := unix.FcntlInt(w.Fd(), unix.F_GETPIPE_SZ, 0)
	if err != nil {
		t.Fatal(err)
	}
	w.Write(make([]byte, size))
	if !full {
		r.Close()
	}
	return w
}

func TestBrokenOutputStopsNeitherMembersNorJobs(t *testing.T) {
	for name, c := range map[string]struct{ dev, full bool }{
		"serve, full pipe": {false, true}, "serve, closed pipe": {false, false}, "dev, full pipe": {true, true},
	} {
		t.Run(name, func(t *testing.T) {
			integration(t, light)
			out, addr := brokenPipe(t, c.full), ports.Loopback(freePorts(t, devSize))
			start := func(args ...string) *process {
				cmd := exec.Command(binary(t), args...)
				cmd.Env = append(environ(t), "GRPC_GO_LOG_SEVERITY_LEVEL=info") // makes gRPC log too
				cmd.Stdout, cmd.Stderr = out, out
				return startProcess(t, cmd)
			}
			args := []string{"dev", "-v"}
			if !c.dev {
				args = []string{"serve", "--name", "n1", "--bootstrap", "--data-dir", filepath.Join(t.TempDir(), "d")}
			}
			member := start(append(args, "--listen", addr)...)
			job := start("run", "job", "--addr", addr,
				"--timeout", "1m", "--at-least", "100ms", "--", "sh", "-c", "exit 3")
			if code := job.wait(2 * time.Minute); code != 3 {
				t.Errorf("run exited with %d, want 3", code)
			}
			member.signal(syscall.SIGHUP) // stops only dev
			if !c.dev {
				if got := command(t, "run", "next", "--addr", addr, "--", "true"); got.code != 0 {
					t.Errorf("after SIGHUP: got %+v, want success", got)
				}
				member.signal(syscall.SIGTERM)
			}
			if code := member.wait(time.Minute); code != 0 {
				t.Errorf("the member exited with %d, want 0", code)
			}
		})
	}
}

func TestPID1ReapsOrphansAndForwardsSignals(t *testing.T) {
	integration(t, light)
	asPID1 := func(script string, args ...string) *exec.Cmd {
		cmd := exec.Command("sh", append([]string{"-c", script}, args...)...)
		cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWUSER | syscall.CLONE_NEWPID, Setsid: true}
		return cmd
	}
	if err := asPID1("true").Run(); err != nil {
		t.Skipf("cannot create a PID namespace: %v", err)
	}
	// The background process prints its PID outside the namespace, and exits after the exec.
	p := startProcess(t, asPID1(`(read pid _ _ parent _ </proc/self/stat
		until grep -q coordd /proc/$parent/comm; do sleep 0.1; done; echo $pid) &
		exec "$0" run job --quiet --timeout 5m --addr `+nowhere+` -- true`, binary(t)))
	p.waitOutput("\n", time.Minute)
	eventually(t, time.Minute, "the orphan is reaped", func() bool {
		_, err := os.Stat("/proc/" + strings.TrimSpace(p.out.String()))
		return err != nil
	})
	sig := syscall.SIGINT
	if signal.Ignored(sig) { // the test runs in the background of a script
		sig = syscall.SIGTERM
	}
	p.signal(sig)
	if code := p.wait(time.Minute); code != 128+int(sig) {
		t.Errorf("got exit code %d, want %d", code, 128+int(sig))
	}
}
