package e2e

import (
	"encoding/json"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/drillcmd"
	"github.com/coordd/coordd/internal/testing/tier"
)

// startStaging starts an in-memory cluster of three, with --enable-drills on the named members.
func startStaging(t *testing.T, drilled ...string) *cluster {
	t.Helper()
	at, _ := emptyTable(t, quickSettings...)
	config := clusterConfig{
		size: 3, arbiter: at, electionTimeout: testElection, rebootstrapAfter: testRebootstrap,
		memberFlags: map[string][]string{}, program: soakRaceCommand,
	}
	for _, name := range drilled {
		config.memberFlags[name] = []string{"--enable-drills"}
	}

	c := startCluster(t, config)
	waitAllServing(c)
	return c
}

// waitAllServing waits until coordd status reports a serving cluster with three voters at every
// address.
func waitAllServing(c *cluster) {
	c.t.Helper()
	for i, addr := range c.addrs {
		eventually(c.t, changeTimeout, c.name(i)+" reports a serving cluster with three voters", func() bool {
			view, ok := clusterStatus(c.t, addr)
			return ok && voters(view) == 3
		})
	}
}

func runDrills(t *testing.T, addr string, names ...string) (view drillcmd.DrillView, got result) {
	t.Helper()
	got = command(t, append([]string{"drill", "run", "--cluster", addr, "--seed", "1", "-o", "json"}, names...)...)
	if got.stdout != "" {
		if err := json.Unmarshal([]byte(got.stdout), &view); err != nil {
			t.Fatalf("%v in %s", err, got.stdout)
		}
	}
	return view, got
}

func TestEnableDrillsNeedsTLS(t *testing.T) {
	line := []string{
		"serve", "--check", "--name", "n1", "--data-dir", t.TempDir(), "--bootstrap", "--enable-drills",
		"--insecure", "--listen",
	}
	if got := inProcess(t, append(line, "127.0.0.1:1")...); got != validConfig {
		t.Errorf("on loopback: got %+v, want success", got)
	}
	wantFailure(t, inProcess(t, append(line, "10.0.0.1:1")...), cli.ExitUsage, "--enable-drills requires TLS")
	pki := newCertAuthority(t).issue("node")
	if got := inProcess(t, append(line, "10.0.0.1:1", "--advertise", "127.0.0.1:1", "--cert", pki.cert,
		"--key", pki.key, "--ca", pki.ca)...); got != validConfig {
		t.Errorf("with TLS: got %+v, want success", got)
	}
}

func TestStagingClusterRecoversFromDrills(t *testing.T) {
	integration(t, heavy)
	c := startStaging(t, "n1", "n2", "n3")
	if text := command(t, "status", "--addr", c.addrs[0]); !strings.Contains(text.stdout, "DRILLS") ||
		!strings.Contains(c.members[0].out.String(), "DRILLS: coordd drill can") {
		t.Errorf("got %+v, want a warning that drills are enabled", text)
	}
	view, got := runDrills(t, c.addrs[0], "leader-killed", "arbiter-out", "partition-arbiter-majority", "planned")
	if got.code != 0 || !view.OK || len(view.Drills) != 4 || view.Skipped != nil {
		t.Errorf("got code %d and %q, want all drills to pass", got.code, got.stderr)
	}
	for _, s := range view.Drills {
		checkDrill(t, s)
	}
	waitAllServing(c)
	for i, m := range c.members {
		if got := c.stop(i, 15*time.Second); got != 0 {
			t.Errorf("%v: got code %d after a SIGTERM, want 0", m.args, got)
		}
	}
}

func TestStagingDrillNeedsAllMembers(t *testing.T) {
	integration(t, light)
	c := startStaging(t, "n1", "n2")
	if _, got := runDrills(t, c.addrs[0], "arbiter-out"); got.code != cli.ExitUsage ||
		!strings.Contains(got.stderr, "n3 at "+c.addrs[2]) || !strings.Contains(got.stderr, "--enable-drills") {
		t.Errorf("got %+v, want code %d because n3 has drills disabled", got, cli.ExitUsage)
	}
	c.kill(2)
	if _, got := runDrills(t, c.addrs[0], "arbiter-out"); got.code != cli.ExitUnavailable ||
		!strings.Contains(got.stderr, "n3 at "+c.addrs[2]) {
		t.Errorf("got %+v, want code %d because n3 is down", got, cli.ExitUnavailable)
	}
	for _, m := range c.members[:2] {
		if text := m.out.String(); strings.Contains(text, "DRILL: ") {
			t.Errorf("a fault was injected:\n%s", text)
		}
	}
}

