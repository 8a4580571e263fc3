package main

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/gatewaytest"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// workerScript wraps the example worker and logs the start and end of each step on the worker's
// clock. It keeps a margin of one second, because a step can overrun on a loaded machine.
const workerScript = `
import sys, time
sys.path.insert(0, "../../examples/http-worker")
import worker
journal = sys.argv.pop(1)

def work(lease, steps, seconds):
    with open(journal, "a", buffering=1) as out:
        for _ in range(steps):
            if lease.remaining() < seconds + 1:
                raise worker.Lost(lease.end_reason or "the lease is about to expire")
            for what in "begins", "ends":
                print(lease.token, what, int(worker.now() * 1e9), file=out)
                time.sleep(seconds if what == "begins" else 0)

worker.work = work
sys.exit(worker.main())
`

// worker is a process that runs workerScript.
type worker struct {
	*exec.Cmd
	t     *testing.T
	out   *syncBuffer
	ended chan struct{} // closed when it has ended
}

// startWorker starts a worker, by default with a TTL of 4s.
func startWorker(t *testing.T, journal, urls, name string, flags ...string) *worker {
	t.Helper()
	gatewaytest.RequireTools(t, "python3")
	args := []string{"-c", workerScript, journal, name, "--ttl", "4", "--wait", "60", "--seconds", "0.1"}
	w := &worker{Cmd: exec.CommandContext(t.Context(), "python3", append(args, flags...)...), t: t, out: new(syncBuffer), ended: make(chan struct{})}
	w.Env = append(environ(t), "COORDD_URL="+urls, "PYTHONDONTWRITEBYTECODE=1")
	w.Stdout, w.Stderr = w.out, w.out
	if err := w.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		_ = w.Cmd.Wait() // its exit code is in ProcessState
		close(w.ended)
	}()
	t.Cleanup(func() {
		_ = w.Process.Kill() // it may have exited already
		<-w.ended
	})
	return w
}

func (w *worker) wantExit(code int) {
	w.t.Helper()
	select {
	case <-w.ended:
	case <-time.After(60 * time.Second):
		w.t.Fatal("a worker has not ended within a minute")
	}
	if got := w.ProcessState.ExitCode(); got != code {
		w.t.Errorf("worker exited with %d, want %d; output: %q", got, code, w.out.String())
	}
}

// waitExpired waits until the worker stops working because of its own deadline.
func (w *worker) waitExpired() {
	w.t.Helper()
	eventually(w.t, 60*time.Second, "a worker runs out of time", func() bool {
		logs := w.out.String()
		return strings.Contains(logs, "the lease was not renewed in time") || strings.Contains(logs, "the lease is about to expire")
	})
}

func (w *worker) signal(sig syscall.Signal) {
	w.t.Helper()
	if err := w.Process.Signal(sig); err != nil {
		w.t.Fatal(err)
	}
}

// span is the period in which a token was in use.
type span struct {
	token       tokens.Token
	steps       int
	first, last int64 // nanoseconds of the workers' clock
}

// spans reads a journal, in the order in which the tokens were first used.
func spans(t *testing.T, journal string) (all []span) {
	t.Helper()
	text, err := os.ReadFile(journal)
	if err != nil && !os.IsNotExist(err) {
		t.Fatal(err)
	}
	at := map[tokens.Token]*span{}
	for line := range strings.Lines(string(text)) {
		words := strings.Fields(line)
		if len(words) != 3 || !strings.HasSuffix(line, "\n") {
			break // incomplete last line
		}
		token, err := tokens.Parse(words[0])
		now, err2 := strconv.ParseInt(words[2], 10, 64)
		if err != nil || err2 != nil {
			t.Fatalf("line %q in the journal: %v, %v", line, err, err2)
		}
		s := at[token]
		if s == nil {
			s = &span{token: token, first: now}
			at[token] = s
		}
		if words[1] == "begins" {
			s.steps++
		}
		s.first, s.last = min(s.first, now), max(s.last, now)
	}
	for _, s := range at {
		all = append(all, *s)
	}
	slices.SortFunc(all, func(a, b span) int { return cmp.Compare(a.first, b.first) })
	return all
}

// exclusive returns an error if two spans overlap or their tokens decrease.
func exclusive(all []span) error {
	for i, s := range all[:max(len(all)-1, 0)] {
		next := all[i+1]
		if s.last > next.first || s.token >= next.token {
			return fmt.Errorf("%v steps under token %v from %d to %d, and %v under %v from %d on", s.steps, s.token, s.first, s.last, next.steps, next.token, next.first)
		}
	}
	return nil
}

