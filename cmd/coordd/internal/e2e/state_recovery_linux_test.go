package e2e

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
	"github.com/coordd/coordd/cmd/coordd/internal/savedir"
	"github.com/coordd/coordd/cmd/coordd/internal/statecmd"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// nightly is the lease name in these tests.
const nightly = "nightly"

// startThreeNodes starts n1 and n2 in the east and n3 in the west.
func startThreeNodes(t *testing.T) *cluster {
	t.Helper()
	at, _ := emptyTable(t, quickSettings...)
	config := twoSites(t, at)
	config.size = 3
	config.sites = config.sites[:3]
	config.program = soakRaceCommand
	q := startCluster(t, config)
	q.waitReady()
	return q
}

// checkpoint reads a checkpoint from node i.
func (q *cluster) checkpoint(i int, key string, flags ...string) (v statecmd.CheckpointView) {
	q.t.Helper()
	args := append([]string{"checkpoint", "get", nightly, "--name", key, "--addr", q.addrs[i], "-o", "json"}, flags...)
	got := inProcess(q.t, args...)
	if got.code != 0 {
		q.t.Fatalf("%q: got %+v", args, got)
	}
	if err := json.Unmarshal([]byte(got.stdout), &v); err != nil {
		q.t.Fatalf("%q: %v in %s", args, err, got.stdout)
	}
	return v
}

// grant is a token and its proof.
type grant struct {
	token tokens.Token
	proof string
}

func (q *cluster) put(addr string, g grant, key, value string, flags ...string) result {
	q.t.Helper()
	file := filepath.Join(q.t.TempDir(), "value")
	if err := os.WriteFile(file, []byte(value), 0o600); err != nil {
		q.t.Fatal(err)
	}
	return command(q.t,
		append([]string{
			"checkpoint", "put", nightly, file, "--name", key, "--token", g.token.String(), "--proof", g.proof,
			"--addr", addr,
		}, flags...)...)
}

// acquire acquires the lease through node i, without renewing it.
func (q *cluster) acquire(i int, flags ...string) grant {
	q.t.Helper()
	var view leasecmd.AcquiredView
	got := command(q.t, append([]string{"lease", "acquire", nightly, "--addr", q.addrs[i], "-o", "json"}, flags...)...)
	if err := json.Unmarshal([]byte(got.stdout), &view); got.code != 0 || err != nil {
		q.t.Fatalf("lease acquire: got %+v (%v)", got, err)
	}
	return grant{view.Token, view.Proof}
}

// countTo100 resumes counting from directory $1. It writes each number to files a and b and prints
// it. It pauses before a number while directory $2 has a file with that name.
const countTo100 = `cd "$1" || exit 9
n=$(cat a 2>/dev/null || echo 0)
m=$(cat b 2>/dev/null || echo 0)
echo "from $n $m under $COORDD_FENCING_TOKEN $COORDD_PROOF"
while [ "$n" -lt 100 ]; do
	n=$((n + 1))
	while [ -e "$2/$n" ]; do sleep 0.05; done
	echo "$n" > a.tmp
	echo "$n" > b.tmp
	mv a.tmp a && mv b.tmp b || exit 9
	echo "$n"
	sleep 0.05
done`

// startCounting runs countTo100 through node i, in a new directory.
func (q *cluster) startCounting(i int, gates string) *wrapper {
	q.t.Helper()
	dir := filepath.Join(q.t.TempDir(), "state")
	return startRun(q.t, q.addrs[i], "--wait", "1m", "--timeout", "1m", "--ttl", "3s", "--checkpoint-dir", dir,
		nightly, "--", "sh", "-c", countTo100, "sh", dir, gates)
}

