package e2e

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/node"
)

// newCgroup creates a CPU cgroup below parent, or at the top. It writes one setting, for version 1 or 2.
func newCgroup(t *testing.T, parent, v1, v2 string, value int) string {
	root, file := "/sys/fs/cgroup/cpu", v1
	if _, err := os.Stat(filepath.Join(root, file)); err != nil {
		root, file = "/sys/fs/cgroup", v2
		if parent != "" {
			noError(t, os.WriteFile(filepath.Join(parent, "cgroup.subtree_control"), []byte("+cpu"), 0))
		}
	}
	group, err := os.MkdirTemp(cmp.Or(parent, root), "coordd-test-")
	if err != nil {
		t.Fatalf("cannot create a cgroup: %v; run the test as root", err)
	}
	t.Cleanup(func() { _ = os.Remove(group) })
	noError(t, os.WriteFile(filepath.Join(group, file), fmt.Append(nil, value), 0))
	return group
}

// inCgroup returns a script that runs program in group.
func inCgroup(t *testing.T, group, program string) string {
	path := filepath.Join(t.TempDir(), filepath.Base(program))
	script := fmt.Sprintf("#!/bin/sh -e\necho $$ >%s/cgroup.procs\nexec '%s' \"$@\"\n", group, program)
	noError(t, os.WriteFile(path, []byte(script), 0o700))
	return path
}

// limitCPU gives each member a CPU limit.
func limitCPU(d *cluster, cpus float64) {
	const period = 100_000 // microseconds
	for i := range d.nodes {
		d.binaries[i] = inCgroup(d.t, newCgroup(d.t, "", "cpu.cfs_quota_us", "cpu.max", int(cpus*period)), binary(d.t))
	}
}

// requestCPU gives each member a share of a machine that other programs keep busy, as on a full Kubernetes node.
func requestCPU(d *cluster, cpus float64) {
	const total = 2000
	t, share := d.t, int(total*cpus)/runtime.NumCPU()
	weighted := func(parent string, weight int) string {
		return newCgroup(t, parent, "cpu.shares", "cpu.weight", weight)
	}
	machine := weighted("", 1000)
	for i := range d.nodes {
		d.binaries[i] = inCgroup(t, weighted(machine, share), binary(t))
	}
	shell := inCgroup(t, weighted(machine, total-share*len(d.nodes)), "sh")
	for range runtime.NumCPU() {
		startProcess(t, exec.Command(shell, "-c", fmt.Sprintf("while kill -0 %d; do :; done", os.Getpid())))
	}
}

// Small members let this machine run far more clients than they can serve.
func TestNewClientsDoNotEndLeases(t *testing.T) {
	testNewClients(t, func(d *cluster, _ float64) { limitCPU(d, 0.1) }, 60, 100)
}

// Only their waiting time tells the members that they are small.
func TestNewClientsDoNotEndLeasesOnABusyMachine(t *testing.T) {
	testNewClients(t, func(d *cluster, left float64) { requestCPU(d, 0.15/left) },
		100, 0.15*node.ClientsPerCPU*5/4)
}

// restrict gets the part of the machine that the clients leave.
func testNewClients(t *testing.T, restrict func(d *cluster, left float64), minLeases, maxLeases int) {
	tier.Require(t, tier.Soak)
	if race.Enabled {
		t.Skip("the race detector multiplies the cost of a handshake")
	}
	const interval = time.Second / 30
	for name, tc := range map[string]struct {
		start func(*cluster, int) holders
		left  float64
	}{
		"go":              {goClients{interval: interval}.start, 1},
		"per site":        {goClients{interval: interval, balancers: 2}.start, 1},
		"balancer":        {goClients{interval: interval, balancers: 1}.start, 1},
		"python":          {pythonClients{interval: interval}.start, 0.5},
		"python balancer": {pythonClients{interval: interval, balancers: 1}.start, 0.5},
	} {
		t.Run(name, func(t *testing.T) {
			d := newLoadDeployment(t)
			d.binaries = map[int]string{}
			restrict(d, tc.left)
			d.start(0, 1, 2, 3)
			d.waitHealthy("bootstrap")
			leader, _ := d.waitLeader("before the clients")
			h := tc.start(d, 1500)
			h.begin()
			d.kill(leader, leader^1)
			got := h.observe()
			t.Logf("%d leases granted, %d lost, %d new connections, least validity %v",
				got.held, got.lost, got.opened, got.least)
			if got.lost > 0 {
				t.Errorf("a lease was lost with: %s", got.cause)
			}
			if got.held < minLeases || got.held > maxLeases {
				t.Errorf("want %d to %d leases", minLeases, maxLeases)
			}
		})
	}
}

func TestLaterClientsDoNotDisplaceAScheduler(t *testing.T) {
	integration(t, light)
	ca := newCertAuthority(t)
	at, _ := emptyTable(t)
	_, addr := serveTLS(t, ca.issue("n1"), at.flags("--max-clients", "2", "--bootstrap=false")...)
	f, err := pki.Client(ca.dir, "job", time.Hour)
	noError(t, err)
	start := func(script string, args ...string) *process {
		flags := certFiles{f.Cert, f.Key, f.CA}.flags()
		return launch(t, slices.Concat(args, flags, []string{"--addr", addr, "--", "sh", "-c", script})...)
	}
	const hold = "echo holding; exec sleep 100"
	start(hold, "run", "earlier", "--wait", "1m").waitOutput("holding", time.Minute)
	scheduler := start("true", "cron", "job", "* * * * * *", "--start-delay", "3s")
	scheduler.waitOutput("next is key", time.Minute)
	start(hold, "run", "later")
	scheduler.waitOutput("completed key", 30*time.Second)
}
