package main

import (
	"encoding/json"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	fake "github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
)

func TestArbiterCommandsCreateAndCheckTable(t *testing.T) {
	integration(t, light)
	useDynamoDBLocal(t)
	got := command(t, "arbiter", "check")
	if got.code != cli.ExitUnavailable || !strings.Contains(got.stderr, "fix the failed checks: table") {
		t.Errorf("got %+v, want a missing table", got)
	}
	got = command(t, "arbiter", "create-table")
	if got.code != cli.ExitUnavailable || !strings.Contains(got.stderr, "point-in-time recovery") ||
		!strings.Contains(got.stdout, "created") {
		t.Errorf("got %+v, want the completed steps and the unsupported one", got)
	}
	for range 2 {
		var made admincmd.CreatedView
		got = command(t, "arbiter", "create-table", "--emulator", "-o", "json")
		if err := json.Unmarshal([]byte(got.stdout), &made); got.code != 0 || err != nil || len(made.Steps) < 4 {
			t.Errorf("got %+v (%v), want all steps", got, err)
		}
	}
	var report admincmd.ReportView
	got = command(t, "arbiter", "check", "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &report); got.code != 0 || err != nil || report.Result == "failed" ||
		report.Stores[0].MedianUS == 0 {
		t.Errorf("got %+v (%v), want a usable table and round-trip times", got, err)
	}
	got = command(t, "arbiter", "show")
	if got.code != cli.ExitMissed || !strings.Contains(got.stderr, "register coordd/root does not exist") {
		t.Errorf("got %+v, want no cluster", got)
	}
	setenv(t, "COORDD_ARBITER_ENDPOINT", "http://"+nowhere)
	for _, cmd := range []string{"check", "create-table", "show"} {
		if got := command(t, "arbiter", cmd); got.code != cli.ExitUnavailable || strings.Count(got.stderr, "\n") != 1 {
			t.Errorf("%s: got %+v, want code %d and one line on stderr", cmd, got, cli.ExitUnavailable)
		}
	}
}

// Another cluster's recovery has just created the table, and this cluster's member has not seen it yet.
func TestRecoveryInANewTableWaitsForTheMembers(t *testing.T) {
	integration(t, light)
	_, old := emptyTable(t)
	var served atomic.Pointer[fake.Table]
	served.Store(old)
	seen := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		served.Load().ServeHTTP(w, r)
	}))
	t.Cleanup(seen.Close)
	_, addr := startWithArbiter(t, table{seen.URL})
	eventually(t, 20*time.Second, "leases are granted", func() bool { _, ok := clusterStatus(t, addr); return ok })

	created := fake.New("registers")
	delay := sync.OnceFunc(func() { time.AfterFunc(time.Second, func() { served.Store(created) }) })
	direct := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		delay()
		created.ServeHTTP(w, r)
	}))
	t.Cleanup(direct.Close)
	got := command(t, "arbiter", "recover", "--endpoint", direct.URL, "--create-table", "--yes", "--max-ttl", "1s")
	if got.code != 0 {
		t.Errorf("got %+v, want a recovery from the member's record", got)
	}
}