// startState returns the starting value and the grant. In a consistent snapshot, b is at most one
// behind a.
func (h *wrapper) startState() (n int, g grant) {
	h.t.Helper()
	var m int
	line := h.line()
	if _, err := fmt.Sscanf(line, "from %d %d under %d %s", &n, &m, &g.token, &g.proof); err != nil {
		h.t.Fatalf("command printed %q: %v", line, err)
	}
	if n != m && n != m+1 {
		h.t.Errorf("restored inconsistent state a=%d, b=%d", n, m)
	}
	return n, g
}

// waitCount waits until the command prints n.
func (h *wrapper) waitCount(n int) {
	h.t.Helper()
	for line := h.line(); line != strconv.Itoa(n); line = h.line() {
		if line == "" {
			h.t.Fatalf("the command has ended before %d", n)
		}
	}
}

// killTree kills coordd run, its supervisor and the command. It returns the last number printed,
// which defaults to its argument.
func (h *wrapper) killTree(received int) (last int) {
	h.t.Helper()
	supervisorPID := child(h.t, h.Process.Pid)
	counting := child(h.t, supervisorPID)
	for _, pid := range []int{h.Process.Pid, supervisorPID, -counting} {
		if err := unix.Kill(pid, unix.SIGKILL); err != nil && pid > 0 {
			h.t.Errorf("kill %d: %v", pid, err)
		}
	}
	h.code()
	last = received
	for line := h.line(); line != ""; line = h.line() {
		last, _ = strconv.Atoi(line)
	}
	return last
}

// savedCounts returns files a and b from a checkpoint.
func savedCounts(t *testing.T, v statecmd.CheckpointView) (a, b string) {
	t.Helper()
	if v.Winner == nil {
		return "", ""
	}
	files, err := savedir.Decode(v.Winner.Data)
	if err != nil {
		t.Fatalf("%+v: %v", v.Winner, err)
	}
	text := map[string]string{}
	for _, f := range files {
		text[f.Name] = strings.TrimSpace(string(f.Data))
	}
	return text["a"], text["b"]
}

