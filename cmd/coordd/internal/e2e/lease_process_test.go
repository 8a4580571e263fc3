package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
	"github.com/coordd/coordd/leases"
)

// lease runs a lease command against the cluster.
func (s *cluster) lease(args ...string) result {
	s.t.Helper()
	return s.command(append([]string{"lease"}, args...)...)
}

// leaseJSON runs a lease command that must succeed, and decodes its output.
func leaseJSON[T any](s *cluster, args ...string) (view T) {
	s.t.Helper()
	got := s.lease(append(args, "-o", "json")...)
	if err := json.Unmarshal([]byte(got.stdout), &view); got.code != 0 || err != nil {
		s.t.Fatalf("lease %q: got %+v (%v), want its JSON", args, got, err)
	}
	return view
}

// holderArgs returns the arguments that identify a holder.
func holderArgs(v leasecmd.AcquiredView) []string {
	return []string{v.Name, "--session", v.Session.String(), "--token", v.Token.String()}
}

// waiter starts an acquire and returns once it is queued.
func (s *cluster) waiter(name string, args ...string) *process {
	s.t.Helper()
	m := s.launch(append([]string{"lease", "acquire", name, "--wait", "forever"}, args...)...)
	m.waitOutput(fmt.Sprintf("waiting for lease %q at position ", name), 20*time.Second)
	return m
}

func TestLeaseCommands(t *testing.T) {
	s := startCluster(t, threeMembers())
	leader, _ := s.waitLeader("a member leads")
	follower := (leader + 1) % 3
	t.Run("in a script", func(t *testing.T) { testLeaseScript(t, s) })
	t.Run("held", func(t *testing.T) { testLeaseHeld(t, s) })
	t.Run("repeated attempt", func(t *testing.T) { testLeaseRepeat(t, s) })
	t.Run("transfer", func(t *testing.T) { testLeaseTransfer(t, s) })
	t.Run("signals", func(t *testing.T) { testLeaseSignals(t, s) })
	t.Run("not printed", func(t *testing.T) { testLeaseNotPrinted(t, s) })
	t.Run("list", func(t *testing.T) { testLeaseList(t, s) })
	t.Run("break", func(t *testing.T) { testLeaseBreak(t, s, follower) })
}

// A shell script passes the session and token through the environment.
func testLeaseScript(t *testing.T, s *cluster) {
	sh := exec.Command("sh", "-c", `set -e
vars=$("$coordd" lease acquire "it's mine" --ttl 30s --label backup -o shell)
eval "$vars"
"$coordd" lease renew "$COORDD_LEASE"
"$coordd" lease get "$COORDD_LEASE"
"$coordd" lease release "$COORDD_LEASE"
"$coordd" lease release "$COORDD_LEASE"
"$coordd" lease renew "$COORDD_LEASE"`)
	sh.Env = append(environ(t), "coordd="+binary(t), "COORDD_ADDR="+s.all())
	out, err := sh.CombinedOutput()
	if sh.ProcessState.ExitCode() != cli.ExitLost {
		t.Errorf("got %v, want code %d of the last line", err, cli.ExitLost)
	}
	for _, want := range []string{
		`lease "it's mine" renewed (token `, "backup on ", fmt.Sprintf("(pid %d)", sh.ProcessState.Pid()),
		`lease "it's mine" released (token `, `lease "it's mine" is not held under token `, ": it was released",
	} {
		if !strings.Contains(string(out), want) {
			t.Errorf("got %s, want it to contain %q", out, want)
		}
	}
	state := leaseJSON[leasecmd.LeaseView](s, "get", "it's mine")
	if state.Held || state.Last == nil || state.Last.Reason != "released" {
		t.Errorf("got %+v, want a released lease", state)
	}
}