func TestFaultsExpireWhenDrillIsKilled(t *testing.T) {
	integration(t, light)
	c := startStaging(t, "n1", "n2", "n3")
	for _, name := range []string{"quorum-lost", "clock-drift"} {
		if _, got := runDrills(t, c.addrs[0], name); got.code != cli.ExitUsage ||
			!strings.Contains(got.stderr, "drill "+name+" cannot run on this cluster: ") {
			t.Errorf("got %+v, want code %d and the reason", got, cli.ExitUsage)
		}
	}
	drill := startProcess(t, soakRaceCommand(t, "drill", "run", "partition-arbiter-minority", "--cluster", c.addrs[0],
		"--seed", "1"))
	for _, m := range c.members {
		m.waitOutput("DRILL: faults", 30*time.Second)
	}
	drill.signal(syscall.SIGKILL)
	for _, m := range c.members {
		m.waitOutput("DRILL: faults expired", 40*time.Second)
	}
	waitAllServing(c)
}

// startTwoSiteStaging starts two members at each of two sites, with three stores, and returns an address.
func startTwoSiteStaging(t *testing.T) string {
	t.Helper()
	at, _ := emptyTable(t)
	var stores []string
	for _, site := range []string{"a", "b", "c"} {
		stores = append(stores, "--arbiter", at.url()+"&prefix="+site+"&site="+site)
	}
	id := initArbiter(t, binary(t), append(stores, quickSettings...)...)
	c := newCluster(t, clusterConfig{
		size: 4, nodes: []string{"a1", "a2", "b1", "b2"}, sites: []string{"a", "a", "b", "b"},
		stores: append(stores, "--arbiter-id", id), electionTimeout: testElection, rebootstrapAfter: testRebootstrap,
		flags: []string{"--enable-drills"}, program: soakRaceCommand,
	})
	c.start(0, 1, 2, 3)

	addr := c.addrs[0]
	eventually(t, changeTimeout, "four voters have drills enabled", func() bool {
		view, ok := clusterStatus(t, addr)
		return ok && voters(view) == 4 &&
			strings.Contains(command(t, "status", "--addr", addr).stdout, "restart a1, a2, b1, b2")
	})

	return addr
}

// A cluster remembers lost quorums and takeovers, which must not change the outcome of the next drill.
func TestDrillsPassBackToBackOnStaging(t *testing.T) {
	tier.Require(t, tier.Soak)

	wantPass := func(t *testing.T, addr string, names ...string) {
		view, got := runDrills(t, addr, names...)
		if got.code != 0 || !view.OK {
			t.Errorf("got code %d and %q, want all drills to pass", got.code, got.stderr)
		}

		for _, s := range view.Drills {
			checkDrill(t, s)
		}
	}

	t.Run("even sites", func(t *testing.T) { wantPass(t, startTwoSiteStaging(t), "all") })
	t.Run("uneven sites", func(t *testing.T) {
		c := startStaging(t, "n1", "n2", "n3")
		wantPass(t, c.addrs[0], "link-flapping", "partition-arbiter-majority")
	})
}

func TestCloudLostOnStaging(t *testing.T) {
	integration(t, heavy)
	addr := startTwoSiteStaging(t)

	view, got := runDrills(t, addr, "cloud-lost")
	if len(view.Drills) != 1 {
		t.Fatalf("got %+v", got)
	}
	checkDrill(t, view.Drills[0])
	if s := view.Drills[0]; len(s.Rounds[0].Timeline.Faults) != 3 || len(s.Verdicts) != 5 {
		t.Errorf("got %+v and %+v, want three lost sites and a scheduled job", s.Phases, s.Verdicts)
	}
	if got := command(t, "job", "list", "--addr", addr); got.code != 0 || strings.Contains(got.stdout, "drill") {
		t.Errorf("got %+v, want no job", got)
	}
}
