package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
)

func TestDevServesAndFailsOver(t *testing.T) {
	port := freePorts(t, devSize)
	addr := ports.Loopback(port)
	binary(t) // keep the build out of the measurement
	startTime := time.Now()
	dev := launch(t, "dev", "--listen", addr)
	dev.waitOutput("in two other terminals", 10*time.Second)
	if took := time.Since(startTime); took > 5*time.Second {
		t.Errorf("ready after %v, want under 2s on a machine that is not busy", took)
	} else {
		t.Logf("ready after %v", took)
	}
	for _, want := range []string{"export COORDD_ADDR=" + addr + ",", " run nightly ", " status nightly\n"} {
		if got := dev.out.String(); !strings.Contains(got, want) {
			t.Errorf("got %q, want it to contain %q", got, want)
		}
	}

	t.Run("status", func(t *testing.T) {
		if got := waitHealthyStatus(t, "--addr", addr); !strings.Contains(got.stdout, "HEALTHY: ") {
			t.Errorf("got %+v, want a serving cluster", got)
		}
		eventually(t, 10*time.Second, "all three vote", func() bool {
			view, ok := clusterStatus(t, addr)
			return ok && voters(view) == devSize && view.Leader != "" && view.Cluster != ""
		})
	})
	t.Run("short TTL", func(t *testing.T) {
		for _, args := range [][]string{
			{"run", "--addr", addr, "--ttl", "5s", "short", "true"},
			{"lease", "acquire", "--addr", addr, "--ttl", "5s", "shorter"},
		} {
			if got := command(t, args...); strings.Count(got.stderr, "may not survive a takeover") != 1 {
				t.Errorf("%s: got %+v, want one warning", args[0], got)
			}
		}
	})
	t.Run("status of a lease", func(t *testing.T) { testStatusOfLease(t, addr) })
	t.Run("failover", func(t *testing.T) { testDevFailover(t, addr, socketIn(dev.out.String())) })
	t.Run("ports in use", func(t *testing.T) {
		second := launch(t, "dev", "--listen", ports.Loopback(port+portStep))
		if got := second.wait(10 * time.Second); got != cli.ExitInternal {
			t.Errorf("got code %d, want %d", got, cli.ExitInternal)
		}
		if got, want := second.out.String(), ports.Loopback(port+portStep)+" is in use"; !strings.Contains(got,
			want) || strings.Count(got, "\n") != 1 {
			t.Errorf("got %q, want one line containing %q", got, want)
		}
	})

	dev.signal(syscall.SIGINT)
	if got := dev.wait(10 * time.Second); got != 0 {
		t.Errorf("got code %d at SIGINT, want 0", got)
	}
	if _, err := os.Stat(filepath.Dir(socketIn(dev.out.String()))); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("got %v, want the socket directory removed", err)
	}
	if got := dev.out.String(); strings.Contains(got, "coordd: ") || strings.Contains(got, "level=ERROR") ||
		strings.Contains(got, "failed to transfer leadership") {
		t.Errorf("got %q, want no error or warning at shutdown", got)
	}
}

// socketIn returns the admin socket in the banner of coordd dev.
func socketIn(banner string) string {
	_, after, _ := strings.Cut(banner, "--admin-socket ")
	path, _, _ := strings.Cut(after, "\n")
	return path
}