func TestOverlappingSpansAreDetected(t *testing.T) {
	for _, c := range []struct {
		what, journal string
		steps         []int // per token
		ok            bool
	}{
		{"nothing", "", nil, true},
		{"one step", "7 begins 10\n7 ends 20\n", []int{1}, true},
		{"one after the other", "7 begins 10\n7 ends 20\n7 begins 21\n7 ends 30\n9 begins 30\n9 ends 40\n", []int{2, 1}, true},
		{"one killed", "7 begins 10\n8 begins 30\n8 ends 40\n", []int{1, 1}, true},
		{"half a line", "7 begins 10\n7 ends 20\n8 be", []int{1}, true},
		{"an overlap", "7 begins 10\n8 begins 19\n7 ends 20\n8 ends 30\n", []int{1, 1}, false},
		{"a smaller token later", "8 begins 10\n8 ends 20\n7 begins 21\n7 ends 30\n", []int{1, 1}, false},
		{"one within the other", "7 begins 10\n8 begins 12\n8 ends 14\n7 ends 20\n", []int{1, 1}, false},
		{"back again", "7 begins 10\n7 ends 11\n8 begins 12\n8 ends 14\n7 begins 15\n", []int{2, 1}, false},
	} {
		journal := filepath.Join(t.TempDir(), "journal")
		if err := os.WriteFile(journal, []byte(c.journal), 0o600); err != nil {
			t.Fatal(err)
		}
		all := spans(t, journal)
		var steps []int
		for _, s := range all {
			steps = append(steps, s.steps)
		}
		if err := exclusive(all); (err == nil) != c.ok || !slices.Equal(steps, c.steps) {
			t.Errorf("%s: got %v and %v steps, want ok %v and %v steps", c.what, err, steps, c.ok, c.steps)
		}
	}
}

func TestHTTPWorkerStopsAtDeadline(t *testing.T) {
	integration(t, light)
	dev, urls := startDevHTTP(t)
	t.Run("with a cluster", func(t *testing.T) {
		for name, f := range map[string]func(*testing.T, []string){"works": testWorkerWorks, "cut off": testWorkerCutOff, "stopped": testWorkerStopped} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				f(t, urls)
			})
		}
	})
	t.Run("without one", func(t *testing.T) { testWorkerAlone(t, dev, urls) })
}

// waitWorking waits for a step with a token above after.
func waitWorking(t *testing.T, journal string, after tokens.Token) (token tokens.Token) {
	t.Helper()
	eventually(t, 60*time.Second, fmt.Sprintf("a worker uses a token above %v", after), func() bool {
		if all := spans(t, journal); len(all) > 0 {
			token = all[len(all)-1].token
		}
		return token > after
	})
	return token
}

// A worker renews its lease beyond the TTL and then releases it.
func testWorkerWorks(t *testing.T, urls []string) {
	journal := filepath.Join(t.TempDir(), "journal")
	startWorker(t, journal, strings.Join(urls, ","), "works", "--ttl", "3", "--steps", "40").wantExit(0)
	all := spans(t, journal)
	if len(all) != 1 || all[0].steps != 40 || time.Duration(all[0].last-all[0].first) < 3*time.Second {
		t.Errorf("got %+v, want 40 steps under one token, for longer than 3s", all)
	}
	if l := leaseAt(t, urls[0], "works"); l.Held || l.Last.GetReason() != coorddv1.EndReason_END_REASON_RELEASED {
		t.Errorf("got %v, want it released", l)
	}
}

// A partitioned worker stops before its successor starts.
func testWorkerCutOff(t *testing.T, urls []string) {
	url := urls[0]
	journal := filepath.Join(t.TempDir(), "journal")
	proxy, cut := cuttableProxy(t, strings.TrimPrefix(url, "http://"))
	first := startWorker(t, journal, proxy, "cut", "--steps", "100000")
	token := waitWorking(t, journal, 0)
	second := startWorker(t, journal, url, "cut", "--steps", "3")
	eventually(t, 20*time.Second, "another waits", func() bool { return len(queueAt(t, url, "cut")) == 1 })
	cut()
	first.waitExpired()
	second.wantExit(0)
	waitWorking(t, journal, token)
	if err := exclusive(spans(t, journal)); err != nil {
		t.Error(err)
	}
	if l := leaseAt(t, url, "cut"); l.Held || l.Last.GetToken() <= uint64(token) {
		t.Errorf("got %v, want the second's lease released", l)
	}
}