func testLeaseHeld(t *testing.T, s *cluster) {
	held := leaseJSON[leasecmd.AcquiredView](s, "acquire", "held", "--ttl", "1m", "--attributes", "v=1")
	if held.TTLMS != 60000 || held.ValidMS <= 0 || held.ValidMS >= 60000 || held.Waited || held.AcquiredAt == nil {
		t.Errorf("got %+v, want a lease that is valid for a minute at most", held)
	}
	state := leaseJSON[leasecmd.LeaseView](s, "get", "held")
	if !state.Held || state.Token != held.Token || state.Owner.Label != "a script" ||
		string(state.Attributes) != "v=1" {
		t.Errorf("got %+v, want it held under %v", state, held.Token)
	}
	wantFailure(t, s.lease("acquire", "held"), cli.ExitHeld, `lease "held" is held by a script on `)
	// leases are not reentrant within a session
	wantFailure(t, s.lease("acquire", "held", "--session", held.Session.String()), cli.ExitHeld)
	wantFailure(t, s.lease("renew", "held", "--session", leases.ID{1}.String(), "--token", held.Token.String()),
		cli.ExitLost)
	got := s.lease("acquire", "held", "--wait", "500ms")
	if got.code != cli.ExitHeld || !strings.Contains(got.stderr, "waiting for lease") ||
		!strings.Contains(got.stderr, "is held by a script") {
		t.Errorf("got %+v, want a wait that ends with the holder's name", got)
	}
	if got := s.lease(append([]string{"release"}, holderArgs(held)...)...); got.code != 0 {
		t.Errorf("release: got %+v", got)
	}
}

// Repeating an acquire with the same --attempt returns the same lease.
func testLeaseRepeat(t *testing.T, s *cluster) {
	args := []string{"acquire", "repeat", "--session", leases.NewID().String(), "--attempt", leases.NewID().String()}
	first := leaseJSON[leasecmd.AcquiredView](s, args...)
	// from another parent process
	sh := exec.Command("sh", append([]string{"-c", `"$coordd" lease "$@" -o json; exit $?`, "sh"}, args...)...)
	sh.Env = append(environ(t), "coordd="+binary(t), "COORDD_ADDR="+s.all())
	out, err := sh.CombinedOutput()
	var second leasecmd.AcquiredView
	if err := errors.Join(err, json.Unmarshal(out, &second)); err != nil || first.Token != second.Token ||
		first.Attempt != second.Attempt {
		t.Errorf("got %+v and %s (%v), want the same lease", first, out, err)
	}
	if state := leaseJSON[leasecmd.LeaseView](s, "get", "repeat"); !state.Held || state.Token != first.Token {
		t.Errorf("got %+v, want it held under %v", state, first.Token)
	}
	wantFailure(t, s.lease(append(args, "--ttl", (2*leases.DefaultTTL).String())...), cli.ExitUsage, "ttl")
}

