package e2e

import (
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
)

func TestDelegatedJobSurvivesPlannedRestart(t *testing.T) {
	integration(t, light)
	s := startCluster(t, threeMembers())
	s.waitReady()
	const ttl = 3 * time.Second
	dir := filepath.Join(t.TempDir(), "state")
	stop := tempFile(t, "")
	job := startRun(t, s.all(), "@jobs/42", "--ttl", ttl.String(), "--checkpoint-dir", dir, "--", "sh", "-c",
		`echo $COORDD_FENCING_TOKEN; while [ -e "$2" ]; do sleep 0.05; done; echo done > "$1/a"`, "sh", dir, stop)
	token := job.line()

	delegate := func() int {
		owner := leaseJSON[leasecmd.LeaseView](s, "get", "@jobs").Owner
		if owner == nil {
			t.Fatal("@jobs has no delegate")
		}
		return slices.Index(s.nodes, owner.Label)
	}
	old := delegate()
	if code := s.stop(old, 10*time.Second); code != 0 {
		t.Errorf("the delegate exited with code %d", code)
	}
	stopped := time.Now()
	next := delegate()
	if next == old {
		t.Fatalf("%s did not hand the domain over", s.name(old))
	}

	other := s.url(3 - old - next) // neither the old delegate nor the new one
	// Until that member has applied the handover, it forwards to the old delegate and returns 503.
	leaseAt(t, other, "@jobs/http")
	grant := mustAcquire(t, other, fields{"name": "@jobs/http", "ttl_ms": 20_000})
	post(t, other+"/v1/renew", holderFields(grant)).renewed()
	post(t, other+"/v1/release", holderFields(grant)).ok()
	held := leaseJSON[leasecmd.AcquiredView](s, "acquire", "@jobs/http")
	for _, verb := range []string{"renew", "release"} {
		if got := s.lease(append([]string{verb}, holderArgs(held)...)...); got.code != 0 {
			t.Errorf("lease %s: got %+v", verb, got)
		}
	}

	eventually(t, 2*ttl, "the job has outlasted its TTL", func() bool {
		if got := leaseAt(t, other, "@jobs/42"); !got.Held || strconv.FormatUint(got.Token, 10) != token {
			t.Fatalf("got %v, want token %s", got, token)
		}
		return time.Since(stopped) > ttl
	})
	if err := os.Remove(stop); err != nil {
		t.Fatal(err)
	}
	if code := job.code(); code != 0 {
		t.Errorf("got code %d and %q, want the job to finish", code, job.stderr.String())
	}
	dir = filepath.Join(t.TempDir(), "state")
	got := command(t, "run", "--addr", s.all(), "--checkpoint-dir", dir, "@jobs/42", "cat", filepath.Join(dir, "a"))
	if got.code != 0 || strings.TrimSpace(got.stdout) != "done" {
		t.Errorf("got %+v, want the first job's checkpoint", got)
	}
}

func TestAcquireWithoutTTLTakesTheDomainsMaximum(t *testing.T) {
	integration(t, light)
	s := startCluster(t, stableMembers("--max-delegated-ttl", "4s"))
	s.waitReady()
	leaseJSON[leasecmd.AcquiredView](s, "acquire", "@d/shell")
	if got := leaseAt(t, s.url(0), "@d/shell").TtlMs; got != 4000 {
		t.Errorf("lease acquire: got a TTL of %d ms, want 4000", got)
	}
	if got := mustAcquire(t, s.url(1), fields{"name": "@d/http", "ttl_ms": 0}).TtlMs; got != 4000 {
		t.Errorf("HTTP: got a TTL of %d ms, want 4000", got)
	}
	// With the limits for a TTL of 20 s, the supervisor would stop the command.
	if got := s.command("run", "@d/run", "--", "sleep", "2"); got.code != 0 {
		t.Errorf("run: got %+v", got)
	}
	wantFailure(t, s.command("run", "@d/run", "--ttl", "20s", "--", "true"),
		cli.ExitUsage, "--max-delegated-ttl")
}