// To delete the table, a proxy switches to an endpoint that does not have it.
func TestJobSurvivesRecoveryOfDeletedTable(t *testing.T) {
	integration(t, light)
	at, _ := emptyTable(t)
	var target atomic.Pointer[url.URL]
	forward := func(endpoint string) {
		u, err := url.Parse(endpoint)
		if err != nil {
			t.Fatal(err)
		}
		target.Store(u)
	}
	local := dynamolocal.Endpoint(t)
	forward(at.endpoint)
	proxy := httptest.NewServer(&httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) { r.SetURL(target.Load()) }, ErrorLog: log.New(io.Discard, "", 0),
	})
	t.Cleanup(proxy.Close)
	names := []string{"coordd", "neighbour"}
	command(t, "arbiter", "init", "--endpoint", at.endpoint, "--allow-cluster", strings.Join(names, ","))
	ended := filepath.Join(t.TempDir(), "ended")
	var addr string
	var jobs []*process
	for _, name := range names {
		_, addr = startWithArbiter(t, table{proxy.URL}, "--arbiter-name", name)
		eventually(t, 20*time.Second, "leases are granted", func() bool { _, ok := clusterStatus(t, addr); return ok })
		job := launch(t, "run", "nightly", "--addr", addr, "--once", "key",
			"--", "sh", "-c", `echo started; while ! [ -e "$0" ]; do sleep 0.1; done`, ended)
		job.waitOutput("started", 20*time.Second)
		jobs = append(jobs, job)
	}

	forward(local)
	eventually(t, 20*time.Second, "status reports the missing table", func() bool {
		return strings.Contains(command(t, "status", "--addr", addr).stdout, "does not exist")
	})
	args := []string{"arbiter", "recover", "--endpoint", proxy.URL, "--max-ttl", "20s"}
	if got := command(
		t, append(args, "--yes", "--last-epoch", "7", "--members", "n1")...,
	); got.code != cli.ExitUsage || !strings.Contains(got.stderr, "pass --create-table") {
		t.Fatalf("got %+v, want a refusal to create the table", got)
	}
	args = append(args, "--create-table")
	for _, step := range []struct {
		flag, want string
		code       int
	}{
		{"--yes=false", "canceled", cli.ExitUsage},
		{"--yes=false", "creates two clusters", cli.ExitUsage},
		{"--check", "does not exist", cli.ExitUnavailable},
		{"--yes", "--name neighbour before", 0},
		{"--yes --name neighbour", "Done.", 0},
	} {
		if got := command(t, append(args, strings.Fields(step.flag)...)...); got.code != step.code ||
			!strings.Contains(got.stderr, step.want) {
			t.Fatalf("%s: got %+v, want code %d and %q", step.flag, got, step.code, step.want)
		}
	}
	for _, name := range names {
		eventually(t, 20*time.Second, "the job of "+name+" has reclaimed its lease", func() bool {
			shown := command(t, "arbiter", "show", "--leases", "--endpoint", local, "--arbiter-name", name)
			return strings.Contains(shown.stdout, "nightly")
		})
	}
	eventually(t, 20*time.Second, "runs list reports the pause", func() bool {
		return strings.Contains(command(t, "runs", "list", "billing", "--addr", addr).stdout, "all jobs are paused")
	})
	if got := command(t, "status", "--addr", addr); !strings.Contains(got.stdout, "coordd runs resume") {
		t.Errorf("got %+v, want the next step", got)
	}
	if err := os.WriteFile(ended, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for i, job := range jobs {
		if code := job.wait(20 * time.Second); code != cli.ExitUnsaved { // it kept its lease, but its record is gone
			t.Errorf("the job of %s exited with code %d, want %d", names[i], code, cli.ExitUnsaved)
		}
	}
}

