package e2e

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/runcmd"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/node"
)

// Admin commands work through any member's socket, not only the leader's.
func TestTransferLeadershipAndRemoveMember(t *testing.T) {
	integration(t, light)
	s := startCluster(t, threeMembers())
	leader, _ := s.waitLeader("a member leads")
	next, removed := (leader+1)%3, (leader+2)%3

	var (
		got result
		led admincmd.LeaderView
	)
	// a transfer can time out on a loaded machine
	eventually(t, 20*time.Second, "the leadership is transferred", func() bool {
		got = command(t, "member", "transfer-leadership", s.name(next), "--data-dir", s.data(removed), "-o", "json")
		return got.code != cli.ExitUnavailable
	})
	if err := json.Unmarshal([]byte(got.stdout), &led); got.code != 0 || err != nil || led.Leader != s.name(next) {
		t.Fatalf("got %+v (%v), want leader %s", got, err, s.name(next))
	}
	eventually(t, 10*time.Second, "the new leader serves", func() bool {
		view, ok := clusterStatus(t, s.all())
		return ok && view.Leader == s.name(next)
	})
	wantFailure(t, command(t, "member", "transfer-leadership", s.name(leader), "--data-dir", s.data(removed),
		"--cluster-id", strings.Repeat("1", 32)), cli.ExitUsage, "wrong cluster")
	wantFailure(t, command(t, "member", "transfer-leadership", "n9", "--data-dir", s.data(removed)), cli.ExitUsage,
		`"n9"`, "[n1 n2 n3]")
	socket := filepath.Join(s.data(leader), node.AdminSocketName)
	wantFailure(t, command(t, "member", "remove", s.name(removed), "--admin-socket", socket),
		cli.ExitUsage, s.name(removed), s.addrs[removed], "force")
	wantFailure(t, command(t, "member", "remove", s.name(next), "--data-dir", s.data(next), "--force"), cli.ExitUsage,
		"transfer-leadership first")

	s.kill(removed)
	wantFailure(t, command(t, "member", "remove", s.name(removed), "--data-dir", s.data(removed)), cli.ExitUnavailable,
		"nothing is listening on "+s.data(removed))
	setenv(t, "COORDD_DATA_DIR", s.data(leader))
	eventually(t, 10*time.Second, "the dead member is removed", func() bool {
		got = command(t, "member", "remove", s.name(removed))
		return got.code == 0
	})
	if want := "removed " + s.name(removed) + " (server ID " + s.name(removed) + "."; !strings.HasPrefix(got.stdout,
		want) {
		t.Errorf("got %q, want %q", got.stdout, want)
	}
	if want := `revoked: ["member:` + s.name(removed) + `"]`; !strings.Contains(got.stdout, want) {
		t.Errorf("got %q, want the advice %s", got.stdout, want)
	}
	if view, ok := clusterStatus(t, s.all()); !ok || len(view.Members) != 2 || voters(view) != 2 {
		t.Errorf("got %+v, want a cluster of two", view)
	}
	eventually(t, 20*time.Second, "the remaining member is the leader", func() bool {
		got = command(t, "member", "transfer-leadership")
		return got.code == 0 && got.stdout == s.name(leader)+" is the leader\n"
	})

	s.start(removed)
	if got := s.members[removed].wait(20 * time.Second); got != cli.ExitInternal {
		t.Errorf("a removed member with its old data: got code %d, want %d", got, cli.ExitInternal)
	}
	s.members[removed].waitOutput("removed from the cluster", time.Second)
	s.members[removed].waitOutput("empty the data directory first", time.Second)
	setenv(t, "COORDD_REJOIN", "true")
	s.start(removed)
	s.members[removed].wait(20 * time.Second)
	s.members[removed].waitOutput("moved the data to "+s.data(removed)+".removed", time.Second)
	s.start(removed)
	s.waitHealthy("the member has rejoined")
}

