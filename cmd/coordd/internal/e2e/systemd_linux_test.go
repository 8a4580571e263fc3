package e2e

import (
	"crypto/rand"
	"net"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// fakeSystemd receives the notifications of the processes that run its commands.
type fakeSystemd struct {
	t          *testing.T
	conn       net.PacketConn
	runtimeDir string
}

func newFakeSystemd(t *testing.T) *fakeSystemd {
	conn, err := net.ListenPacket("unixgram", "@coordd-"+rand.Text())
	noError(t, err)
	t.Cleanup(func() { conn.Close() })

	return &fakeSystemd{t, conn, t.TempDir()}
}

// command returns a command that runs coordd as a service.
func (s *fakeSystemd) command(t testing.TB, args ...string) *exec.Cmd {
	cmd := commandOf(t, binary(t), args...)
	cmd.Env = append(cmd.Env, "NOTIFY_SOCKET="+s.conn.LocalAddr().String(), "RUNTIME_DIRECTORY="+s.runtimeDir)
	return cmd
}

// nextIsReady reports whether the next notification ends the start.
func (s *fakeSystemd) nextIsReady() bool {
	s.t.Helper()
	noError(s.t, s.conn.SetReadDeadline(time.Now().Add(time.Minute)))

	buffer := make([]byte, 4096)
	size, _, err := s.conn.ReadFrom(buffer)
	noError(s.t, err)

	return strings.HasPrefix(string(buffer[:size]), "READY=1\n")
}

func TestSystemdRestartWaitsForQuorum(t *testing.T) {
	integration(t, light)
	systemd := newFakeSystemd(t)
	config := threeMembers()
	config.program = systemd.command
	c := newCluster(t, config)

	c.start(0)
	if !systemd.nextIsReady() {
		t.Fatal("the first start waits for the other members")
	}

	c.restart(0, time.Minute)
	if systemd.nextIsReady() {
		t.Fatal("the restart ended without a quorum")
	}

	c.program = nil // only the first member reports to systemd
	c.start(1, 2)
	eventually(t, time.Minute, "the restart ends", systemd.nextIsReady)
}

func TestSystemdStartsASchedulerWithoutACluster(t *testing.T) {
	integration(t, light)
	systemd := newFakeSystemd(t)

	for _, args := range [][]string{
		{"cron", "--addr", nowhere, "--file", tempFile(t, "# coordd: job\n@daily true\n")},
		{"cron", "--addr", nowhere, "job", "@daily", "--", "true"},
	} {
		startProcess(t, systemd.command(t, args...))
		if !systemd.nextIsReady() {
			t.Errorf("%q did not report its start", args)
		}
	}
}
