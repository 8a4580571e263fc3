package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/tokens"
)

// Each candidate's command appends its token to a shared file. Whether a member, a command or a
// candidate fails, a successor takes over and the writes never interleave.
func TestElectedCommandsNeverOverlap(t *testing.T) {
	integration(t, light)
	s := startCluster(t, threeMembers())
	e := newElection(t, s.all(), 3)
	first := e.waitElected("the first is elected", 0)

	leader, _ := s.waitHealthy("a command runs")
	s.kill(leader)
	s.waitLeader("another member leads", leader)
	s.start(leader)
	second := e.waitElected("a command runs after the Raft leader was killed", 0)
	t.Logf("token %v before the Raft leader was killed, %v after", first.token, second.token)

	command := child(t, child(t, e.candidates[second.by].Process.Pid))
	unix.Kill(command, unix.SIGKILL)
	third := e.waitElected("a successor runs after the command was killed", second.token)
	if third.by == second.by {
		t.Error("the failed candidate was reelected ahead of the waiters")
	}

	stopped := e.candidates[third.by]
	stopped.signal(unix.SIGSTOP)
	fourth := e.waitElected("a successor runs after the candidate was stopped", third.token)
	stopped.signal(unix.SIGCONT)
	eventually(t, 20*time.Second, "the stopped candidate campaigns again", func() bool {
		return strings.Contains(stopped.stderr.String(), "not renewed in time: lease expired") &&
			strings.Contains(stopped.stderr.String(), "; campaigning again in 1s\n")
	})

	s.kill(0, 1, 2)
	eventually(t, 60*time.Second, "the candidate loses the lease and retries beyond --timeout", func() bool {
		_, since, lost := strings.Cut(e.candidates[fourth.by].stderr.String(), "lease lost or not renewed in time")
		return lost && strings.Contains(since, "; retrying\n")
	})
	s.start(0, 1, 2)
	fifth := e.waitElected("a command runs when the cluster is back", fourth.token)

	e.candidates[fifth.by].signal(unix.SIGKILL)
	e.waitElected("a successor runs after the candidate was killed", fifth.token)
	e.end(fifth.by)
}

// election is a set of candidates for one lease.
type election struct {
	t          *testing.T
	candidates []*wrapper
	journal    string
}

// logLine is one write by a candidate.
type logLine struct {
	token tokens.Token
	by    int
}

func newElection(t *testing.T, addr string, candidates int) *election {
	t.Helper()
	e := &election{t: t, journal: filepath.Join(t.TempDir(), "journal")}
	for i := range candidates {
		e.candidates = append(e.candidates,
			startRun(t, addr, "--elect", "--ttl", "5s", "--timeout", "5s", "leader", "--",
				"sh", "-c", `while :; do echo "$COORDD_FENCING_TOKEN/$1" >> "$0"; sleep 0.02; done`, e.journal,
				strconv.Itoa(i)))
	}
	return e
}

func (e *election) logLines() (all []logLine) {
	e.t.Helper()
	for _, line := range entries(e.t, e.journal) {
		token, by, _ := strings.Cut(line, "/")
		m := logLine{}
		var err error
		if m.token, err = tokens.Parse(token); err != nil {
			e.t.Fatalf("line %q in the journal: %v", line, err)
		}
		if m.by, err = strconv.Atoi(by); err != nil {
			e.t.Fatalf("line %q in the journal: %v", line, err)
		}
		all = append(all, m)
	}
	return all
}

// waitElected waits for a new write with a token above after.
func (e *election) waitElected(what string, after tokens.Token) (m logLine) {
	e.t.Helper()
	before := len(e.logLines())
	eventually(e.t, 60*time.Second, what, func() bool {
		all := e.logLines()
		if len(all) <= before {
			return false
		}
		m = all[len(all)-1]
		return m.token > after
	})
	return m
}

