package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/node"
)

// limitCPU returns a program that runs coordd in a new cgroup with a CPU limit.
func limitCPU(t *testing.T, cpus float64) string {
	root, file := "/sys/fs/cgroup/cpu", "cpu.cfs_quota_us"
	if _, err := os.Stat(filepath.Join(root, file)); err != nil {
		root, file = "/sys/fs/cgroup", "cpu.max"
	}
	group, err := os.MkdirTemp(root, "coordd-test-")
	if err != nil {
		t.Fatalf("cannot create a cgroup: %v; run the test as root", err)
	}
	t.Cleanup(func() { _ = os.Remove(group) })
	const period = 100_000 // microseconds
	noError(t, os.WriteFile(filepath.Join(group, file), fmt.Append(nil, int(cpus*period)), 0))
	path := filepath.Join(t.TempDir(), "coordd")
	script := fmt.Sprintf("#!/bin/sh -e\necho $$ >%s/cgroup.procs\nexec '%s' \"$@\"\n", group, binary(t))
	noError(t, os.WriteFile(path, []byte(script), 0o700))
	return path
}

// Small members let this machine run far more clients than they can serve.
func TestNewClientsDoNotEndLeases(t *testing.T) {
	tier.Require(t, tier.Soak)
	if race.Enabled {
		t.Skip("the race detector multiplies the cost of a handshake")
	}
	const cpus, interval = 0.1, time.Second / 30
	const limit = int(cpus * node.ClientsPerCPU)
	for name, start := range map[string]func(*deployment, int) holders{
		"go":              goClients{interval: interval}.start,
		"python balancer": pythonClients{interval: interval, balancers: 1}.start,
		"per site":        goClients{interval: interval, balancers: 2}.start,
		"balancer":        goClients{interval: interval, balancers: 1}.start,
		"python":          pythonClients{interval: interval}.start,
	} {
		t.Run(name, func(t *testing.T) {
			d := newLoadDeployment(t)
			d.binaries = map[int]string{}
			for i := range d.nodes {
				d.binaries[i] = limitCPU(t, cpus)
			}
			d.startAll()
			leader, _ := d.waitLeader("before the clients")
			h := start(d, 1500)
			h.begin()
			d.kill(leader, leader^1)
			got := h.observe()
			t.Logf("%d leases granted, %d lost, least validity %v", got.held, got.lost, got.least)
			if got.lost > 0 {
				t.Errorf("a lease was lost with: %s", got.cause)
			}
			if got.held < limit/2 || got.held > limit*5/4 {
				t.Errorf("want about %d leases", limit)
			}
		})
	}
}

func TestLaterClientsDoNotDisplaceAScheduler(t *testing.T) {
	integration(t, light)
	ca := newCertAuthority(t)
	at, _ := emptyTable(t)
	_, addr := serveTLS(t, ca.issue("n1"), "--max-clients", "2",
		"--bootstrap=false", "--arbiter", "dynamodb", "--arbiter-endpoint", at.endpoint)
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
