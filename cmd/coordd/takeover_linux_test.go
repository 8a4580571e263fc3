package main

import (
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases/clock"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// wantChanges checks the authority history.
func (q *twoSites) wantChanges(want ...authority.Reason) {
	q.t.Helper()
	got := q.changes()
	text := make([]string, len(want))
	for i, w := range want {
		text[i] = string(w)
	}
	if !slices.Equal(got, text) {
		q.t.Errorf("got authority changes %q, want %q", got, text)
	}
}

// Neither site has a quorum. Nothing is granted until one reaches the arbiter and takes over. After
// healing, the original Raft group resumes.
func testSiteSplitFailsOverAndBack(t *testing.T) {
	at := arbiterTable(t, quickSettings...)
	q := newTwoSites(t, at)
	q.rebootstrapAfter = time.Minute // never, in this test
	q.startAll()
	_, before := q.leader()
	b := startFencedWorkload(q)
	b.waitGrants("the cluster serves")

	q.network.partition(eastNodes, westNodes...)
	q.network.partition(q.nodes, theArbiter)
	cut := clock.System().Now()
	b.runFor(time.Second)
	if granted := b.grantsBetween(cut, clock.System().Now()); len(granted) > 0 {
		t.Errorf("got grant %v without a quorum or the arbiter", granted[0])
	}
	q.network.heal()
	q.waitHealthy("after healing")
	b.waitGrants("leases are granted as before")
	b.requireLongLivedHolder("after a short total partition")

	q.network.partition(eastNodes, westNodes...)
	q.network.partition(westNodes, theArbiter)
	q.waitFallback(eastNodes...)
	q.waitGraceEnd(eastNodes...)
	b.waitGrants("the site that reaches the arbiter grants leases")
	for i, name := range q.nodes {
		if c := q.view(i); slices.Contains(westNodes, name) && c.GetServing() {
			t.Errorf("isolated node %s serves: %v", name, c)
		}
	}
	q.network.join(westNodes, theArbiter)
	q.waitGraceEnd(q.nodes...)
	b.waitGrants("both sites grant leases")
	b.requireLongLivedHolder("in fallback")

	q.network.heal()
	if _, after := q.waitHealthy("after healing"); after.GetAuthority().GetGroup() != before.GetAuthority().GetGroup() {
		t.Errorf("got group %v, want still %v", after.GetAuthority(), before.GetAuthority())
	}
	b.waitGrants("the leader grants leases")
	b.runFor(time.Second)
	q.checkAlive()
	b.finish(q)
	q.wantChanges(authority.Bootstrap, authority.Imported, authority.Takeover, authority.Failback, authority.Imported)
}

// Both sites serve until an operator makes one form a new Raft group. The other then stops serving
// although it reaches the arbiter, and joins the group after healing.
func testLongSiteSplitNeedsForce(t *testing.T) {
	at := arbiterTable(t, quickSettings...)
	q := newTwoSites(t, at)
	q.raceDetector = true
	q.electionTimeout = 2 * testElection // a group of two loses its leader whenever either is slow
	q.startAll()
	b := startFencedWorkload(q)
	b.waitGrants("the cluster serves")

	q.network.partition(eastNodes, westNodes...)
	q.waitFallback(q.nodes...)
	b.requireLongLivedHolder("after the takeover")
	b.runFor(2 * testRebootstrap)
	q.waitGraceEnd(q.nodes...)
	b.waitGrants("the sites still grant leases")
	if got := command(t, "failover", "--to", "raft", "--force", "--admin-socket", q.socket(0)); got.code != 0 {
		t.Fatalf("forced failback: %+v", got)
	}
	leader, _ := q.waitLeader("a site has formed a group")
	b.waitGrants("its leader grants leases")
	site, other := eastNodes, westNodes
	if slices.Contains(westNodes, q.nodes[leader]) {
		site, other = westNodes, eastNodes
	}
	q.waitFor("the leader's site has joined", []string{q.nodes[leader]}, func(c *coorddv1.ClusterStatus) bool {
		return len(slices.DeleteFunc(slices.Clone(c.GetMembers()), (*coorddv1.Member).GetExcluded)) == len(site)
	})
	for _, name := range other {
		if c := q.view(slices.Index(q.nodes, name)); c.GetServing() {
			t.Errorf("%s serves while disconnected from the leader: %v", name, c)
		}
	}

	q.network.heal()
	q.waitHealthy("after healing")
	b.waitGrants("the leader grants leases")
	b.runFor(time.Second)
	q.checkAlive()
	b.finish(q)
	q.wantChanges(authority.Bootstrap, authority.Imported, authority.Takeover, authority.Failback, authority.Imported)
}

// Three of four nodes lose their state. When they return, the cluster must rebootstrap.
func testLeasesSurviveLossOfMajority(t *testing.T) {
	at := arbiterTable(t, quickSettings...)
	q := newTwoSites(t, at).startAll()
	b := startFencedWorkload(q)
	b.waitGrants("the cluster serves")

	leader, _ := q.waitLeader("the cluster serves")
	left := (leader + 1) % len(q.nodes)
	lost := slices.DeleteFunc([]int{0, 1, 2, 3}, func(i int) bool { return i == left })
	q.kill(lost...)
	q.waitFallback(q.nodes[left])
	b.requireLongLivedHolder("after the takeover")
	q.waitGraceEnd(q.nodes[left])
	b.waitGrants("the survivor grants leases")

	q.start(lost...)
	q.waitHealthy("after the rebootstrap")
	b.waitGrants("the leader grants leases")
	b.runFor(time.Second)
	q.checkAlive()
	b.finish(q)
	q.wantChanges(authority.Bootstrap, authority.Imported, authority.Takeover, authority.Failback, authority.Imported)
}

func testLeasesSurviveLossOfAllNodes(t *testing.T) {
	at := arbiterTable(t, quickSettings...)
	q := newTwoSites(t, at).startAll()
	b := startFencedWorkload(q)
	b.waitGrants("the cluster serves")

	q.kill(0, 1, 2, 3)
	q.start(0, 1, 2, 3)
	q.waitFallback(q.nodes...)
	b.requireLongLivedHolder("after the takeover")
	q.waitHealthy("after the rebootstrap")
	b.waitGrants("the leader grants leases")
	b.runFor(time.Second)
	q.checkAlive()
	b.finish(q)
	q.wantChanges(authority.Bootstrap, authority.Imported, authority.Takeover, authority.Failback, authority.Imported)
}

func testLeaderServesDuringArbiterOutage(t *testing.T) {
	at := arbiterTable(t, quickSettings...)
	q := newTwoSites(t, at)
	q.electionTimeout = time.Second // avoid elections, which interrupt grants
	q.startAll()
	b := startFencedWorkload(q)
	b.waitGrants("the cluster serves")
	_, before := q.waitLeader("the cluster serves")
	baselineStart := clock.System().Now()
	b.runFor(2 * time.Second)
	usual := b.pause(baselineStart)

	cut := clock.System().Now()
	q.network.partition(q.nodes, theArbiter)
	q.waitFor("promises keep the window open", []string{before.GetLeader()}, func(c *coorddv1.ClusterStatus) bool {
		return c.GetServing() && c.GetAuthority().GetWindowSource() == string(authority.ByUnanimity)
	})
	b.runFor(3 * testAuthorityLease)
	_, during := q.waitLeader("still")
	if during.GetTerm() != before.GetTerm() ||
		during.GetAuthority().GetWindowSource() != string(authority.ByUnanimity) {
		t.Errorf("got %v, want the leader of term %d by unanimity", during, before.GetTerm())
	}
	q.network.heal()
	q.waitFor("the arbiter keeps the window open", []string{before.GetLeader()}, func(c *coorddv1.ClusterStatus) bool {
		return c.GetServing() && c.GetAuthority().GetWindowSource() == string(authority.ByArbiter)
	})
	paused := b.pause(cut)
	t.Logf("the longest time without a grant: %v without the arbiter, %v before", paused, usual)
	if paused > max(time.Second, 3*usual) {
		t.Errorf("grants paused for %v, want at most 1s", paused)
	}
	b.runFor(time.Second)
	if _, after := q.waitHealthy("the arbiter is back"); after.GetTerm() != before.GetTerm() {
		t.Errorf("got term %d, want still %d", after.GetTerm(), before.GetTerm())
	}
	q.checkAlive()
	b.finish(q)
	q.wantChanges(authority.Bootstrap, authority.Imported)
}

// One leader is killed. The next is suspended beyond its window and must not act as leader when it
// resumes.
func testLeaderLossNeedsNoTakeover(t *testing.T) {
	at := arbiterTable(t, quickSettings...)
	q := newTwoSites(t, at).startAll()
	b := startFencedWorkload(q)
	b.waitGrants("the cluster serves")

	killed, _ := q.waitLeader("the cluster serves")
	q.kill(killed)
	q.waitLeader("after the leader was killed", killed)
	b.waitGrants("the next leader grants leases")
	q.start(killed)
	b.runFor(testAuthorityLease) // a new leader's first windows may be shorter than an election (W10)
	stopped, before := q.waitHealthy("the killed one is back")

	q.members[stopped].signal(syscall.SIGSTOP)
	_, after := q.waitLeader("after the leader was stopped", stopped)
	b.waitGrants("the third leader grants leases")
	b.runFor(2 * testAuthorityLease)
	q.members[stopped].signal(syscall.SIGCONT)
	if c := q.view(stopped); c.GetTerm() <= before.GetTerm() && c.GetAuthority().GetWindowRemainingMs() > 0 {
		t.Errorf("got %v, want a closed window on the resumed node", c)
	}
	if after.GetTerm() <= before.GetTerm() {
		t.Errorf("got term %d after %d", after.GetTerm(), before.GetTerm())
	}
	q.waitHealthy("the stopped one is back")
	b.waitGrants("grants resume")
	q.checkAlive()
	b.finish(q)
	q.wantChanges(authority.Bootstrap, authority.Imported)
}