// end stops all candidates except one and checks the order of their writes.
func (e *election) end(except int) {
	e.t.Helper()
	for i, c := range e.candidates {
		if i == except {
			continue
		}
		c.signal(unix.SIGTERM)
		if got := c.code(); got != 128+15 {
			e.t.Errorf("candidate %d exited with %d, want %d", i, got, 128+15)
		}
	}
	all := e.logLines()
	terms := 0
	for i, m := range all {
		switch {
		case i == 0 || m.token > all[i-1].token:
			terms++
		case m.token < all[i-1].token:
			e.t.Fatalf("candidate %d wrote under token %v after candidate %d under %v",
				m.by, m.token, all[i-1].by, all[i-1].token)
		case m.by != all[i-1].by:
			e.t.Fatalf("candidates %d and %d wrote under token %v", m.by, all[i-1].by, m.token)
		}
	}
	e.t.Logf("%d lines in %d terms", len(all), terms)
	if terms < 5 {
		e.t.Errorf("got %d terms, want 5 at least", terms)
	}
}

func TestRunElect(t *testing.T) {
	integration(t, light)
	addr := devCluster(t)
	for name, f := range map[string]func(*testing.T, string){
		"again":    testElectAgain,
		"quiet":    testElectQuiet,
		"signals":  testElectSignals,
		"waiting":  testElectWaiting,
		"hangup":   testElectHangup,
		"at most":  testElectAtMost,
		"at least": testElectAtLeast,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f(t, addr)
		})
	}
}

// A failing command restarts with a new token and a growing delay. The lease is free in between.
func testElectAgain(t *testing.T, addr string) {
	h := startRun(t, addr,
		"--elect", "again", "--", "sh", "-c", `read up rest < /proc/uptime; echo "$COORDD_FENCING_TOKEN $up"; exit 3`)
	var (
		token  tokens.Token
		uptime float64
	)
	for _, pause := range []float64{0, 1, 2} {
		before, startTime := token, uptime
		if n, err := fmt.Sscanf(h.line(), "%d %f", &token, &uptime); n != 2 {
			t.Fatal(err)
		}
		if token <= before {
			t.Errorf("got token %v after %v, want a higher one", token, before)
		}
		if uptime-startTime < pause-0.02 { // uptime has a resolution of 0.01s
			t.Errorf("it runs again after %v s, want %v s at least", uptime-startTime, pause)
		}
	}
	eventually(t, 20*time.Second, "the third delay is reported", func() bool {
		return strings.Contains(h.stderr.String(), "campaigning again in 4s\n")
	})
	if got := command(t, "run", "--addr", addr, "again", "true"); got != (result{}) {
		t.Errorf("between terms: got %+v, want a free lease", got)
	}
	h.signal(unix.SIGTERM)
	if got := h.code(); got != 128+15 {
		t.Errorf("got code %d, want %d", got, 128+15)
	}
	for _, want := range []string{
		"run again: elected with token " + token.String() + "\n",
		"run again: command exited with code 3; campaigning again in 1s\n",
		"run again: command exited with code 3; campaigning again in 2s\n",
		`interrupted by SIGTERM before lease "again" was acquired` + "\n",
	} {
		if got := h.stderr.String(); !strings.Contains(got, want) {
			t.Errorf("got %q, want it to contain %q", got, want)
		}
	}
}

func testElectQuiet(t *testing.T, addr string) {
	h := startRun(t, addr, "--elect", "-q", "quiet", "--", "sh", "-c", `echo $COORDD_FENCING_TOKEN`)
	h.line()
	h.line()
	h.signal(unix.SIGINT)
	if got := h.code(); got != 128+2 && got != 0 { // between two terms, or in a third
		t.Errorf("got code %d, want %d", got, 128+2)
	}
	if got := h.stderr.String(); got != "" {
		t.Errorf("got %q, want no output", got)
	}
}

