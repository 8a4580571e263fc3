package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-logr/logr"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/klog/v2"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/client/k8slock"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// roleEnv makes the test binary run as a node or a candidate that the test can kill.
const roleEnv = "TEST_RUNS_AS"

// These functions never return.
var roles = map[string]func(args []string){"node": runNode, "candidate": runCandidate}

// shortTimings returns settings for elections in real time.
func shortTimings() leaderelection.LeaderElectionConfig {
	return leaderelection.LeaderElectionConfig{
		LeaseDuration: 6 * time.Second, RenewDeadline: 4500 * time.Millisecond, RetryPeriod: 500 * time.Millisecond,
		ReleaseOnCancel: true,
	}
}

// runNode runs a cluster member. args are its name, its address and all members' addresses.
func runNode(args []string) {
	n, err := node.New(node.Config{
		Name: args[0], Listen: args[1], Join: strings.Split(args[2], ","),
		InMemory: true, Bootstrap: true, ElectionTimeout: 500 * time.Millisecond,
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := n.Start(context.Background()); err != nil {
		log.Fatal(err)
	}
	exitWithParent()
}

// runCandidate campaigns on the cluster at args[0], and prints its token when it leads.
func runCandidate(args []string) {
	c, err := client.Dial(strings.Split(args[0], ","))
	if err != nil {
		log.Fatal(err)
	}
	lock, err := k8slock.New(c, "x")
	if err != nil {
		log.Fatal(err)
	}
	config := shortTimings()
	config.Lock = lock
	config.Callbacks = leaderelection.LeaderCallbacks{
		OnStartedLeading: func(context.Context) { fmt.Println("leading under", lock.Token()) },
		OnStoppedLeading: func() { log.Fatal("stopped leading") },
	}
	go leaderelection.RunOrDie(klog.NewContext(context.Background(), logr.Discard()), config)
	exitWithParent()
}

// exitWithParent exits when the test process closes stdin.
func exitWithParent() {
	_, _ = io.Copy(io.Discard, os.Stdin)
	os.Exit(1)
}

// process is a child process that is killed when the test ends.
type process struct {
	t     *testing.T
	cmd   *exec.Cmd
	ended chan struct{} // closed on exit

	mu  sync.Mutex // guards out
	out bytes.Buffer
}

func (p *process) Write(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.out.Write(b)
}

func (p *process) output() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.out.String()
}

// launch starts a process.
func launch(t *testing.T, role string, args ...string) *process {
	t.Helper()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	p := &process{t: t, cmd: exec.Command(self, args...), ended: make(chan struct{})}
	p.cmd.Env = append(os.Environ(), roleEnv+"="+role)
	p.cmd.Stdout, p.cmd.Stderr = p, p
	if _, err := p.cmd.StdinPipe(); err != nil { // closed when this process ends
		t.Fatal(err)
	}
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		_ = p.cmd.Wait() // normally killed
		close(p.ended)
	}()
	t.Cleanup(func() {
		p.kill()
		if out := p.output(); t.Failed() || strings.Contains(out, "DATA RACE") {
			t.Errorf("%s %v wrote:\n%s", role, args, out)
		}
	})
	return p
}

// kill sends SIGKILL and waits for the exit.
func (p *process) kill() {
	_ = p.cmd.Process.Kill() // it may have exited already
	<-p.ended
}

// eventually waits for a condition.
func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	deadline := time.NewTimer(30 * time.Second)
	defer deadline.Stop()
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for !condition() {
		select {
		case <-tick.C:
		case <-deadline.C:
			t.Fatalf("timed out after 30s waiting until %s", what)
		}
	}
}

// nodes is a cluster of three processes.
type nodes struct {
	t         *testing.T
	addrs     []string
	processes []*process
	conn      *transport.Conn
}

func newNodes(t *testing.T) *nodes {
	n := &nodes{t: t}
	for range 3 {
		n.addrs = append(n.addrs, ports.Address(t))
	}
	for i, a := range n.addrs {
		n.processes = append(n.processes, launch(t, "node", fmt.Sprintf("n%d", i+1), a, n.all()))
	}
	conn, err := transport.Dial(transport.DialConfig{Addrs: n.addrs})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	n.conn = conn
	n.awaitServing("with three voters", func(c *coorddv1.ClusterStatus) bool {
		return len(c.GetMembers()) == 3 && !slices.ContainsFunc(c.GetMembers(), func(m *coorddv1.Member) bool {
			return !m.GetVoter() || !m.GetReachable()
		})
	})
	return n
}

func (n *nodes) all() string { return strings.Join(n.addrs, ",") }