// A holder keeps its lease and token through a handover and a failback.
func testDevFailover(t *testing.T, addr, socket string) {
	if info, err := os.Stat(filepath.Dir(socket)); err != nil || info.Mode() != fs.ModeDir|0o700 {
		t.Fatalf("got %v (%v), want a directory with mode 0700", info, err)
	}
	setenv(t, "COORDD_ADMIN_SOCKET", socket)
	setenv(t, "COORDD_ADDR", addr)
	c, err := client.Dial([]string{addr})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close(t.Context())
	lease, err := c.TryAcquire(t.Context(), "weekly")
	if err != nil {
		t.Fatal(err)
	}

	wantFailure(t, command(t, "authority", "takeover", "--force"), cli.ExitUnavailable,
		"the root register changed", "is still running")
	var switched admincmd.FailoverView
	failover := func(to string) {
		t.Helper()
		got := command(t, "authority", "failover", "--to", to, "-o", "json")
		before := switched.Epoch
		if err := json.Unmarshal([]byte(got.stdout), &switched); got.code != 0 || err != nil || switched.To != to ||
			switched.Epoch <= before {
			t.Fatalf("failover to %s: got %+v (%v), want a greater epoch than %d", to, got, err, before)
		}
		if token := command(t, "lease", "get", "weekly", "-o", "json"); !strings.Contains(token.stdout,
			`"token": "`+lease.Token().String()+`"`) {
			t.Errorf("after a failover to %s: got %+v, want the lease under its token, %v", to, token, lease.Token())
		}
	}
	failover("fallback")
	if got := command(t, "status"); got.code != cli.ExitDegraded || !strings.Contains(got.stdout,
		"in fallback mode") || !strings.Contains(got.stdout, "run coordd authority failover --to raft") {
		t.Errorf("got %+v, want fallback mode", got)
	}
	wantFailure(t, command(t, "run", "long", "--ttl", "5m", "--", "true"), cli.ExitUnavailable,
		"in fallback mode", "at most 30s")
	standby := launch(t, "run", "long", "--ttl", "5m", "--wait", "forever", "--", "echo", "started")
	standby.waitOutput("TTL ceiling", 30*time.Second)
	if got := command(t, "authority", "failover", "--to", "fallback"); got.code != 0 {
		t.Errorf("a repeated failover: got %+v, want success", got)
	}
	failover("raft")
	standby.waitOutput("started", 30*time.Second)
	if got := waitHealthyStatus(t, "--verbose"); strings.Contains(got.stdout, "fallback mode") ||
		!strings.Contains(got.stdout, "window ") {
		t.Errorf("got %+v, want a serving leader", got)
	}
	if err := lease.Release(t.Context()); err != nil {
		t.Errorf("release: %v", err)
	}

	var history admincmd.HistoryView
	got := command(t, "authority", "history", "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &history); err != nil {
		t.Fatalf("got %+v (%v), want the history", got, err)
	}
	var reason []string
	for _, c := range history.Changes {
		reason = append(reason, string(c.Reason))
	}
	if want := "bootstrap imported handover failback imported"; strings.Join(reason, " ") != want ||
		history.Epoch != switched.Epoch {
		t.Errorf("got %v in epoch %d, want %s in epoch %d", reason, history.Epoch, want, switched.Epoch)
	}
}

func testStatusOfLease(t *testing.T, addr string) {
	status := func() (view leasecmd.LeaseView) {
		t.Helper()
		got := command(t, "status", "nightly", "--addr", addr, "-o", "json")
		if err := json.Unmarshal([]byte(got.stdout), &view); got.code != 0 || err != nil {
			t.Fatalf("got %+v (%v), want a lease", got, err)
		}
		return view
	}
	if got := status(); got.Held || got.Last != nil {
		t.Errorf("got %+v, want a lease that was never held", got)
	}

	c, err := client.Dial([]string{addr}, client.WithOwner(leases.Owner{Label: "backup", Host: "host7", PID: 12}))
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		if err := c.Close(ctx); err != nil {
			t.Errorf("close: %v", err)
		}
	}()
	lease, err := c.TryAcquire(t.Context(), "nightly", client.WithTTL(20*time.Second),
		client.WithAttributes([]byte("v=1")))
	if err != nil {
		t.Fatal(err)
	}
	got := status()
	if !got.Held || got.Token != lease.Token() || got.Owner.Label != "backup" || got.TTLMS != 20000 ||
		*got.MaxRemainingMS == 0 || *got.MaxRemainingMS > 20200 || got.AcquiredAt == nil ||
		string(got.Attributes) != "v=1" {
		t.Errorf("got %+v, want it held by backup under %v", got, lease.Token())
	}
	if got := command(t, "status", "nightly", "--addr", addr); got.code != 0 ||
		!strings.Contains(got.stdout, "backup on host7 (pid 12)") {
		t.Errorf("got %+v, want the holder", got)
	}
	if err := lease.Release(t.Context()); err != nil {
		t.Fatal(err)
	}
	if got := status(); got.Held || got.Last == nil || got.Last.Token != lease.Token() ||
		got.Last.Reason != "released" {
		t.Errorf("got %+v, want token %v released", got, lease.Token())
	}
}

func TestDevExitsOnSIGTERM(t *testing.T) {
	integration(t, light)
	dev := launch(t, "dev", "--listen", ports.Loopback(freePorts(t, devSize)), "-v")
	dev.waitOutput("level=INFO", 10*time.Second)
	dev.signal(syscall.SIGTERM)
	if got := dev.wait(10 * time.Second); got != 0 {
		t.Errorf("got code %d, want 0", got)
	}
}

// waitHealthyStatus repeats coordd status, because a stalled machine makes members look unreachable.
func waitHealthyStatus(t *testing.T, args ...string) (got result) {
	t.Helper()
	eventually(t, 20*time.Second, "the cluster is healthy", func() bool {
		got = command(t, append([]string{"status"}, args...)...)
		return got.code == 0 && strings.HasPrefix(got.stdout, "HEALTHY: ")
	})
	return got
}
