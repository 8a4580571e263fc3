package e2e

import (
	"crypto/rand"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"
)

// fakeSystemd receives the notifications of the processes that it starts.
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

func (s *fakeSystemd) start(args ...string) *process {
	cmd := commandOf(s.t, binary(s.t), args...)
	cmd.Env = append(cmd.Env, "NOTIFY_SOCKET="+s.conn.LocalAddr().String(), "RUNTIME_DIRECTORY="+s.runtimeDir)
	return startProcess(s.t, cmd)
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
	systemd, cluster := newFakeSystemd(t), newTestCluster(t)

	first := systemd.start(cluster.args(0)...)
	if !systemd.nextIsReady() {
		t.Fatal("the first start waits for the other members")
	}
	first.signal(syscall.SIGTERM)
	first.wait(time.Minute)

	systemd.start(cluster.args(0)...)
	if systemd.nextIsReady() {
		t.Fatal("the restart ended without a quorum")
	}

	cluster.start(1)
	cluster.start(2)
	eventually(t, time.Minute, "the restart ends", systemd.nextIsReady)
}

func TestSystemdStartsASchedulerWithoutACluster(t *testing.T) {
	integration(t, light)
	systemd := newFakeSystemd(t)

	for _, args := range [][]string{
		{"cron", "--addr", nowhere, "--file", tempFile(t, "# coordd: job\n@daily true\n")},
		{"cron", "--addr", nowhere, "job", "@daily", "--", "true"},
	} {
		systemd.start(args...)
		if !systemd.nextIsReady() {
			t.Errorf("%q did not report its start", args)
		}
	}
}