func TestAdminCommandWaitsForLeader(t *testing.T) {
	integration(t, light)
	s := startCluster(t, threeMembers())
	leader, _ := s.waitLeader("a member leads")
	by := (leader + 1) % 3
	s.kill(s.except(by)...)
	eventually(t, 10*time.Second, "the member has no leader", func() bool {
		view, _ := clusterStatus(t, s.addrs[by])
		return view.Node == s.name(by) && view.Leader == ""
	})
	startTime := time.Now()
	wantFailure(t, command(t, "member", "remove", s.name(leader), "--data-dir", s.data(by), "--timeout", "1s"),
		cli.ExitUnavailable, "no quorum", "gave up after 1s (--timeout)")
	if took := time.Since(startTime); took < time.Second {
		t.Errorf("took %v, want the --timeout", took)
	}
}

func TestAdminCommandsReportMissingNode(t *testing.T) {
	dir := t.TempDir()
	for _, args := range [][]string{
		{"member", "remove", "n3"},
		{"member", "transfer-leadership"},
		{"authority", "failover", "--to", "raft"},
		{"authority", "takeover", "--force"},
		{"arbiter", "adopt"},
	} {
		wantFailure(t, inProcess(t, args...), cli.ExitUsage, "--data-dir (or COORDD_DATA_DIR)", "--admin-socket")
		wantFailure(t, inProcess(t, append(args, "--data-dir", dir)...), cli.ExitUnavailable,
			filepath.Join(dir, node.AdminSocketName), "check --data-dir and that the member is running")
		wantFailure(t, inProcess(t, append(args, "--data-dir", dir, "--timeout", "0s")...), cli.ExitUsage, "--timeout")
	}
	wantFailure(
		t,
		inProcess(t, "member", "remove"),
		cli.ExitUsage,
		"missing argument; usage: coordd member remove NAME",
	)
	if os.Geteuid() == 0 {
		return // root ignores directory permissions
	}
	if err := os.Chmod(dir, 0); err != nil {
		t.Fatal(err)
	}
	wantFailure(t, inProcess(t, "member", "remove", "n3", "--data-dir", dir), cli.ExitUnavailable,
		"permission denied for "+dir, "as root")
}

func TestCopyToInstallsBinary(t *testing.T) {
	dir := t.TempDir()
	target := filepath.Join(dir, "coordd")
	for range 2 { // the second copy overwrites the first
		got := command(t, "copy-to", dir)
		if got.code != 0 || !strings.HasPrefix(got.stdout, "copied coordd "+version.Release+" to "+target+" (") {
			t.Fatalf("got %+v, want the version and the path", got)
		}
		info, err := os.Stat(target)
		if err != nil {
			t.Fatal(err)
		}
		if got := info.Mode(); got != 0o755 {
			t.Errorf("got mode %v, want 0755", got)
		}
		if entries, err := os.ReadDir(dir); err != nil || len(entries) != 1 {
			t.Errorf("got directory entries %v (%v), want only the binary", entries, err)
		}
	}
	want, err := os.ReadFile(binary(t))
	if err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(target); err != nil || !slices.Equal(got, want) {
		t.Errorf("got another file of %d bytes (%v), want the program of %d", len(got), err, len(want))
	}
	var view runcmd.CopiedView
	got := command(t, "copy-to", dir, "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &view); err != nil || view.Path != target ||
		view.Bytes != int64(len(want)) || view.Release != version.Release {
		t.Errorf("got %+v (%v), want %s of %d bytes", got, err, target, len(want))
	}

	missing := filepath.Join(dir, "missing")
	wantFailure(t, command(t, "copy-to", missing), cli.ExitUsage, missing+" does not exist", "mount the volume")
	if _, err := os.Stat(missing); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("got %v, want no directory", err)
	}
	wantFailure(t, command(t, "copy-to", target), cli.ExitUsage, target+" is not a directory")
}
