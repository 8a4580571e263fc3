package e2e

import (
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/elapse"
	"github.com/coordd/coordd/leases/clock"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// changes returns the reasons in the authority history, without consecutive duplicates.
func (q *cluster) changes() (reasons []string) {
	q.t.Helper()
	for i := range q.nodes {
		if c := q.status(i); c != nil {
			for _, change := range c.GetAuthority().GetHistory() {
				reasons = append(reasons, change.GetReason())
			}
			return slices.Compact(reasons)
		}
	}
	q.t.Fatal("no node responds")
	return nil
}

// wantChanges checks the authority history.
func (q *cluster) wantChanges(want ...authority.Reason) {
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

// Nothing is granted while neither site has a quorum or reaches the arbiter. This needs a cluster of its
// own, because a second split would make the quorum unstable.
func testShortTotalPartitionPausesGrants(t *testing.T) {
	config := twoSites(t, arbiterTable(t, quickSettings...))
	config.rebootstrapAfter = time.Minute // never, in this test
	q := startCluster(t, config)
	b := startFencedWorkload(q)
	b.waitGrants("the cluster serves")

	q.network.partition(eastNodes, westNodes...)
	q.network.partition(q.nodes, theArbiter)
	cut := clock.System().Now()
	elapse.For(time.Second, "nothing must be granted during the partition")
	if granted := b.grantsBetween(cut, clock.System().Now()); len(granted) > 0 {
		t.Errorf("got grant %v without a quorum or the arbiter", granted[0])
	}
	q.network.heal()
	q.waitHealthy("after healing")
	b.waitGrants("leases are granted as before")
	b.requireLongLivedHolder("after a short total partition")

	q.checkAlive()
	b.finish(q)
}

// Neither site has a quorum, and the one that reaches the arbiter takes over. After healing, the
// original Raft group resumes without an operator.
func testSiteSplitFailsOverAndBack(t *testing.T) {
	at := arbiterTable(t, quickSettings...)
	config := twoSites(t, at)
	config.rebootstrapAfter = time.Minute // never, in this test
	q := startCluster(t, config)
	_, before := q.leader()
	b := startFencedWorkload(q)
	b.waitGrants("the cluster serves")

	q.network.partition(eastNodes, westNodes...)
	q.network.partition(westNodes, theArbiter)
	q.waitFallback(eastNodes...)
	q.waitGraceEnd(eastNodes...)
	b.waitGrants("the site that reaches the arbiter grants leases")
	for i, name := range q.nodes {
		if c := q.status(i); slices.Contains(westNodes, name) && c.GetServing() {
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
	elapse.For(time.Second, "the history needs load after the failback")
	q.checkAlive()
	b.finish(q)
	q.wantChanges(authority.Bootstrap, authority.Imported, authority.Takeover, authority.Failback, authority.Imported)
}

// Both sites serve until an operator makes one form a new Raft group. The other then stops serving
// although it reaches the arbiter, and joins the group after healing.
func testLongSiteSplitNeedsForce(t *testing.T) {
	at := arbiterTable(t, quickSettings...)
	config := twoSites(t, at)
	config.program = soakRaceCommand
	config.electionTimeout = 2 * testElection // a group of two loses its leader whenever either is slow
	q := startCluster(t, config)
	b := startFencedWorkload(q)
	b.waitGrants("the cluster serves")

	q.network.partition(eastNodes, westNodes...)
	q.waitFallback(q.nodes...)
	b.requireLongLivedHolder("after the takeover")
	elapse.For(2*testRebootstrap, "neither site must form a group by itself")
	q.waitGraceEnd(q.nodes...)
	b.waitGrants("the sites still grant leases")
	if got := command(t, "authority", "failover", "--to", "raft", "--force",
		"--admin-socket", q.socket(0)); got.code != 0 {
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
		if c := q.status(slices.Index(q.nodes, name)); c.GetServing() {
			t.Errorf("%s serves while disconnected from the leader: %v", name, c)
		}
	}

	q.network.heal()
	q.waitHealthy("after healing")
	b.waitGrants("the leader grants leases")
	elapse.For(time.Second, "the history needs load after the failback")
	q.checkAlive()
	b.finish(q)
	q.wantChanges(authority.Bootstrap, authority.Imported, authority.Takeover, authority.Failback, authority.Imported)
}
