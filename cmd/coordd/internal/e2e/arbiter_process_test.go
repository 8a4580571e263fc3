package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
)

// wantOutput runs a command, and checks its exit code and that it prints text.
func wantOutput(t *testing.T, code int, text string, args ...string) {
	t.Helper()
	if got := command(t, args...); got.code != code || !strings.Contains(got.stdout+got.stderr, text) {
		t.Fatalf("%q: got %+v, want code %d and %q", args, got, code, text)
	}
}

func TestArbiterCommandsCreateAndCheckTable(t *testing.T) {
	integration(t, light)
	at := localTable(t)
	wantOutput(t, cli.ExitUnavailable, "fix the failed checks: table", "arbiter", "check", "--arbiter", at.url())
	at = at.initialize(t)
	var report admincmd.ReportView
	got := command(t, at.flags("arbiter", "check", "-o", "json")...)
	if err := json.Unmarshal([]byte(got.stdout), &report); got.code != 0 || err != nil || report.Result == "failed" ||
		report.Stores[0].MedianUS == 0 {
		t.Errorf("got %+v (%v), want a usable table and round-trip times", got, err)
	}
	wantOutput(t, 0, "no member has started a cluster", at.flags("arbiter", "show")...)
	for _, cmd := range []string{"check", "init", "show"} {
		got := command(t, "arbiter", cmd, "--arbiter", at.via("http://"+nowhere).url())
		if got.code != cli.ExitUnavailable ||
			strings.Count(strings.TrimPrefix(got.stderr, "Preparing the stores.\n"), "\n") != 1 {
			t.Errorf("%s: got %+v, want code %d and an error of one line", cmd, got, cli.ExitUnavailable)
		}
	}
}

func TestServeChecksTheArbiterID(t *testing.T) {
	integration(t, light)
	at, _ := emptyTable(t, quickSettings...)
	id := at.id
	at.id = strings.Repeat("ab", 16)
	m, addr := startWithArbiter(t, at)
	refusal := "it belongs to arbiter " + id + ", not " + at.id
	m.waitOutput(refusal, 20*time.Second)
	wantNotServing(t, addr, []string{refusal})

	at.id = "any"
	wantOutput(t, 0, "no member has started a cluster", at.flags("arbiter", "show")...)
	_, addr = startWithArbiter(t, at)
	eventually(t, 20*time.Second, "leases are granted", func() bool { _, ok := clusterStatus(t, addr); return ok })
	wantOutput(t, 0, "--arbiter-id "+id, "status", "--addr", addr)
}

// To delete the table, the test switches to an endpoint that does not have it.
func TestClusterContinuesAfterRecoveryOfDeletedTable(t *testing.T) {
	integration(t, light)
	at, _ := emptyTable(t, quickSettings...)
	data := t.TempDir()
	m, addr := startWithArbiter(t, at, "--data-dir", data)
	eventually(t, 20*time.Second, "leases are granted", func() bool { _, ok := clusterStatus(t, addr); return ok })
	before, _ := clusterStatus(t, addr)
	m.signal(syscall.SIGTERM)
	m.wait(10 * time.Second)

	at = at.via(dynamolocal.Endpoint(t))
	args := at.flags("arbiter", "recover", "--data-dir", data, "--max-ttl", "1s")
	wantOutput(t, 0, before.Cluster, append(args, "--check")...)
	wantOutput(t, cli.ExitUnavailable, "does not exist", at.flags("arbiter", "init")...)
	m, addr = startWithArbiter(t, at, "--data-dir", data)
	eventually(t, 20*time.Second, "status reports the missing table", func() bool {
		return strings.Contains(command(t, "status", "--addr", addr).stdout, "does not exist")
	})
	m.signal(syscall.SIGTERM)
	m.wait(10 * time.Second)

	wantOutput(t, 0, "Done.", append(args, "--yes")...)
	_, addr = startWithArbiter(t, at, "--data-dir", data)
	eventually(t, time.Minute, "the same cluster grants leases in a later epoch", func() bool {
		view, ok := clusterStatus(t, addr)
		return ok && view.Cluster == before.Cluster && view.Authority.Epoch > authority.RecoveryEpochs
	})
	standby := launch(t, "run", "job", "--addr", addr, "--elect", "--checkpoint-dir", t.TempDir(),
		"--restore-wait", "1s", "--", "echo", "restored")
	standby.waitOutput("has paused restores until coordd job resume; campaigning again", time.Minute)
	if got := command(t, "job", "runs", "billing", "--addr", addr); !strings.Contains(got.stdout, "jobs are paused") {
		t.Errorf("got %+v, want the pause", got)
	}
	if got := command(t, "status", "--addr", addr); !strings.Contains(got.stdout, "coordd job resume") {
		t.Errorf("got %+v, want the next step", got)
	}
	wantOutput(t, 0, "resumed runs and restores", "job", "resume", "--addr", addr)
	wantOutput(t, 0, "nothing to resume", "job", "resume", "--addr", addr)
	standby.waitOutput("restored\n", time.Minute)
}

