package main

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

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
)

func TestDevServesAndFailsOver(t *testing.T) {
	port := freePorts(t, devSize)
	addr := ports.Loopback(port)
	binary(t) // keep the build out of the measurement
	startTime := time.Now()
	dev := launch(t, "dev", "--listen", addr)
	dev.waitOutput("Type this in two other terminals", 10*time.Second)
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
		if got := command(t, "status", "--addr", addr); got.code != 0 || !strings.Contains(got.stdout, "grants leases     yes\n") {
			t.Errorf("got %+v, want a serving cluster", got)
		}
		eventually(t, 10*time.Second, "all three vote", func() bool {
			view, ok := clusterStatus(t, addr)
			return ok && voters(view) == devSize && view.Leader != "" && view.Cluster != ""
		})
	})
	t.Run("status of a lease", func(t *testing.T) { testStatusOfLease(t, addr) })
	t.Run("failover", func(t *testing.T) { testDevFailover(t, addr, socketIn(dev.out.String())) })
	t.Run("ports in use", func(t *testing.T) {
		second := launch(t, "dev", "--listen", ports.Loopback(port+portStep))
		if got := second.wait(10 * time.Second); got != exitInternal {
			t.Errorf("got code %d, want %d", got, exitInternal)
		}
		if got, want := second.out.String(), ports.Loopback(port+portStep)+" is in use"; !strings.Contains(got, want) || strings.Count(got, "\n") != 1 {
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
	if got := dev.out.String(); strings.Contains(got, "coordd: ") || strings.Contains(got, "level=ERROR") || strings.Contains(got, "handed over") {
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
	t.Setenv("COORDD_ADMIN_SOCKET", socket)
	t.Setenv("COORDD_ADDR", addr)
	c, err := client.Dial([]string{addr})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close(t.Context())
	lease, err := c.TryAcquire(t.Context(), "weekly")
	if err != nil {
		t.Fatal(err)
	}

	wantFailure(t, command(t, "takeover", "--force"), exitUnavailable, "the root register was written meanwhile", "is not gone")
	var switched failoverView
	failover := func(to string) {
		t.Helper()
		got := command(t, "failover", "--to", to, "-o", "json")
		before := switched.Epoch
		if err := json.Unmarshal([]byte(got.stdout), &switched); got.code != 0 || err != nil || switched.To != to || switched.Epoch <= before {
			t.Fatalf("failover to %s: got %+v (%v), want a greater epoch than %d", to, got, err, before)
		}
		if token := command(t, "lease", "get", "weekly", "-o", "json"); !strings.Contains(token.stdout, `"token": "`+lease.Token().String()+`"`) {
			t.Errorf("after a failover to %s: got %+v, want the lease under its token, %v", to, token, lease.Token())
		}
	}
	failover("fallback")
	if got := command(t, "status"); got.code != 0 || !strings.Contains(got.stdout, "yes (fallback mode)") || !strings.Contains(got.stdout, "(coordd failover --to raft)") {
		t.Errorf("got %+v, want fallback mode", got)
	}
	failover("raft")
	if got := command(t, "status"); got.code != 0 || strings.Contains(got.stdout, "(fallback mode)") || !strings.Contains(got.stdout, "window ") {
		t.Errorf("got %+v, want a serving leader", got)
	}
	if err := lease.Release(t.Context()); err != nil {
		t.Errorf("release: %v", err)
	}

	var history historyView
	got := command(t, "authority", "history", "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &history); err != nil {
		t.Fatalf("got %+v (%v), want the history", got, err)
	}
	var reason []string
	for _, c := range history.Changes {
		reason = append(reason, string(c.Reason))
	}
	if want := "bootstrap imported handover failback imported"; strings.Join(reason, " ") != want || history.Epoch != switched.Epoch {
		t.Errorf("got %v in epoch %d, want %s in epoch %d", reason, history.Epoch, want, switched.Epoch)
	}
}

func testStatusOfLease(t *testing.T, addr string) {
	status := func() (view leaseView) {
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
	lease, err := c.TryAcquire(t.Context(), "nightly", client.WithTTL(20*time.Second), client.WithAttributes([]byte("v=1")))
	if err != nil {
		t.Fatal(err)
	}
	got := status()
	if !got.Held || got.Token != lease.Token() || got.Owner.Label != "backup" || got.TTLMS != 20000 ||
		*got.MaxRemainingMS == 0 || *got.MaxRemainingMS > 20200 || got.AcquiredAt == nil || string(got.Attributes) != "v=1" {
		t.Errorf("got %+v, want it held by backup under %v", got, lease.Token())
	}
	if got := command(t, "status", "nightly", "--addr", addr); got.code != 0 || !strings.Contains(got.stdout, "backup on host7 (pid 12)") {
		t.Errorf("got %+v, want the holder", got)
	}
	if err := lease.Release(t.Context()); err != nil {
		t.Fatal(err)
	}
	if got := status(); got.Held || got.Last == nil || got.Last.Token != lease.Token() || got.Last.Reason != "released" {
		t.Errorf("got %+v, want token %v released", got, lease.Token())
	}
}

func TestDevExitsOnSIGTERM(t *testing.T) {
	dev := launch(t, "dev", "--listen", ports.Loopback(freePorts(t, devSize)), "-v")
	dev.waitOutput("level=INFO", 10*time.Second)
	dev.signal(syscall.SIGTERM)
	if got := dev.wait(10 * time.Second); got != 0 {
		t.Errorf("got code %d, want 0", got)
	}
}

func TestDevBannerMatchesArbiter(t *testing.T) {
	addrs := []string{"127.0.0.1:7420", "127.0.0.1:7430", "127.0.0.1:7440"}
	const plain = `Three members on 127.0.0.1:7420, 127.0.0.1:7430, 127.0.0.1:7440; n1 is the leader, ready after 0.8s.
All data is in memory and is lost on exit (Ctrl-C).

Type this in two other terminals; the second waits until the first is done:

  bin/coordd run nightly --wait forever -- sh -c 'echo "my token is $COORDD_FENCING_TOKEN"; sleep 10'

Inspect the cluster and the lease:

  bin/coordd status
  bin/coordd status nightly
  curl '127.0.0.1:7421/v1/lease?name=nightly'
`
	const arbitrated = plain + `
Fail over to the arbiter and back; holders keep their leases:

  bin/coordd failover --to fallback --admin-socket /tmp/d/n1.sock
  bin/coordd failover --to raft --admin-socket /tmp/d/n1.sock
  bin/coordd authority history
`
	table := strings.Replace(arbitrated, "All data is in memory and is lost on exit",
		"Only the arbiter's data is kept on exit", 1) +
		"  bin/coordd arbiter show --name dev-x --region local --endpoint http://127.0.0.1:8000\n"
	local := arbiterFlags{kind: choice{value: dynamoDBArbiter}, table: "coordd", name: "dev-x", region: "local", endpoint: "http://127.0.0.1:8000"}
	for _, c := range []struct {
		name  string
		store arbiter.Store
		look  string
		want  string
	}{
		{"none", nil, (&arbiterFlags{kind: choice{value: noArbiter}}).showCommand(), plain},
		{"memory", arbiter.NewMemory(), (&arbiterFlags{kind: choice{value: memoryArbiter}}).showCommand(), arbitrated},
		{"dynamodb", arbiter.NewMemory(), local.showCommand(), table},
	} {
		members := devMembers(addrs, "/tmp/d", c.store, "dev-x", nil)
		if got := devBanner("bin/coordd", members, c.look, "n1 is the leader", 850*time.Millisecond); got != c.want {
			t.Errorf("%s: got %s\nwant %s", c.name, got, c.want)
		}
	}
}

func TestDevMembersBootstrapOnlyWithoutArbiter(t *testing.T) {
	for _, store := range []arbiter.Store{nil, arbiter.NewMemory()} {
		for _, m := range devMembers([]string{"127.0.0.1:7420", "127.0.0.1:7430", "127.0.0.1:7440"}, "/tmp/d", store, "dev-x", nil) {
			if err := validate(&m); err != nil {
				t.Errorf("%s: invalid configuration: %v", m.Name, err)
			}
			if alone := store == nil; m.Bootstrap != alone || len(m.Join) > 0 != alone {
				t.Errorf("%s: got bootstrap %v and join %v, want them only without an arbiter", m.Name, m.Bootstrap, m.Join)
			}
		}
	}
}