// The job's site, and with it the quorum, is lost at 37. A holder at the other site resumes from
// the last confirmed state, and the old token is rejected. When the lost site returns empty, both
// sites get the final state.
func testJobResumesAfterSiteLoss(t *testing.T) {
	q := startThreeNodes(t)
	gates := t.TempDir()
	for _, number := range []string{"37", "38", "100"} {
		if err := os.WriteFile(filepath.Join(gates, number), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	first := q.startCounting(0, gates)
	begin, old := first.startState()
	if begin != 0 {
		t.Errorf("first job resumed from %d, want 0", begin)
	}
	first.waitCount(36)
	eventually(t, 20*time.Second, "36 reaches the other site", func() bool {
		got := inProcess(t, "checkpoint", "get", nightly, "--name", "dir", "--addr", q.addrs[2])
		if got.code != 0 {
			return false
		}
		a, b := savedCounts(t, q.checkpoint(2, "dir"))
		return a == "36" && b == "36"
	})
	os.Remove(filepath.Join(gates, "37"))
	first.waitCount(37)
	if got := first.stderr.String(); strings.Contains(got, "not saved") {
		t.Fatalf("a save was not confirmed: %q", got)
	}
	q.kill(0, 1)
	if last := first.killTree(37); last != 37 {
		t.Fatalf("it has counted to %d", last)
	}
	os.Remove(filepath.Join(gates, "38"))

	second := q.startCounting(2, gates)
	begin, next := second.startState()
	if begin != 36 && begin != 37 {
		t.Errorf("second job resumed from %d, want 36 (confirmed) or 37", begin)
	}
	if next.token <= old.token {
		t.Errorf("got token %v after %v", next.token, old.token)
	}
	if got := q.put(q.addrs[2], old, "dir", "late"); got.code != cli.ExitLost ||
		!strings.Contains(got.stderr, next.token.String()) {
		t.Errorf("late: got %+v, want code %d and token %v", got, cli.ExitLost, next.token)
	}

	q.start(0, 1)
	q.failBack(2)
	q.waitHealthy("the lost site is back")
	q.waitReady()
	os.Remove(filepath.Join(gates, "100"))
	if got := second.code(); got != 0 {
		t.Errorf("got code %d: %s", got, second.stderr)
	}
	for i, name := range q.nodes {
		eventually(t, changeTimeout, name+" has the final state", func() bool {
			v := q.checkpoint(i, "dir")
			a, b := savedCounts(t, v)
			return a == "100" && b == "100" && len(v.Others) == 0
		})
		if a, b := savedCounts(t, q.checkpoint(i, "dir", "--complete")); a != "100" || b != "100" {
			t.Errorf("%s: got %s and %s, want 100", name, a, b)
		}
	}
	if leaseStatus(t, q.addrs[0], nightly).Held {
		t.Error("the lease is still held")
	}
	q.checkAlive()
}

// siblingValues returns the winner's value, followed by the conflicting ones.
func siblingValues(v statecmd.CheckpointView) (all []string) {
	if v.Winner != nil {
		all = append(all, string(v.Winner.Data))
	}
	for _, o := range v.Others {
		all = append(all, string(o.Data))
	}
	return all
}

// waitAgreement waits until all nodes show want. It fails if a node in by ever shows never as the
// winner.
func (q *cluster) waitAgreement(never string, by []int, want ...string) {
	q.t.Helper()
	eventually(q.t, changeTimeout, fmt.Sprintf("all show %q", want), func() bool {
		agreed := true
		for i := range q.nodes {
			got := siblingValues(q.checkpoint(i, "value"))
			if len(got) > 0 && got[0] == never && slices.Contains(by, i) {
				q.t.Fatalf("%s shows %q", q.nodes[i], got)
			}
			agreed = agreed && slices.Equal(got, want)
		}
		return agreed
	})
}

// A partitioned node accepts a former holder's write but cannot confirm it. After healing, all
// nodes list it as a conflict until it is dropped.
func testFormerHolderWriteBecomesConflict(t *testing.T) {
	q := startThreeNodes(t)
	old := q.acquire(2, "--ttl", "3s")
	if got := q.put(q.addrs[2], old, "value", "one", "--confirm", "all"); got.code != 0 {
		t.Fatalf("got %+v, want it saved", got)
	}
	_, leading := q.waitLeader("the lease is granted")
	q.waitFor("n3 has applied the grant", []string{"n3"}, func(c *coorddv1.ClusterStatus) bool {
		return c.GetRevision() >= leading.GetRevision()
	})

	q.network.partition([]string{"n3"}, "n1", "n2", theArbiter)
	q.waitLeader("n3 is cut off", 2)
	next := q.acquire(0, "--ttl", "1m", "--wait", "1m")
	if got := q.put(q.addrs[0], next, "value", "two", "--confirm", "local"); got.code != 0 {
		t.Errorf("the next holder: got %+v, want it saved", got)
	}
	// The command would move to another node after its incomplete read, so use n3's HTTP API.
	body := fmt.Sprintf(
		`{"lease": %q, "key": "value", "token": "%d", "proof": %q, "writer": "%032x", "n": 2, "data": %q, "context": %q}`,
		nightly,
		uint64(old.token),
		old.proof,
		1,
		base64.StdEncoding.EncodeToString([]byte("zombie")),
		q.checkpoint(2,
			"value").Context,
	)
	resp, err := (&http.Client{Transport: q.http.Transport, Timeout: changeTimeout}).Post(q.url(2)+
		"/v1/checkpoint/put", "application/json", strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	if resp.Body.Close(); resp.StatusCode != http.StatusGatewayTimeout {
		t.Errorf("former holder: got status %s, want an unconfirmed write", resp.Status)
	}
	if got := q.put(q.addrs[1], old, "value", "late"); got.code != cli.ExitLost {
		t.Errorf("former holder at an up-to-date node: got %+v, want code %d", got, cli.ExitLost)
	}

	q.network.heal()
	q.waitAgreement("zombie", []int{0, 1}, "two", "zombie")
	q.waitAgreement("zombie", []int{0, 1, 2}, "two", "zombie")
	for i, name := range q.nodes {
		got := command(t, "checkpoint", "get", nightly, "--name", "value", "--complete", "--addr", q.addrs[i])
		if got.code != 0 || got.stdout != "two" || !strings.Contains(got.stderr, "in conflict") ||
			!strings.Contains(got.stderr, old.token.String()) {
			t.Errorf("%s: got %+v, want two and a conflict with token %s", name, got, old.token)
		}
		if got := q.put(q.addrs[i], old, "value", "late"); got.code != cli.ExitLost {
			t.Errorf("late, at %s: got %+v, want code %d", name, got, cli.ExitLost)
		}
	}

	version := q.checkpoint(1, "value").Others[0].Version
	drop := []string{
		"checkpoint", "resolve", nightly, "--name", "value", "--drop", version, "--addr", q.addrs[2], "--token",
		next.token.String(),
	}
	if got := command(t, drop...); got.code != cli.ExitHeld {
		t.Errorf("resolve without the holder's proof: got %+v, want code %d", got, cli.ExitHeld)
	}
	if got := command(t, append(drop, "--proof", next.proof)...); got.code != 0 {
		t.Errorf("resolve: got %+v", got)
	}
	q.waitAgreement("zombie", []int{0, 1, 2}, "two")
	q.checkAlive()
}

// runInEmptyDir runs a script through node i. Its first argument is a new --checkpoint-dir.
func (q *cluster) runInEmptyDir(i int, script string, flags ...string) (got result, dir string) {
	q.t.Helper()
	dir = filepath.Join(q.t.TempDir(), "state")
	args := append([]string{
		"run", nightly, "--addr", q.addrs[i], "--wait", "1m", "--timeout", "1m", "--ttl", "3s", "--checkpoint-dir", dir,
	}, flags...)
	startTime := time.Now()
	got = command(q.t, append(args, "--", "sh", "-c", script, "sh", dir)...)
	q.t.Logf("%5.1f s: run with %q", time.Since(startTime).Seconds(), flags)
	return got, dir
}

// countRun runs a job that counts its runs in its checkpoint, and checks the result.
func (q *cluster) countRun(node, code int, stdout, warning string, flags ...string) {
	q.t.Helper()
	got, _ := q.runInEmptyDir(node, `echo x >> "$1/a"; wc -l < "$1/a"`, flags...)
	if got.code != code || got.stdout != stdout || warning != "" && strings.Count(got.stderr, warning) != 1 {
		q.t.Fatalf("got %+v, want code %d, output %q and %q once", got, code, stdout, warning)
	}
}

// The site that was down has intact disks, but must not serve its older copy.
func testJobSavesAtOneSiteWithDisks(t *testing.T) {
	at, _ := emptyTable(t, quickSettings...)
	config := twoSites(t, at)
	config.dataDir = t.TempDir()
	q := startCluster(t, config)
	q.waitReady()
	q.countRun(2, 0, "1\n", "")
	q.kill(0, 1)
	q.countRun(2, 0, "2\n", "at one site only")
	q.kill(2)
	q.start(2)
	q.countRun(2, 0, "3\n", "at one site only")
	q.kill(2, 3)
	q.start(0, 1)
	q.countRun(0, cli.ExitUnavailable, "", "n3, n4", "--restore-wait", "3s", "--wait", "10s", "--quiet")
	q.start(2, 3)
	q.countRun(0, 0, "4\n", "")

	// Without the arbiter, a restore cannot rule out a loss. Only explicit flags accept that.
	q.failBack(0)
	q.waitHealthy("both sites are back")
	q.waitReady()
	q.countRun(0, 0, "5\n", "", "--confirm", "all")
	q.network.partition(q.nodes, theArbiter)
	q.countRun(0, cli.ExitUnavailable, "", "the arbiter", "--restore-wait", "3s", "--wait", "3s", "--quiet")
	q.countRun(0, 0, "6\n", "would go undetected", "--restore-wait", "1s", "--restore", "any", "--confirm", "local")
}

// A job keeps saving while one site is down. Once the other site has lost its memory too, the job
// starts only with --restore any.
func testJobSavesAtOneSiteUntilStateIsLost(t *testing.T) {
	at, _ := emptyTable(t, quickSettings...)
	q := startCluster(t, twoSites(t, at))
	q.waitReady()
	q.countRun(2, 0, "1\n", "")
	q.kill(0, 1)
	q.countRun(2, 0, "2\n", "at one site only")
	q.kill(2)
	q.start(2)
	q.countRun(2, 0, "3\n", "at one site only")
	q.kill(2, 3)
	q.start(0, 1, 2, 3)
	q.countRun(2, cli.ExitStateLost, "", "may have been lost")
	if got := command(t, "checkpoint", "get", nightly,
		"--name", "dir", "--complete", "--addr", q.addrs[0]); got.code != cli.ExitStateLost {
		t.Errorf("get: got %+v, want code %d", got, cli.ExitStateLost)
	}
	q.countRun(2, 0, "1\n", "may have been lost", "--restore", "any")
	q.countRun(2, 0, "2\n", "")
}

// With nodes down at both sites, the last confirmed write may be unreadable. The job starts only
// with --restore any.
func testRestoreNeedsCompleteRead(t *testing.T) {
	q := startThreeNodes(t)
	run := func(script string, flags ...string) (result, string) { return q.runInEmptyDir(0, script, flags...) }
	if got, _ := run(`echo 37 > "$1/a"`, "--confirm", "all"); got.code != 0 || got.stdout != "" ||
		!strings.Contains(got.stderr, "--ttl 3s is short") || strings.Count(got.stderr, "\n") != 1 {
		t.Fatalf("got %+v, want it saved, with only the TTL warning", got)
	}
	q.kill(0, 1, 2)
	q.start(0)
	got, dir := run(`echo started`, "--restore-wait", "4s", "--wait", "10s")
	if got.code != cli.ExitUnavailable || got.stdout != "" || !strings.Contains(got.stderr, "n2, n3") ||
		!strings.Contains(got.stderr, "--restore any") {
		t.Errorf("got %+v, want code %d with n2 and n3 missing", got, cli.ExitUnavailable)
	}
	if all, _ := filepath.Glob(filepath.Join(dir, "[^.]*")); len(all) > 0 {
		t.Errorf("%v was restored", all)
	}
	if leaseStatus(t, q.addrs[0], nightly).Held {
		t.Error("the lease is still held")
	}
	got, _ = run(`echo started`, "--restore-wait", "2s", "--restore", "any")
	if got.code != cli.ExitUnsaved || got.stdout != "started\n" || !strings.Contains(got.stderr, "starts empty") {
		t.Errorf("got %+v, want a warning and code %d, because n1 cannot confirm a save alone", got, cli.ExitUnsaved)
	}
	got = command(t, "run", nightly, "--addr", q.addrs[0], "--wait", "1m", "--timeout", "1m", "--ttl", "3s", "--",
		binary(t), "checkpoint", "put", nightly, tempFile(t, "38"), "--addr", q.addrs[0],
		"--confirm", "local", "-o", "json")
	var put statecmd.CheckpointView
	if err := json.Unmarshal([]byte(got.stdout), &put); err != nil || got.code != 0 || !put.Complete ||
		string(put.Winner.Data) != "38" {
		t.Errorf("put: got %+v, want success: the arbiter shows that this key was never saved", got)
	}
	if left := q.members[0]; left.cmd.ProcessState != nil {
		t.Errorf("n1 has ended: %v", left.cmd.ProcessState)
	}
}