// cuttableProxy forwards connections to a node. After cut it silently drops all data.
func cuttableProxy(t *testing.T, to string) (url string, cut func()) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	severed := make(chan struct{})
	var (
		mu    sync.Mutex // guards conns
		conns []net.Conn
		all   sync.WaitGroup
	)
	pass := func(from, to net.Conn) {
		buf := make([]byte, 4096)
		for {
			n, err := from.Read(buf)
			select {
			case <-severed:
				return
			default:
			}
			if _, failed := to.Write(buf[:n]); err != nil || failed != nil {
				to.Close()
				return
			}
		}
	}
	all.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			node, err := net.Dial("tcp", to)
			if err != nil {
				client.Close()
				continue
			}
			mu.Lock()
			conns = append(conns, client, node)
			mu.Unlock()
			all.Go(func() { pass(client, node) })
			all.Go(func() { pass(node, client) })
		}
	})
	t.Cleanup(func() {
		l.Close()
		mu.Lock()
		for _, c := range conns {
			c.Close()
		}
		mu.Unlock()
		all.Wait()
	})
	return "http://" + l.Addr().String(), func() { close(severed) }
}

// A worker that was suspended beyond its deadline starts no further step.
func testWorkerStopped(t *testing.T, urls []string) {
	url := urls[0]
	journal, other := filepath.Join(t.TempDir(), "journal"), filepath.Join(t.TempDir(), "other")
	first := startWorker(t, journal, url, "stopped", "--steps", "100000")
	token := waitWorking(t, journal, 0)
	second := startWorker(t, other, url, "stopped", "--steps", "3")
	eventually(t, 20*time.Second, "another waits", func() bool { return len(queueAt(t, url, "stopped")) == 1 })
	first.signal(syscall.SIGSTOP)
	waitWorking(t, other, token)
	before := spans(t, journal)
	first.signal(syscall.SIGCONT)
	first.waitExpired()
	first.wantExit(76)
	second.wantExit(0)
	if after := spans(t, journal); len(after) != 1 || after[0].steps != before[0].steps {
		t.Errorf("got %+v after %+v, want no other step", after, before)
	}
}

// A worker stops at its deadline when the cluster hangs or is down.
func testWorkerAlone(t *testing.T, dev *process, urls []string) {
	journal, all := filepath.Join(t.TempDir(), "journal"), strings.Join(urls, ",")
	first := startWorker(t, journal, all, "alone", "--steps", "100000")
	token := waitWorking(t, journal, 0)
	second := startWorker(t, journal, all, "alone", "--steps", "100000")
	eventually(t, 20*time.Second, "another waits", func() bool { return len(queueAt(t, urls[0], "alone")) == 1 })
	dev.signal(syscall.SIGSTOP)
	first.waitExpired()
	dev.signal(syscall.SIGCONT)
	first.wantExit(76)
	waitWorking(t, journal, token)
	dev.signal(syscall.SIGKILL)
	second.waitExpired()
	second.wantExit(76)
	if err := exclusive(spans(t, journal)); err != nil {
		t.Error(err)
	}
	startWorker(t, journal, all, "alone", "--wait", "1").wantExit(69)
}

func TestHTTPWorkersSurviveTheLeader(t *testing.T) {
	integration(t, light)
	s := newTestCluster(t)
	var urls []string
	for i := range s.members {
		s.start(i)
		urls = append(urls, s.url(i))
	}
	s.ready(30 * time.Second)
	journal := filepath.Join(t.TempDir(), "journal")
	stop := make(chan struct{})
	var (
		pool  sync.WaitGroup
		mu    sync.Mutex // guards codes
		codes = map[int]int{}
	)
	for i := range 3 {
		pool.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				w := startWorker(t, journal, strings.Join(append(urls[i:len(urls):len(urls)], urls[:i]...), ","), "pool", "--ttl", "5", "--steps", "5")
				<-w.ended
				mu.Lock()
				codes[w.ProcessState.ExitCode()]++
				mu.Unlock()
			}
		})
	}
	token := waitWorking(t, journal, 0)
	for range 2 {
		leader := s.waitLeader()
		s.members[leader].signal(syscall.SIGKILL)
		s.members[leader].wait(20 * time.Second)
		s.waitLeader(leader)
		token = waitWorking(t, journal, waitWorking(t, journal, token)+1)
		s.start(leader)
		s.ready(30 * time.Second)
	}
	// A killed worker's successor starts when the lease expires.
	killed := startWorker(t, journal, urls[0], "pool", "--ttl", "5", "--steps", "100000")
	eventually(t, 60*time.Second, "it works", func() bool { all := spans(t, journal); return all[len(all)-1].steps > 10 })
	token = waitWorking(t, journal, 0)
	killed.signal(syscall.SIGKILL)
	waitWorking(t, journal, token)
	close(stop)
	pool.Wait()
	all := spans(t, journal)
	if err := exclusive(all); err != nil {
		t.Error(err)
	}
	t.Logf("%d tokens, exit codes %v", len(all), codes)
	if len(all) < 8 || codes[0] < 5 {
		t.Errorf("got %d tokens and the exit codes %v, want at least 8 and five of 0", len(all), codes)
	}
	for code := range codes {
		if code != 0 && code != 76 {
			t.Errorf("a worker exited with %d, want 0, or 76 where its lease was lost", code)
		}
	}
}
