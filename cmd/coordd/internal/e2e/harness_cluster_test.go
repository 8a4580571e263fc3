package e2e

import (
	"cmp"
	"fmt"
	"net/http"
	"net/netip"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/ports"
)

// cluster is a set of coordd serve processes on loopback, which are killed when the test ends. This
// file starts and stops them and runs commands against them, and harness_status_test.go observes
// them. Methods identify a member by its index, and the network does by its name.
//
// A member reads the options whenever it starts. To upgrade or reconfigure a cluster, change its
// flags, binaries or arbiter, and restart the members.
type cluster struct {
	clusterConfig
	t *testing.T

	members []*process // each member's latest process, or nil before its first start
	listen  []string   // the addresses that the members listen on
	addrs   []string   // the advertised addresses: proxies if there is a network, and otherwise listen

	arbiterProxies []string // each member's endpoint for the arbiter, if the network carries that traffic
	socketDir      string
	http           *http.Client // reads the status at the listen addresses, so it bypasses partitions
}

// startCluster starts all members and waits until the cluster is healthy.
func startCluster(t *testing.T, config clusterConfig) *cluster {
	t.Helper()
	c := newCluster(t, config)
	c.start(c.everyMember()...)
	c.waitHealthy("bootstrap")
	return c
}

// newCluster returns a cluster whose members are not started yet.
func newCluster(t *testing.T, config clusterConfig) *cluster {
	t.Helper()
	c := &cluster{clusterConfig: config, t: t, members: make([]*process, config.size)}

	c.waitTimeout = cmp.Or(c.waitTimeout, changeTimeout)
	if c.nodes == nil {
		for i := range c.size {
			c.nodes = append(c.nodes, fmt.Sprint("n", i+1))
		}
	}
	if c.dataDir == "" && !c.hasArbiter() {
		c.dataDir = memoryDir(t)
	}
	if c.adminSockets {
		c.socketDir = memoryDir(t)
	}

	port := freePorts(t, c.size)
	for i := range c.size {
		c.listen = append(c.listen, ports.Loopback(port+i*portStep))
	}
	c.addrs = slices.Clone(c.listen)
	if c.network != nil {
		c.addProxies()
	}

	connections := &http.Transport{DisableKeepAlives: true}
	if c.client != (certFiles{}) {
		connections.TLSClientConfig = c.client.load(t).Client
	}
	c.http = &http.Client{Timeout: time.Second, Transport: connections}
	return c
}

// addProxies routes the cluster's traffic through its network.
func (c *cluster) addProxies() {
	for i, name := range c.nodes {
		c.addrs[i] = c.network.nodeProxy(name, c.listen[i])
		if c.arbiter != (table{}) {
			proxy := c.network.arbiterProxy(name, strings.TrimPrefix(c.arbiter.endpoint, "http://"))
			c.arbiterProxies = append(c.arbiterProxies, "http://"+proxy)
		}
	}
}

func (c *cluster) name(i int) string { return c.nodes[i] }

func (c *cluster) data(i int) string { return filepath.Join(c.dataDir, c.nodes[i]) }

// socket returns the path of a member's admin socket. It needs the option adminSockets.
func (c *cluster) socket(i int) string { return filepath.Join(c.socketDir, c.nodes[i]) }

// url returns the address of a member's HTTP API.
func (c *cluster) url(i int) string {
	if c.memberCert != nil {
		return strings.Replace(httpURL(c.listen[i]), "http", "https", 1)
	}
	return httpURL(c.listen[i])
}

// httpURL returns the HTTP URL of the member that listens on addr.
func httpURL(addr string) string {
	return "http://" + ports.Loopback(int(netip.MustParseAddrPort(addr).Port())+1)
}

// all returns the value of --addr for the whole cluster.
func (c *cluster) all() string { return c.addrsOf(c.nodes) }

// addrsOf returns the value of --addr for the named members, in that order.
func (c *cluster) addrsOf(nodes []string) string {
	var addrs []string
	for _, i := range c.indexes(nodes) {
		addrs = append(addrs, c.addrs[i])
	}
	return strings.Join(addrs, ",")
}

// indexes returns the indexes of the named members.
func (c *cluster) indexes(nodes []string) []int {
	var members []int
	for _, name := range nodes {
		members = append(members, slices.Index(c.nodes, name))
	}
	return members
}

func (c *cluster) everyMember() []int { return c.indexes(c.nodes) }

// except returns the indexes of all other members.
func (c *cluster) except(members ...int) []int {
	return slices.DeleteFunc(c.everyMember(), func(i int) bool { return slices.Contains(members, i) })
}

// start starts the members, and does not wait for them.
func (c *cluster) start(members ...int) {
	c.t.Helper()
	for _, i := range members {
		c.members[i] = startProcess(c.t, c.serveCommand(i))
		if c.network != nil {
			c.network.setPID(c.nodes[i], c.members[i].cmd.Process.Pid)
		}
	}
}

