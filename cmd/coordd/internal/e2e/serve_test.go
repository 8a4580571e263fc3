package e2e

import (
	"fmt"
	"net"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/ports"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func TestLeaderStopsGracefullyAndRejoins(t *testing.T) {
	integration(t, light)
	s := newCluster(t, threeMembers())
	s.start(0)
	s.members[0].waitOutput("waiting to bootstrap a cluster", 10*time.Second)
	if got := s.command("status", "--timeout", "1s"); got.code != cli.ExitUnavailable || got.stderr == "" {
		t.Errorf("got %+v before there is a cluster, want code %d and a reason", got, cli.ExitUnavailable)
	}
	s.start(1, 2)
	leader, before := s.waitHealthy("bootstrap")

	s.members[leader].signal(syscall.SIGTERM)
	var after *coorddv1.ClusterStatus
	eventually(t, 5*time.Second, "another leader", func() (ok bool) {
		after, ok = clusterStatus(t, s.all())
		return ok && after.Leader != before.Leader
	})
	if got := s.members[leader].wait(10 * time.Second); got != 0 {
		t.Errorf("got code %d, want 0", got)
	}
	if got, want := voters(after), len(s.members); got != want || after.Cluster != before.Cluster {
		t.Errorf("got %d voters in cluster %s, want still %d in %s", got, after.Cluster, want, before.Cluster)
	}

	s.start(leader)
	eventually(t, 10*time.Second, "the member is back under its server ID", func() bool {
		view, ok := clusterStatus(t, s.all())
		return ok && slices.Equal(serverIDs(view), serverIDs(before)) &&
			!slices.ContainsFunc(view.Members, func(m *coorddv1.Member) bool { return !m.Reachable })
	})
}

// A leader with no reachable successor still exits in time, and immediately on a second signal.
func TestIsolatedLeaderStops(t *testing.T) {
	integration(t, light)
	for _, c := range []struct {
		name  string
		twice bool
	}{{"in time", false}, {"at the second signal", true}} {
		t.Run(c.name, func(t *testing.T) {
			s := startCluster(t, threeMembers())
			leader, _ := s.waitLeader("a member leads")
			s.pause(s.except(leader)...)
			m := s.members[leader]
			m.signal(syscall.SIGTERM)
			if !c.twice {
				m.wait(10 * time.Second)
				return
			}
			m.waitOutput("signal again to exit immediately", time.Second)
			m.signal(syscall.SIGTERM)
			m.wait(time.Second)
			if status := m.cmd.ProcessState.Sys().(syscall.WaitStatus); !status.Signaled() {
				t.Errorf("got %v, want it ended by the signal", m.cmd.ProcessState)
			}
		})
	}
}

func serverIDs(view *coorddv1.ClusterStatus) []string {
	var ids []string
	for _, m := range view.Members {
		ids = append(ids, m.ServerId)
	}
	slices.Sort(ids)
	return ids
}

func TestServeNeedsJoinOrBootstrap(t *testing.T) {
	integration(t, light)
	got := command(t, "serve", "--name", "n1", "--data-dir", t.TempDir(), "--listen", "127.0.0.1:0")
	if got.code != cli.ExitUsage || !strings.Contains(got.stderr, "--join") ||
		!strings.Contains(got.stderr, "bootstrap") {
		t.Errorf("got %+v, want a usage error that names --join and --bootstrap", got)
	}
	port := freePorts(t, 1)
	alone := launch(t, "serve", "--name", "n1", "--data-dir", t.TempDir(), "--listen", ports.Loopback(port),
		"--join", nowhere)
	alone.waitOutput("waiting for a cluster: no response from "+nowhere+" (", 10*time.Second)
}

func TestServeAddressInUse(t *testing.T) {
	integration(t, light)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	addr := l.Addr().String()
	got := command(t, "serve", "--name", "n1", "--data-dir", t.TempDir(), "--listen", addr, "--bootstrap")
	if got.code != cli.ExitInternal || !strings.Contains(got.stderr, addr+" is in use") {
		t.Errorf("got %+v, want code %d and an error that names %s", got, cli.ExitInternal, addr)
	}
}

func TestPublicPlaintextNeedsInsecure(t *testing.T) {
	integration(t, light)
	port := freePorts(t, 1)
	args := []string{
		"serve", "--name", "n1", "--data-dir", t.TempDir(), "--bootstrap", "--log-format", "json",
		"--listen", fmt.Sprintf("0.0.0.0:%d", port), "--advertise", ports.Loopback(port),
	}
	if got := command(t, args...); got.code != cli.ExitUsage || !strings.Contains(got.stderr, "--insecure") {
		t.Errorf("got %+v, want an error that names --insecure", got)
	}
	if got := command(t, append(args, "--insecure", "--check")...); got.code != 0 {
		t.Errorf("with --insecure: got %+v, want success", got)
	}
	insecure := launch(t, append(args, "--insecure", "--listen", ports.Loopback(port))...)
	insecure.waitOutput(`"level":"WARN","msg":"INSECURE: TLS is off`, 10*time.Second)
	eventually(t, 10*time.Second, "a cluster of one serves", func() bool {
		_, ok := clusterStatus(t, ports.Loopback(port))
		return ok
	})
	insecure.signal(syscall.SIGTERM)
	if got := insecure.wait(10 * time.Second); got != 0 {
		t.Errorf("got code %d, want 0", got)
	}
}

func TestStatusWithoutCluster(t *testing.T) {
	addr := ports.Loopback(freePorts(t, 1))
	startTime := time.Now()
	got := inProcess(t, "status", "--addr", addr)
	if got.code != cli.ExitUnavailable || !strings.Contains(got.stderr, addr) ||
		strings.Contains(got.stderr, "context deadline") || strings.Count(got.stderr, "\n") != 1 {
		t.Errorf("got %+v, want code %d and one line that names %s", got, cli.ExitUnavailable, addr)
	}
	if !strings.HasPrefix(got.stdout, "UNAVAILABLE: no member returned its status") {
		t.Errorf("got %q, want the verdict", got.stdout)
	}
	if took := time.Since(startTime); took > 5*time.Second {
		t.Errorf("took %v, want about a second", took)
	}
	if got := inProcess(t, "status", "--addr", addr, "--timeout", "2s"); !strings.Contains(got.stderr, "after 2s") {
		t.Errorf("got %+v, want retries until the --timeout", got)
	}
}

func TestRejectedCertificateIsNotRetried(t *testing.T) {
	integration(t, light)
	own := newCertAuthority(t).issue("node")
	_, addr := serveTLS(t, own)
	foreign := newCertAuthority(t).issue("outsider")
	for name, value := range map[string]string{
		"ADDR": addr, "TIMEOUT": "1m", "CERT": foreign.cert, "KEY": foreign.key, "CA": own.ca,
	} {
		setenv(t, "COORDD_"+name, value)
	}
	for _, args := range []string{"status", "run x true", "lease get x", "lease acquire x", "checkpoint list"} {
		got := command(t, strings.Fields(args)...)
		wantFailure(t, got, cli.ExitUsage, "another CA issued it")
		if strings.Contains(got.stderr, "--timeout") {
			t.Errorf("%s: got %q, want no retries", args, got.stderr)
		}
	}
}