// awaitServing waits until the cluster is serving and its status satisfies wanted.
func (n *nodes) awaitServing(how string, wanted func(*coorddv1.ClusterStatus) bool) (c *coorddv1.ClusterStatus) {
	n.t.Helper()
	eventually(n.t, "the cluster serves, "+how, func() bool {
		ctx, cancel := context.WithTimeout(n.t.Context(), 5*time.Second)
		defer cancel()
		r, err := n.conn.Status(ctx, "")
		c = r.GetCluster()
		return err == nil && c.GetServing() && wanted(c)
	})
	return c
}

// killLeader kills the Raft leader and waits for a new one.
func (n *nodes) killLeader() {
	n.t.Helper()
	before := n.awaitServing("before its leader dies", func(*coorddv1.ClusterStatus) bool { return true })
	n.processes[slices.Index(n.addrs, before.GetLeaderAddress())].kill()
	n.awaitServing("after its leader died", func(c *coorddv1.ClusterStatus) bool {
		return c.GetTerm() > before.GetTerm() && c.GetLeader() != before.GetLeader()
	})
}

// cuttableNetwork is a TCP network that can be disconnected.
type cuttableNetwork struct {
	transport.Network

	mu    sync.Mutex // guards the fields below
	isCut bool
	conns []net.Conn
}

var errCut = errors.New("network is disconnected")

func (w *cuttableNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	c, err := w.Network.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.isCut {
		_ = c.Close()
		return nil, errCut
	}
	w.conns = append(w.conns, c)
	return c, nil
}

func (w *cuttableNetwork) setCut(cut bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.isCut = cut; !cut {
		return
	}
	for _, c := range w.conns {
		_ = c.Close()
	}
	w.conns = nil
}

// candidates is a group of three candidates in this process.
type candidates struct {
	t *testing.T
	*checker
	networks map[string]*cuttableNetwork
	runners  map[string]*runner
}

// campaign runs three candidates until the test ends.
func campaign(t *testing.T, addrs []string) *candidates {
	c := &candidates{
		t: t, checker: newChecker(), networks: map[string]*cuttableNetwork{}, runners: map[string]*runner{},
	}
	c.byClock = true
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	var clients []*client.Client
	for i, name := range []string{"a", "b", "c"} {
		w := &cuttableNetwork{Network: transport.TCP()}
		k, err := client.Dial(addrs, client.WithNetwork(w))
		if err != nil {
			t.Fatal(err)
		}
		lock, err := k8slock.New(k, "x", k8slock.Identity(name))
		if err != nil {
			t.Fatal(err)
		}
		r := &runner{
			lock: lock, checker: c.checker, bind: i == 0, resign: func() {}, LeaderElectionConfig: shortTimings(),
		}
		clients = append(clients, k)
		c.networks[name], c.runners[name] = w, r
		running.Go(func() { r.run(ctx) })
	}
	t.Cleanup(func() {
		cancel()
		running.Wait()
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		for _, k := range clients {
			if err := k.Close(ctx); err != nil {
				t.Errorf("close a client: %v", err)
			}
		}
		c.check(t)
	})
	return c
}

// next waits for a leader with a token above before.
func (c *candidates) next(before tokens.Token, after string) (l *leadership) {
	c.t.Helper()
	start := time.Now()
	eventually(c.t, "a candidate leads after "+after, func() bool {
		l = c.leader()
		return l != nil && l.token > before
	})
	c.t.Logf("%s led under %v, %v after %s", l.identity, l.token, time.Since(start).Round(time.Millisecond), after)
	return l
}

// With real processes, kill the leader, then kill the Raft leader and partition the new leader,
// then resign. Failover times are logged, with a generous limit for loaded machines.
func TestElectionSurvivesProcessKills(t *testing.T) {
	tier.Require(t, tier.Integration)
	n := newNodes(t)
	first := launch(t, "candidate", n.all())
	eventually(t, "a process leads", func() bool { return strings.Contains(first.output(), "leading under") })
	var token tokens.Token
	if _, err := fmt.Sscanf(first.output(), "leading under %d", &token); err != nil {
		t.Fatal(err)
	}
	c := campaign(t, n.addrs)
	first.kill()
	l := c.next(token, "the first leader was killed")

	n.killLeader()
	c.networks[l.identity].setCut(true)
	cut := l
	l = c.next(l.token, "the Raft leader was killed and the leading candidate partitioned")
	c.networks[cut.identity].setCut(false)

	c.runners[l.identity].giveUp()
	c.next(l.token, "the leader resigned")
}