// An in-memory cluster loses its quorum. The survivor takes over, and the cluster rebootstraps when
// the others return.
func TestJobSurvivesQuorumLossOnDynamoDB(t *testing.T) {
	integration(t, light)
	at := localTable(t).initialize(t, quickSettings...)
	config := threeMembers()
	config.arbiter = at
	config.rebootstrapAfter = time.Second
	s := startCluster(t, config)
	ended := filepath.Join(t.TempDir(), "ended")
	job := s.launch("run", "nightly", "--ttl", "10s", "--", "sh", "-c",
		`echo "token $COORDD_FENCING_TOKEN"; while ! [ -e "$0" ]; do sleep 0.1; done`, ended)
	job.waitOutput("token ", 20*time.Second)

	left, _ := s.waitHealthy("the job runs")
	s.kill(s.except(left)...)
	eventually(t, 60*time.Second, "the survivor grants leases", func() bool {
		view, ok := clusterStatus(t, s.all())
		return ok && view.Authority.Mode == string(authority.Fallback)
	})
	if got := s.command("status"); !strings.Contains(got.stdout, "in fallback mode") {
		t.Errorf("got %+v, want fallback mode", got)
	}
	var shown admincmd.RegistersView
	got := command(t, at.flags("arbiter", "show", "--leases", "-o", "json")...)
	if err := json.Unmarshal([]byte(got.stdout), &shown); got.code != 0 || err != nil ||
		shown.Root.Mode != authority.Fallback ||
		len(shown.Shards) != 1 || shown.Shards[0].Held[0].Name != "nightly" ||
		!strings.Contains(job.out.String(), shown.Shards[0].Held[0].Token.String()) {
		t.Errorf("got %+v (%v), want the job's lease and token in a shard", got, err)
	}

	s.start(s.except(left)...)
	eventually(t, 60*time.Second, "the cluster fails back to Raft", func() bool {
		view, ok := clusterStatus(t, s.all())
		return ok && view.Authority.Mode == string(authority.Raft)
	})
	if err := os.WriteFile(ended, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if got := job.wait(10 * time.Second); got != 0 {
		t.Errorf("job exited with %d, want 0", got)
	}
}

func TestJobSurvivesArbiterAdoption(t *testing.T) {
	integration(t, light)
	at := localTable(t).initialize(t, quickSettings...)
	s := startCluster(t, threeMembers())
	ended := filepath.Join(t.TempDir(), "ended")
	job := s.launch("run", "nightly", "--ttl", "20s", "--", "sh", "-c",
		`echo "token $COORDD_FENCING_TOKEN"; while ! [ -e "$0" ]; do sleep 0.1; done`, ended)
	job.waitOutput("token ", 20*time.Second)
	wantFailure(t, command(t, "arbiter", "adopt", "--data-dir", s.data(0)), cli.ExitUsage, "arbiter")

	s.arbiter = at // this replaces --join and --bootstrap
	s.flags = []string{"--join", s.all()}
	for i := range s.members {
		s.restart(i, 10*time.Second)
		s.waitHealthy(s.name(i) + " has the arbiter's flags")
	}
	if view, _ := clusterStatus(t, s.all()); view.Authority != nil {
		t.Errorf("got authority %+v before adoption, want none", view.Authority)
	}
	var adopted admincmd.AdoptedView
	eventually(t, 30*time.Second, "the arbiter is adopted", func() bool {
		got := command(t, "arbiter", "adopt", "--data-dir", s.data(0), "-o", "json")
		return got.code == 0 && json.Unmarshal([]byte(got.stdout), &adopted) == nil
	})
	eventually(t, 20*time.Second, "a leader serves in the new epoch", func() bool {
		view, ok := clusterStatus(t, s.all())
		return ok && view.Authority != nil && view.Authority.Mode == string(authority.Raft) &&
			view.Epoch == adopted.Epoch
	})
	var shown admincmd.RegistersView
	got := command(t, at.flags("arbiter", "show", "-o", "json")...)
	if err := json.Unmarshal([]byte(got.stdout), &shown); err != nil || shown.Root.Epoch != adopted.Epoch ||
		shown.Root.Params.Shards.Count != 8 {
		t.Errorf("got %+v (%v), want the cluster in epoch %d", got, err, adopted.Epoch)
	}
	if err := os.WriteFile(ended, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if got := job.wait(10 * time.Second); got != 0 {
		t.Errorf("job exited with %d, want 0", got)
	}
}

func TestArbiterCommandsShareServeVariables(t *testing.T) {
	t.Setenv("COORDD_ARBITER", "dynamodb://coordd?region=local&endpoint=nowhere")
	wantFailure(t, inProcess(t, "arbiter", "show"), cli.ExitUsage, "invalid endpoint", "want a URL")
}