func testLeaseTransfer(t *testing.T, s *cluster) {
	held := leaseJSON[leasecmd.AcquiredView](s, "acquire", "transfer", "--ttl", "1m")
	waiters := []*process{
		s.waiter("transfer", "--label", "first"), s.waiter("transfer", "--label", "second", "-o", "json"),
	}
	queue := leaseJSON[leasecmd.QueueView](s, "queue", "transfer")
	if len(queue.Waiters) != 2 || queue.Waiters[0].Position != 1 || queue.Waiters[0].Owner.Label != "first" ||
		queue.Waiters[1].Owner.Label != "second" {
		t.Fatalf("got %+v, want both waiters in order", queue)
	}
	transfer := append(append([]string{"transfer"}, holderArgs(held)...), "--to", queue.Waiters[1].ID.String())
	if got := leaseJSON[leasecmd.TransferredView](s, transfer...); !got.Transferred || got.Token != held.Token {
		t.Errorf("got %+v, want a transfer", got)
	}
	if got := waiters[1].wait(20 * time.Second); got != 0 {
		t.Errorf("successor exited with %d, want 0", got)
	}
	state := leaseJSON[leasecmd.LeaseView](s, "get", "transfer")
	if !state.Held || state.Owner.Label != "second" || state.Waiters != 1 || state.Last.Reason != "transferred" ||
		state.Last.NextToken != state.Token {
		t.Errorf("got %+v, want the second to hold it before the first", state)
	}
	if got := leaseJSON[leasecmd.TransferredView](s, transfer...); !got.Transferred {
		t.Errorf("repeated transfer: got %+v, want the same result", got)
	}
	wantFailure(t, s.lease(append([]string{"release"}, holderArgs(held)...)...), cli.ExitLost, "it was transferred")
	_, lines, _ := strings.Cut(waiters[1].out.String(), "\n") // skip the queue position
	var successor leasecmd.AcquiredView
	if err := json.Unmarshal([]byte(lines), &successor); err != nil || successor.Token != state.Token ||
		!successor.Waited {
		t.Fatalf("got %s (%v), want the token %v", lines, err, state.Token)
	}
	to := []string{"--to", leases.NewID().String()}
	if got := s.lease(append(append([]string{"transfer"}, holderArgs(successor)...), to...)...); got.code != 0 ||
		!strings.Contains(got.stdout, "released (token") {
		t.Errorf("got %+v, want a release because the attempt is unknown", got)
	}
	if got := waiters[0].wait(20 * time.Second); got != 0 {
		t.Errorf("next waiter exited with %d, want 0", got)
	}
}

// An interrupted acquire leaves the queue.
func testLeaseSignals(t *testing.T, s *cluster) {
	held := leaseJSON[leasecmd.AcquiredView](s, "acquire", "signals", "--ttl", "1m")
	for _, sig := range []syscall.Signal{syscall.SIGTERM, syscall.SIGINT} {
		m := s.waiter("signals")
		m.signal(sig)
		m.wait(20 * time.Second)
		status := m.cmd.ProcessState.Sys().(syscall.WaitStatus)
		if sig == syscall.SIGINT && (!status.Signaled() || status.Signal() != sig) ||
			sig == syscall.SIGTERM && status.ExitStatus() != 143 {
			t.Errorf("%v: got %v, want its code", sig, m.cmd.ProcessState)
		}
		m.waitOutput(`before lease "signals" was acquired`, time.Second)
		if got := leaseJSON[leasecmd.QueueView](s, "queue", "signals"); len(got.Waiters) != 0 {
			t.Errorf("%v: got %+v, want no waiters", sig, got)
		}
	}
	if got := s.lease(append([]string{"release"}, holderArgs(held)...)...); got.code != 0 {
		t.Errorf("release: got %+v", got)
	}
	if got := leaseJSON[leasecmd.LeaseView](s, "get", "signals"); got.Held {
		t.Errorf("got %+v, want a free lease", got)
	}
}

// A lease that cannot be printed is withdrawn.
func testLeaseNotPrinted(t *testing.T, s *cluster) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	r.Close()
	cmd := exec.Command(binary(t), "lease", "acquire", "pipe", "--ttl", "5m", "--addr", s.all())
	var stderr strings.Builder
	cmd.Stdout, cmd.Stderr = w, &stderr
	_ = cmd.Run() // the exit code is checked below
	w.Close()
	if got := cmd.ProcessState.ExitCode(); got != cli.ExitInternal ||
		!strings.Contains(stderr.String(), "broken pipe") {
		t.Errorf("got code %d and %q, want %d and the cause", got, stderr.String(), cli.ExitInternal)
	}
	if got := leaseJSON[leasecmd.LeaseView](s, "get", "pipe"); got.Held || got.Last == nil ||
		got.Last.Reason != "withdrawn" {
		t.Errorf("got %+v, want a withdrawn lease", got)
	}
}

