package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/testing/elapse"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
)

// countingNetwork counts the connections that were accepted.
type countingNetwork struct {
	transport.Network
	opened atomic.Int64
}

func (n *countingNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := n.Network.Dial(ctx, addr)
	if err == nil {
		n.opened.Add(1)
	}
	return conn, err
}

// balancedNetwork leads each balancer's address to its running members in turn. It stands for load balancers on
// other machines, so it copies no data.
type balancedNetwork struct {
	transport.Network
	backends map[string][]string // by the balancer's address
	direct   bool                // other addresses respond too
	next     atomic.Int64
}

func (n *balancedNetwork) Dial(ctx context.Context, addr string) (conn net.Conn, err error) {
	members := n.backends[addr]
	if members == nil && n.direct {
		return n.Network.Dial(ctx, addr)
	} else if members == nil {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	for range 2 * len(members) {
		if conn, err = n.Network.Dial(ctx, members[int(n.next.Add(1))%len(members)]); err == nil {
			break
		}
	}
	return conn, err
}

// balancerBackends divides the members among n addresses. The lowest leads to the leader.
func balancerBackends(d *cluster, n int) map[string][]string {
	leader, _ := d.waitLeader("the cluster serves")
	backends := map[string][]string{}
	for i := 0; n > 0 && i < len(d.addrs); i++ {
		addr := fmt.Sprint("127.0.0.1:", 1+i*n/len(d.addrs))
		backends[addr] = append(backends[addr], d.addrs[leader^i])
	}
	return backends
}

// holders is a group of clients that each hold a lease.
type holders interface {
	// begin starts to count connections.
	begin()
	// observe watches the leases for one TTL.
	observe() holdersReport
}

type holdersReport struct {
	held, lost, opened int
	least              time.Duration // of any lease's validity
	cause              string        // of one loss
}

// restartInTurn restarts every member, beginning at the given offset from the leader. The site of the standbys
// follows the leader's, which leaves them the least time before a leader that restarts last.
func restartInTurn(offset int, pause time.Duration) func(*cluster, int) {
	return func(d *cluster, leader int) {
		for n := range d.nodes {
			if n > 0 {
				elapse.For(pause, "clients get time to replace their standby")
			}
			i := leader ^ (offset+n)%len(d.nodes)
			d.restart(i, changeTimeout)
			d.waitHealthy("restart of " + d.nodes[i])
		}
	}
}

func TestManyClientsKeepLeases(t *testing.T) {
	tier.Require(t, tier.Soak)
	if race.Enabled {
		t.Skip("the race detector multiplies the cost of a handshake")
	}
	killLeader := func(d *cluster, leader int) { d.kill(leader) }
	killSite := func(d *cluster, leader int) { d.kill(leader, leader^1) }
	freezeSite := func(d *cluster, leader int) { d.pause(leader, leader^1) }
	plain, balanced, delegated := goClients{}.start, goClients{balancers: 1}.start, goClients{prefix: "@jobs/"}.start
	perSite, perMember := goClients{balancers: 2}.start, goClients{balancers: 4}.start
	aliased := goClients{balancers: 4, direct: true}.start
	for name, tc := range map[string]struct {
		start func(d *cluster, clients int) holders
		fault func(d *cluster, leader int)
		sizes []int // see "Many clients" in docs/reference/limits.md
	}{
		"go/leader killed":         {plain, killLeader, []int{500, 2000}},
		"go/site killed":           {plain, killSite, []int{500, 2000}},
		"go/rolling restart":       {plain, restartInTurn(1, 0), []int{500, 2000}},
		"go/leader restarts first": {plain, restartInTurn(0, 0), []int{2000}},
		// Most clients replace their standby during each pause.
		"go/slow restart":                 {plain, restartInTurn(0, 20*time.Second), []int{500}},
		"balancer/site killed":            {balanced, killSite, []int{500, 2000}},
		"balancer/rolling restart":        {balanced, restartInTurn(1, 0), []int{2000}},
		"per site/site killed":            {perSite, killSite, []int{2000}},
		"per site/rolling restart":        {perSite, restartInTurn(1, 0), []int{2000}},
		"per member/site killed":          {perMember, killSite, []int{2000}},
		"per member/rolling restart":      {perMember, restartInTurn(1, 0), []int{2000}},
		"aliases/site killed":             {aliased, killSite, []int{2000}},
		"aliases/rolling restart":         {aliased, restartInTurn(1, 0), []int{2000}},
		"python balancer/site killed":     {pythonClients{balancers: 1}.start, killSite, []int{500, 1000}},
		"python balancer/rolling restart": {pythonClients{balancers: 1}.start, restartInTurn(1, 0), []int{1000}},
		"python per site/site killed":     {pythonClients{balancers: 2}.start, killSite, []int{1000}},
		"go/site frozen":                  {plain, freezeSite, []int{2000}},
		"balancer/site frozen":            {balanced, freezeSite, []int{2000}},
		"per site/site frozen":            {perSite, freezeSite, []int{2000}},
		"python/site frozen":              {pythonClients{}.start, freezeSite, []int{1000}},
		"python balancer/site frozen":     {pythonClients{balancers: 1}.start, freezeSite, []int{1000}},
		"delegated/rolling restart":       {delegated, restartInTurn(1, 0), []int{500, 2000}},
		"python/leader killed":            {pythonClients{}.start, killLeader, []int{500}},
		"python/site killed":              {pythonClients{}.start, killSite, []int{500}},
		"python/rolling restart":          {pythonClients{}.start, restartInTurn(1, 0), []int{500}},
	} {
		for _, clients := range tc.sizes {
			t.Run(
				fmt.Sprint(name, "/", clients),
				func(t *testing.T) { testManyClients(t, clients, tc.start, tc.fault) },
			)
		}
	}
}

// newLoadDeployment returns a deployment for many clients, whose nodes are not started yet.
func newLoadDeployment(t *testing.T) *cluster {
	config := deployment(t, arbiterTable(t))
	config.network = nil // its proxies run in this process, where the clients would delay them
	d := newCluster(t, config)

	// No limit applies to a member's certificate, so the clients need another. The harness still
	// reads the status with the old one.
	f, err := pki.Client(filepath.Dir(d.client.ca), "holder", time.Hour)
	noError(t, err)
	d.client = certFiles{f.Cert, f.Key, f.CA}
	return d
}

func testManyClients(t *testing.T, clients int, start func(*cluster, int) holders, fault func(*cluster, int)) {
	d := newLoadDeployment(t)
	d.start(0, 1, 2, 3)
	d.waitHealthy("bootstrap")
	h := start(d, clients)
	leader, _ := d.waitLeader("all clients hold a lease")
	if clients <= 100 { // these start together, and no fault causes the dials for their first standbys
		elapse.For(3*time.Second, "clients do not report when they have dialed their first standby")
	}
	h.begin()
	fault(d, leader)
	got := h.observe()
	t.Logf("%d leases lost, %d new connections, least validity %v", got.lost, got.opened, got.least)
	if got.lost > 0 {
		t.Errorf("a lease was lost with: %s", got.cause)
	}
	if got.opened > 3*clients {
		t.Error("want at most 3 new connections for each client")
	}
}

// goClients describes clients in this process.
type goClients struct {
	balancers int           // if set, they know only that many addresses, which divide the members
	direct    bool          // they can still reach the members' own addresses
	prefix    string        // of the lease names
	interval  time.Duration // if set, one starts after each, without waiting for a lease
}

type goHolders struct {
	network *countingNetwork
	held    []atomic.Pointer[client.Lease]
}

func (g goClients) start(d *cluster, clients int) holders {
	t, network := d.t, transport.TCP()
	leader, _ := d.waitLeader("the cluster serves")
	backends := balancerBackends(d, g.balancers)
	if g.balancers > 0 {
		network = &balancedNetwork{Network: network, backends: backends, direct: g.direct}
	}
	tls, h := d.client.load(t), &goHolders{network: &countingNetwork{Network: network}}
	h.held = make([]atomic.Pointer[client.Lease], clients)
	hold := func(i int, wait time.Duration) error {
		first := (leader + 2 + i) % len(d.addrs) // a delegate is not at the leader's site
		addrs := slices.Concat(d.addrs[first:], d.addrs[:first])
		if g.balancers > 0 {
			addrs = slices.Sorted(maps.Keys(backends))
		}
		c, err := client.Dial(addrs, client.WithTLS(tls), client.WithNetwork(h.network), client.WithLogger(nil))
		if err != nil {
			return err
		}
		t.Cleanup(func() { _ = c.Close(t.Context()) }) // the context has ended, so it does not wait
		ctx, cancel := context.WithTimeout(t.Context(), wait)
		defer cancel()
		l, err := c.Acquire(ctx, fmt.Sprint(g.prefix, "job", i))
		h.held[i].Store(l)
		return err
	}
	// Behind a balancer, a client first waits for the leader's address, so several start at once.
	var starting errgroup.Group
	starting.SetLimit(1)
	if g.balancers > 0 {
		starting.SetLimit(100)
	}
	for i := range clients {
		if g.interval > 0 {
			go hold(i, time.Hour)
			elapse.For(g.interval, "clients arrive at a fixed rate")
		} else {
			starting.Go(func() error { return hold(i, changeTimeout) })
		}
	}
	if err := starting.Wait(); err != nil {
		t.Fatal(err)
	}
	return h
}

func (h *goHolders) granted() (all []*client.Lease) {
	for i := range h.held {
		if l := h.held[i].Load(); l != nil {
			all = append(all, l)
		}
	}
	return all
}

func (h *goHolders) begin() { h.network.opened.Store(0) }

func (h *goHolders) observe() holdersReport {
	r := holdersReport{least: leases.DefaultTTL}
	sampleUntil(time.Now().Add(leases.DefaultTTL), 100*time.Millisecond, func() {
		for _, l := range h.granted() {
			r.least = min(r.least, l.Deadline().Sub(clock.System().Now()))
		}
	})
	for _, l := range h.granted() {
		if err := l.Err(); err != nil {
			r.lost, r.cause = r.lost+1, err.Error()
		}
	}
	r.held, r.opened = len(h.granted()), int(h.network.opened.Load())
	return r
}

// pythonHolder runs argv[2] clients. If argv[3] is not 0, one starts after each such interval, without waiting
// for a lease. argv[4] has the result of balancerBackends. SIGUSR1 begins the count of connections,
// and SIGUSR2 ends it.
const pythonHolder = `
import json, logging, os, random, signal, socket, sys, threading, time
import coordd

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGUSR2])
# Each thread that waits for the interpreter lock wakes up at this interval. At the default of 5 ms,
# hundreds of them use all the CPU, which separate programs would not.
sys.setswitchinterval(1)
opened, connect = [], socket.create_connection
backends = json.loads(sys.argv[4])

def balance(address, timeout):
    host, port = address
    if not (members := backends.get(f"{host}:{port - 1}")):
        time.sleep(timeout)
        raise TimeoutError
    for member in random.sample(members, len(members)):
        try:
            return connect((host, int(member.split(":")[1]) + 1), timeout)
        except ConnectionRefusedError:
            pass
    raise ConnectionRefusedError

def counted(*args):
    sock = (balance if backends else connect)(*args)
    opened.append(1)
    return sock

socket.create_connection = counted
addrs, held = list(backends) or sys.argv[1].split(","), []
logging.disable(logging.WARNING)
if float(sys.argv[3]):
    os.nice(10)  # a crowd would starve the arbiter, which stands for another machine

def hold(i):
    first = i % len(addrs)
    held.append(coordd.Client(addrs[first:] + addrs[:first]).lease(f"job{os.getpid()}-{i}", wait=600).__enter__())

for i in range(int(sys.argv[2])):
    if interval := float(sys.argv[3]):
        threading.Thread(target=hold, args=[i]).start()
        time.sleep(interval)
    else:
        hold(i)
print("holding", flush=True)
signal.sigwait([signal.SIGUSR1])
opened.clear()
least = 20.0
while not signal.sigtimedwait([signal.SIGUSR2], 0.25):
    least = min([least, *(lease.remaining() for lease in held)])
lost = [lease for lease in held if lease.lost.is_set()]
print("report", len(held), len(lost), len(opened), int(least * 1e9), flush=True)
try:
    lost and lost[0].check()
except coordd.LeaseLost as err:
    print(err, flush=True)
os._exit(0)
`

// pythonHolders are several processes, so that no interpreter lock limits the clients.
type pythonHolders []*process

// pythonClients describes clients in other processes. Its fields are as in goClients.
type pythonClients struct {
	balancers int
	interval  time.Duration
}

func (c pythonClients) start(d *cluster, clients int) holders {
	const processes = 10
	var h pythonHolders
	backends, err := json.Marshal(balancerBackends(d, c.balancers))
	noError(d.t, err)
	for range processes {
		cmd := exec.Command(
			"../../../../scripts/python",
			"-",
			strings.Join(d.addrs, ","),
			fmt.Sprint(clients/processes),
			fmt.Sprint(c.interval.Seconds()*processes),
			string(backends),
		)
		cmd.Stdin = strings.NewReader(pythonHolder)
		cmd.Env = append(environ(d.t), "COORDD_CA="+d.client.ca, "COORDD_CERT="+d.client.cert,
			"COORDD_KEY="+d.client.key)
		h = append(h, startProcess(d.t, cmd))
		if c.interval == 0 { // like Go clients; ten processes that start clients at once would starve the members
			h[len(h)-1].waitOutput("holding", changeTimeout)
		}
	}
	for _, p := range h {
		p.waitOutput("holding", 4*changeTimeout)
	}
	return h
}

func (h pythonHolders) begin() {
	for _, p := range h {
		p.signal(syscall.SIGUSR1)
	}
}

func (h pythonHolders) observe() holdersReport {
	elapse.For(leases.DefaultTTL, "the leases must outlast their TTL")
	for _, p := range h {
		p.signal(syscall.SIGUSR2)
	}
	total := holdersReport{least: leases.DefaultTTL}
	for _, p := range h {
		p.wait(changeTimeout)
		var r holdersReport
		_, report, _ := strings.Cut(p.out.String(), "report ")
		if _, err := fmt.Sscan(report, &r.held, &r.lost, &r.opened, &r.least); err != nil {
			p.t.Fatalf("no report: %v", err)
		}
		total.held += r.held
		total.lost, total.opened, total.least = total.lost+r.lost, total.opened+r.opened, min(total.least, r.least)
		if r.lost > 0 {
			total.cause = report
		}
	}
	return total
}