func (c *cluster) serveCommand(i int) *exec.Cmd {
	if path, ok := c.binaries[i]; ok {
		return commandOf(c.t, path, c.serveArgs(i)...)
	}
	if c.program != nil {
		return c.program(c.t, c.serveArgs(i)...)
	}
	return commandOf(c.t, binary(c.t), c.serveArgs(i)...)
}

func (c *cluster) serveArgs(i int) []string {
	name := c.nodes[i]
	args := []string{"serve", "--name", name, "--listen", c.listen[i]}
	if c.network != nil {
		args = append(args, "--advertise", c.addrs[i])
	}
	if c.sites != nil {
		args = append(args, "--site", c.sites[i])
	}
	args = append(args, c.discoveryFlags(i)...)

	if c.dataDir != "" {
		args = append(args, "--data-dir", c.data(i))
	}
	if c.adminSockets {
		args = append(args, "--admin-socket", c.socket(i))
	}

	if c.memberCert != nil {
		args = append(args, c.memberCert(name).flags()...)
	}
	if c.policy != "" {
		args = append(args, "--policy", c.policy)
	}

	if c.electionTimeout != 0 {
		args = append(args, "--election-timeout", c.electionTimeout.String())
	}
	if c.rebootstrapAfter != 0 {
		args = append(args, "--rebootstrap-after", c.rebootstrapAfter.String())
	}
	return slices.Concat(args, c.flags, c.memberFlags[name])
}

// discoveryFlags returns the flags with which a member finds or bootstraps its cluster.
func (c *cluster) discoveryFlags(i int) []string {
	switch {
	case c.stores != nil:
		return c.stores
	case c.arbiterProxies != nil:
		return c.arbiter.via(c.arbiterProxies[i]).flags()
	case c.hasArbiter():
		return c.arbiter.flags()
	case c.size == 1:
		return []string{"--bootstrap"}
	default:
		return []string{"--join", c.all(), "--bootstrap"}
	}
}

// stop sends SIGTERM to a member and returns its exit code. It fails the test on timeout.
func (c *cluster) stop(i int, timeout time.Duration) int {
	c.t.Helper()
	c.signal(syscall.SIGTERM, i)
	return c.members[i].wait(timeout)
}

// restart stops a member and starts it again. It returns the exit code of the old process.
func (c *cluster) restart(i int, timeout time.Duration) int {
	c.t.Helper()
	code := c.stop(i, timeout)
	c.start(i)
	return code
}

// kill kills the members at the same time, and waits until they have exited.
func (c *cluster) kill(members ...int) {
	c.t.Helper()
	c.signal(syscall.SIGKILL, members...)
	for _, i := range members {
		c.members[i].wait(c.waitTimeout)
	}
}

// failBack asks a member for Raft mode, as an operator would. An automatic failback would first wait
// for the leader to prove stable. It needs the option adminSockets.
func (c *cluster) failBack(i int) {
	c.t.Helper()
	eventually(c.t, c.waitTimeout, "an operator's failback succeeds", func() bool {
		return command(c.t, "authority", "failover", "--to", "raft", "--admin-socket", c.socket(i)).code == 0
	})
}

// pause suspends the members. Their connections stay open, so their peers see only silence.
func (c *cluster) pause(members ...int) {
	c.t.Helper()
	c.signal(syscall.SIGSTOP, members...)
}

// resume undoes pause.
func (c *cluster) resume(members ...int) {
	c.t.Helper()
	c.signal(syscall.SIGCONT, members...)
}

func (c *cluster) signal(sig syscall.Signal, members ...int) {
	c.t.Helper()
	for _, i := range members {
		c.members[i].signal(sig)
	}
}

// checkAlive fails the test if a member has exited.
func (c *cluster) checkAlive() {
	c.t.Helper()
	for _, m := range c.members {
		if m.exited() {
			c.t.Errorf("coordd %v exited: %v", m.args, m.cmd.ProcessState)
		}
	}
}

// command runs a client command against all members, and waits for it to exit.
func (c *cluster) command(args ...string) result {
	c.t.Helper()
	return command(c.t, c.clientArgs(c.nodes, args...)...)
}

// launch is like command, but does not wait.
func (c *cluster) launch(args ...string) *process {
	c.t.Helper()
	return launch(c.t, c.clientArgs(c.nodes, args...)...)
}

// clientArgs adds the flags with which a command reaches the named members. They go before "--",
// or at the end if args has none.
func (c *cluster) clientArgs(nodes []string, args ...string) []string {
	flags := []string{"--addr", c.addrsOf(nodes)}
	if c.client != (certFiles{}) {
		flags = append(flags, c.client.flags()...)
	}

	end := slices.Index(args, "--")
	if end < 0 {
		end = len(args)
	}
	return slices.Concat(args[:end], flags, args[end:])
}