func testLeaseList(t *testing.T, s *cluster) {
	for _, name := range []string{"list/b", "list/a", "list/c", "other"} {
		leaseJSON[leasecmd.AcquiredView](s, "acquire", name, "--ttl", "5m")
	}
	names := func(page leasecmd.PageView) string {
		var names []string
		for _, l := range page.Leases {
			names = append(names, l.Name)
		}
		return strings.Join(names, " ")
	}
	if got := leaseJSON[leasecmd.PageView](s, "list", "list/"); names(got) != "list/a list/b list/c" || got.Next != "" {
		t.Errorf("got %+v, want three leases", got)
	}
	page := leaseJSON[leasecmd.PageView](s, "list", "list/", "--limit", "2")
	if names(page) != "list/a list/b" || page.Next != "list/b" {
		t.Errorf("got %+v, want the first two and a next page", page)
	}
	if got := leaseJSON[leasecmd.PageView](s, "list", "list/", "--after", page.Next); names(got) != "list/c" {
		t.Errorf("got %+v, want the last", got)
	}
	var at cli.PositionFlag
	if err := at.Set(page.At); err != nil {
		t.Errorf("got at %q (%v), want a position", page.At, err)
	}
	for _, words := range [][]string{{"lease", "renew"}, {"lease", "break"}, {"run"}} {
		t.Setenv("COORDD_ADDR", s.all())
		if got := completions(t, append(words, "list/")...); got != "list/a\nlist/b\nlist/c\n:4\n" {
			t.Errorf("completion of %q: got %q, want the names", words, got)
		}
	}
	if got := completions(t, "lease", "get", "--addr", s.all(), "list/c"); got != "list/c\n:4\n" {
		t.Errorf("completion by --addr: got %q, want the name", got)
	}
}