// A forwarded signal ends the campaign, even if the command exits with 0.
func testElectSignals(t *testing.T, addr string) {
	const (
		dies     = `echo ready; exec sleep 300`
		endsWell = `trap "exit 0" INT TERM QUIT; echo ready; while :; do sleep 0.05; done`
	)
	for _, c := range []struct {
		sig    syscall.Signal
		script string
		want   int
	}{
		{unix.SIGINT, dies, 128 + 2},
		{unix.SIGTERM, dies, 128 + 15},
		{unix.SIGHUP, dies, 128 + 1},
		{unix.SIGQUIT, dies, 128 + 3},
		{unix.SIGUSR1, dies, 128 + 10},
		{unix.SIGINT, endsWell, 0},
		{unix.SIGTERM, endsWell, 0},
		{unix.SIGQUIT, endsWell, 0},
	} {
		h := startRun(t, addr, "--elect", "signals", "--", "sh", "-c", c.script)
		h.line()
		h.signal(c.sig)
		if got := h.code(); got != c.want {
			t.Errorf("%v to %s: got code %d, want %d", c.sig, c.script, got, c.want)
		}
		if got := leaseStatus(t, addr, "signals"); got.Held {
			t.Errorf("%v to %s: the lease is still held", c.sig, c.script)
		}
	}
}

// A signal to a waiting candidate ends the campaign and removes the waiter.
func testElectWaiting(t *testing.T, addr string) {
	_, held := untilRemoved(t)
	startRun(t, addr, append([]string{"elect-waiting"}, held...)...).line()
	for _, sig := range []syscall.Signal{unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT} {
		h := startRun(t, addr, "--elect", "elect-waiting", "false")
		eventually(t, 20*time.Second, "it waits", func() bool {
			return strings.Contains(h.stderr.String(), "waiting for lease")
		})
		h.signal(sig)
		if got := h.code(); got != 128+int(sig) {
			t.Errorf("%v: got code %d, want %d", sig, got, 128+int(sig))
		}
		if got := leaseStatus(t, addr, "elect-waiting"); got.Waiters != 0 {
			t.Errorf("%v: %d waiters are left", sig, got.Waiters)
		}
	}
}

// A command that handles SIGHUP keeps running, and the campaign continues after it exits.
func testElectHangup(t *testing.T, addr string) {
	file := filepath.Join(t.TempDir(), "running")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	h := startRun(t, addr, "--elect", "hangup", "--", "sh", "-c",
		`trap "echo reloaded" HUP; echo $COORDD_FENCING_TOKEN; while [ -e "$0" ]; do sleep 0.05; done`, file)
	first := h.line()
	h.signal(unix.SIGHUP)
	if got := h.line(); got != "reloaded" {
		t.Errorf("command printed %q, want reloaded", got)
	}
	if err := os.Remove(file); err != nil {
		t.Fatal(err)
	}
	if got := h.line(); got == first || got == "" {
		t.Errorf("got token %q after %q, want another term", got, first)
	}
	h.signal(unix.SIGTERM)
	h.code()
}

func testElectAtMost(t *testing.T, addr string) {
	h := startRun(t, addr, "--elect", "--at-most", "1s", "-q", "elect-at-most", "--", "sh", "-c",
		`echo $COORDD_FENCING_TOKEN; exec sleep 300`)
	if first, second := h.line(), h.line(); second == "" || second == first {
		t.Errorf("got tokens %q and %q, want two terms", first, second)
	}
	h.signal(unix.SIGTERM)
	if got := h.code(); got != 128+15 && got != cli.ExitLost {
		t.Errorf("got code %d, want %d", got, 128+15)
	}
	if got, want := h.stderr.String(),
		"ran longer than --at-most 1s; campaigning again in 1s\n"; !strings.Contains(got, want) {
		t.Errorf("got %q, want it to contain %q despite -q", got, want)
	}
}

// A signal during --at-least ends the campaign too.
func testElectAtLeast(t *testing.T, addr string) {
	h := startRun(t, addr, "--elect", "--at-least", "5m", "elect-at-least", "sh", "-c", "exit 3")
	eventually(t, 20*time.Second, "the lease is kept", func() bool {
		return strings.Contains(h.stderr.String(), keepingLease)
	})
	h.signal(unix.SIGTERM)
	if got := h.code(); got != 3 {
		t.Errorf("got code %d, want the command's, 3", got)
	}
	if got := leaseStatus(t, addr, "elect-at-least"); !got.Held {
		t.Error("the lease was released, want it left to expire")
	}
}