// An in-memory cluster loses its quorum. The survivor takes over, and the cluster rebootstraps when
// the others return.
func TestJobSurvivesQuorumLossOnDynamoDB(t *testing.T) {
	integration(t, light)
	useDynamoDBLocal(t)
	if got := command(t, "arbiter", "create-table", "--emulator"); got.code != 0 {
		t.Fatalf("got %+v, want a table", got)
	}
	s := newTestCluster(t)
	s.flags = []string{
		"--arbiter", "dynamodb", "--arbiter-name", "billing", "--authority-lease", "2s", "--min-grace-period", "1s",
		"--rebootstrap-after", "1s", "--shards", "8", "--election-timeout", "300ms",
	}
	for i := range s.members {
		s.start(i)
	}
	s.ready(30 * time.Second)
	ended := filepath.Join(t.TempDir(), "ended")
	job := launch(t, "run", "nightly", "--addr", s.all(), "--ttl", "10s", "--", "sh", "-c",
		`echo "token $COORDD_FENCING_TOKEN"; while ! [ -e "$0" ]; do sleep 0.1; done`, ended)
	job.waitOutput("token ", 20*time.Second)

	view := s.ready(20 * time.Second)
	left := slices.Index(s.addrs, view.LeaderAddress)
	for i, m := range s.members {
		if i != left {
			m.signal(syscall.SIGKILL)
			m.wait(5 * time.Second)
		}
	}
	eventually(t, 60*time.Second, "the survivor grants leases", func() bool {
		view, ok := clusterStatus(t, s.all())
		return ok && view.Authority.Mode == string(authority.Fallback)
	})
	if got := command(t, "status", "--addr", s.all()); !strings.Contains(got.stdout, "in fallback mode") {
		t.Errorf("got %+v, want fallback mode", got)
	}
	var shown admincmd.RegistersView
	got := command(t, "arbiter", "show", "--name", "billing", "--leases", "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &shown); got.code != 0 || err != nil ||
		shown.Root.Mode != authority.Fallback ||
		len(shown.Shards) != 1 || shown.Shards[0].Held[0].Name != "nightly" ||
		!strings.Contains(job.out.String(), shown.Shards[0].Held[0].Token.String()) {
		t.Errorf("got %+v (%v), want the job's lease and token in a shard", got, err)
	}

	for i := range s.members {
		if i != left {
			s.start(i)
		}
	}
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
	useDynamoDBLocal(t)
	s := newTestCluster(t)
	for i := range s.members {
		s.members[i] = launch(t, append(s.args(i), "--arbiter", "none")...)
	}
	s.ready(30 * time.Second)
	ended := filepath.Join(t.TempDir(), "ended")
	job := launch(t, "run", "nightly", "--addr", s.all(), "--ttl", "20s", "--", "sh", "-c",
		`echo "token $COORDD_FENCING_TOKEN"; while ! [ -e "$0" ]; do sleep 0.1; done`, ended)
	job.waitOutput("token ", 20*time.Second)
	wantFailure(t, command(t, "arbiter", "adopt", "--data-dir", s.data(0)), cli.ExitUsage, "arbiter")

	if got := command(t, "arbiter", "create-table", "--emulator"); got.code != 0 {
		t.Fatalf("got %+v, want a table", got)
	}
	for i := range s.members {
		s.members[i].signal(syscall.SIGTERM)
		s.members[i].wait(10 * time.Second)
		line := slices.DeleteFunc(s.args(i), func(word string) bool { return word == "--bootstrap" })
		s.members[i] = launch(t, append(line, "--arbiter", "dynamodb", "--authority-lease", "2s", "--shards", "8")...)
		s.ready(30 * time.Second)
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
	got := command(t, "arbiter", "show", "-o", "json")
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

func TestArbiterCheckUsesMemberTimeout(t *testing.T) {
	silent := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body) // the server detects a disconnect only after reading the body
		if strings.HasSuffix(r.Header.Get("X-Amz-Target"), ".GetItem") {
			<-r.Context().Done()
		}
	}))
	defer silent.Close()
	for lease, limit := range map[string]string{"5s": "1s", "2s": "400ms"} {
		got := inProcess(t, "arbiter", "check", "--endpoint", silent.URL,
			"--region", "local", "--authority-lease", lease)
		if words := "call timed out after " + limit; got.code != cli.ExitUnavailable ||
			!strings.Contains(got.stdout, words) {
			t.Errorf("--authority-lease %s: got %+v, want code %d and %q", lease, got, cli.ExitUnavailable, words)
		}
	}
}

func TestArbiterCommandsShareServeVariables(t *testing.T) {
	t.Setenv("COORDD_ARBITER_REGION", "local")
	t.Setenv("COORDD_ARBITER_ENDPOINT", "nowhere")
	t.Setenv("COORDD_NAME", "n1")
	got := inProcess(t, "arbiter", "show")
	wantFailure(t, got, cli.ExitUsage, "invalid endpoint", "want a URL")
	if help := inProcess(t, "arbiter", "show", "--help").stdout; !strings.Contains(help, "[COORDD_ARBITER_NAME]") ||
		strings.Contains(help, "[COORDD_NAME]") {
		t.Errorf("got %s, want the variables of serve's flags", help)
	}
}