func testLeaseBreak(t *testing.T, s *cluster, by int) {
	held := leaseJSON[leasecmd.AcquiredView](s, "acquire", "break", "--ttl", "1m")
	breaks := func(args ...string) result {
		t.Helper()
		return command(t, append([]string{"lease", "break", "break", "--data-dir", s.data(by)}, args...)...)
	}
	wantFailure(t, breaks("--token", "1"), cli.ExitLost, "is not held under token 1")
	wantFailure(t, breaks("--token", held.Token.String(), "--now"), cli.ExitUsage, "--yes", "fencing")
	var view leasecmd.BrokenView
	got := breaks("--token", held.Token.String(), "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &view); got.code != 0 || err != nil || view.Ended ||
		view.MaxRemainingMS == 0 || view.MaxRemainingMS > 61000 {
		t.Errorf("got %+v (%v), want a broken lease with at most a minute left", got, err)
	}
	wantFailure(t, s.lease(append([]string{"renew"}, holderArgs(held)...)...), cli.ExitLost,
		"; stop working, then release the lease")
	if state := leaseJSON[leasecmd.LeaseView](s, "get", "break"); !state.Held || !state.Broken {
		t.Errorf("got %+v, want it broken", state)
	}
	if got := s.lease("get", "break"); !strings.Contains(got.stdout, "broken by an operator") {
		t.Errorf("got %+v, want a broken lease", got)
	}
	if got := breaks("--token", held.Token.String(), "--now", "--yes"); got.code != 0 ||
		!strings.Contains(got.stdout, "is broken and has ended") {
		t.Errorf("got %+v, want an ended lease", got)
	}
	if got := breaks("--token", held.Token.String()); got.code != 0 ||
		!strings.Contains(got.stdout, "is broken and has ended") {
		t.Errorf("repeated break: got %+v, want the same result", got)
	}
	if state := leaseJSON[leasecmd.LeaseView](s, "get", "break"); state.Held || state.Last.Reason != "broken" {
		t.Errorf("got %+v, want a free lease", state)
	}
	if got, want := s.command("status", "break"), s.lease("get", "break"); got != want ||
		!strings.Contains(got.stdout, "broken") {
		t.Errorf("status: got %+v, want the same as of lease get, %+v", got, want)
	}
}

func TestWatchAndWaiterSurviveLeaderCrash(t *testing.T) {
	integration(t, light)
	s := startCluster(t, threeMembers())
	leader, _ := s.waitLeader("a member leads")
	addrs := slices.Concat([]string{s.addrs[leader]}, slices.Delete(slices.Clone(s.addrs), leader, leader+1))
	before := leaseJSON[leasecmd.AcquiredView](s, "acquire", "watch/before", "--ttl", "5m")
	leaseJSON[leasecmd.AcquiredView](s, "acquire", "other", "--ttl", "5m")
	watch := launch(t, "lease", "watch", "watch/", "--list", "-o", "json", "--addr", strings.Join(addrs, ","))
	watch.waitOutput(`"kind":"watching"`, 20*time.Second)

	first := leaseJSON[leasecmd.AcquiredView](s, "acquire", "watch/first", "--ttl", "5m")
	other := leaseJSON[leasecmd.AcquiredView](s, "acquire", "wait", "--ttl", "5m")
	waiter := s.waiter("wait", "--label", "patient")
	watch.waitOutput(first.Token.String(), 20*time.Second)
	s.kill(leader)
	var got result
	eventually(t, 30*time.Second, "the lease is released at another leader", func() bool {
		got = s.lease(append([]string{"release"}, holderArgs(first)...)...)
		return got.code == 0
	})
	eventually(t, 30*time.Second, "the waiter is queued at the new leader", func() bool {
		queue := leaseJSON[leasecmd.QueueView](s, "queue", "wait")
		return len(queue.Waiters) == 1 && queue.Waiters[0].Owner.Label == "patient"
	})
	if got := s.lease(append([]string{"release"}, holderArgs(other)...)...); got.code != 0 {
		t.Errorf("release: got %+v", got)
	}
	if got := waiter.wait(20 * time.Second); got != 0 {
		t.Errorf("waiter exited with %d, want 0", got)
	}
	second := leaseJSON[leasecmd.AcquiredView](s, "acquire", "watch/second", "--ttl", "5m")
	watch.waitOutput(second.Token.String(), 30*time.Second)

	var lines []leasecmd.ChangeView
	for line := range strings.Lines(watch.out.String()) {
		var v leasecmd.ChangeView
		if strings.HasPrefix(line, "{") {
			if err := json.Unmarshal([]byte(line), &v); err != nil {
				t.Fatalf("%v in %s", err, line)
			}
			lines = append(lines, v)
		}
	}
	var changes []string
	for _, l := range lines {
		changes = append(changes, fmt.Sprintf("%s %s %v", l.Kind, l.Name, l.Token))
	}
	want := []string{
		fmt.Sprintf("held watch/before %v", before.Token), "watching  ",
		fmt.Sprintf("granted watch/first %v", first.Token), fmt.Sprintf("released watch/first %v", first.Token),
		fmt.Sprintf("granted watch/second %v", second.Token),
	}
	changes = slices.DeleteFunc(changes, func(s string) bool { return s == "watching  0" })
	want = slices.DeleteFunc(want, func(s string) bool { return s == "watching  " })
	if !slices.Equal(changes, want) {
		t.Errorf("got %q, want %q", changes, want)
	}

	// Resume from a position in the middle.
	again := launch(t, "lease", "watch", "watch/", "--from", lines[2].At, "--addr", strings.Join(addrs, ","))
	again.waitOutput("released     watch/first", 20*time.Second)
	again.waitOutput(second.Token.String(), 20*time.Second)
	if out := again.out.String(); strings.Contains(out, "granted      watch/first") {
		t.Errorf("got %q, want only what comes after %s", out, lines[2].At)
	}
	wantFailure(t, s.lease("watch", "--from", "7/1"), cli.ExitMissed, "are not available", "coordd lease watch --list")
}
