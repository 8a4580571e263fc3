package main

import (
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/leases/clock"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// wantChanges checks the authority history.
func (q *quartet) changed(want ...authority.Reason) {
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
func TestArbitratedSplit(t *testing.T) {
	eachStore(t, func(t *testing.T, at table) {
		q := newQuartet(t, at)
		q.reform = time.Minute // never, in this test
		q.begin()
		_, before := q.leader()
		b := newBusy(q)
		b.grantsAnew("the cluster serves")

		q.network.part(atEast, atWest...)
		q.network.part(q.nodes, theArbiter)
		cut := clock.System().Now()
		b.goOn(time.Second)
		if granted := b.grantsBetween(cut, clock.System().Now()); len(granted) > 0 {
			t.Errorf("got grant %v without a quorum or the arbiter", granted[0])
		}
		q.network.mend()
		q.whole("after healing")
		b.grantsAnew("leases are granted as before")
		b.keeps("after a short total partition")

		q.network.part(atEast, atWest...)
		q.network.part(atWest, theArbiter)
		q.fallsBack(atEast...)
		q.graceEnds(atEast...)
		b.grantsAnew("the site that reaches the arbiter grants leases")
		for i, name := range q.nodes {
			if c := q.view(i); slices.Contains(atWest, name) && c.GetServing() {
				t.Errorf("isolated node %s serves: %v", name, c)
			}
		}
		q.network.join(atWest, theArbiter)
		q.graceEnds(q.nodes...)
		b.grantsAnew("both sites grant leases")
		b.keeps("in fallback")

		q.network.mend()
		if _, after := q.whole("after healing"); after.GetAuthority().GetGroup() != before.GetAuthority().GetGroup() {
			t.Errorf("got group %v, want still %v", after.GetAuthority(), before.GetAuthority())
		}
		b.grantsAnew("the leader grants leases")
		b.goOn(time.Second)
		q.unharmed()
		b.home(q)
		q.changed(authority.Bootstrap, authority.Imported, authority.Takeover, authority.Failback, authority.Imported)
	})
}

// One site forms a new Raft group. The other stops serving although it reaches the arbiter, and
// joins the group after healing.
func TestArbitratedLongSplit(t *testing.T) {
	eachStore(t, func(t *testing.T, at table) {
		q := newQuartet(t, at)
		q.raced = true
		q.begin()
		b := newBusy(q)
		b.grantsAnew("the cluster serves")

		q.network.part(atEast, atWest...)
		q.fallsBack(q.nodes...)
		b.keeps("after the takeover")
		leader, _ := q.leads("a site has formed a group")
		b.grantsAnew("its leader grants leases")
		site, other := atEast, atWest
		if slices.Contains(atWest, q.nodes[leader]) {
			site, other = atWest, atEast
		}
		q.until("the leader's site has joined", []string{q.nodes[leader]}, func(c *coorddv1.ClusterStatus) bool {
			return len(c.GetMembers()) == len(site)
		})
		for _, name := range other {
			if c := q.view(slices.Index(q.nodes, name)); c.GetServing() {
				t.Errorf("%s serves while disconnected from the leader: %v", name, c)
			}
		}

		q.network.mend()
		q.whole("after healing")
		b.grantsAnew("the leader grants leases")
		b.goOn(time.Second)
		q.unharmed()
		b.home(q)
		q.changed(authority.Bootstrap, authority.Imported, authority.Takeover, authority.Failback, authority.Imported)
	})
}

// Three of four nodes lose their state. When they return, the cluster must rebootstrap.
func TestArbitratedMajorityLost(t *testing.T) {
	eachStore(t, func(t *testing.T, at table) {
		q := newQuartet(t, at).begin()
		b := newBusy(q)
		b.grantsAnew("the cluster serves")

		leader, _ := q.leads("the cluster serves")
		left := (leader + 1) % len(q.nodes)
		lost := slices.DeleteFunc([]int{0, 1, 2, 3}, func(i int) bool { return i == left })
		q.kill(lost...)
		q.fallsBack(q.nodes[left])
		b.keeps("after the takeover")
		q.graceEnds(q.nodes[left])
		b.grantsAnew("the survivor grants leases")

		q.start(lost...)
		q.whole("after the rebootstrap")
		b.grantsAnew("the leader grants leases")
		b.goOn(time.Second)
		q.unharmed()
		b.home(q)
		q.changed(authority.Bootstrap, authority.Imported, authority.Takeover, authority.Failback, authority.Imported)
	})
}

func TestArbitratedAllLost(t *testing.T) {
	eachStore(t, func(t *testing.T, at table) {
		q := newQuartet(t, at).begin()
		b := newBusy(q)
		b.grantsAnew("the cluster serves")

		q.kill(0, 1, 2, 3)
		q.start(0, 1, 2, 3)
		q.fallsBack(q.nodes...)
		b.keeps("after the takeover")
		q.whole("after the rebootstrap")
		b.grantsAnew("the leader grants leases")
		b.goOn(time.Second)
		q.unharmed()
		b.home(q)
		q.changed(authority.Bootstrap, authority.Imported, authority.Takeover, authority.Failback, authority.Imported)
	})
}

func TestArbitratedArbiterLost(t *testing.T) {
	eachStore(t, func(t *testing.T, at table) {
		q := newQuartet(t, at)
		q.elect = time.Second // avoid elections: a new leader would need the arbiter
		q.begin()
		b := newBusy(q)
		b.grantsAnew("the cluster serves")
		_, before := q.leads("the cluster serves")
		calm := clock.System().Now()
		b.goOn(2 * time.Second)
		usual := b.pause(calm)

		cut := clock.System().Now()
		q.network.part(q.nodes, theArbiter)
		q.until("promises keep the window open", []string{before.GetLeader()}, func(c *coorddv1.ClusterStatus) bool {
			return c.GetServing() && c.GetAuthority().GetWindowBy() == string(authority.ByUnanimity)
		})
		b.goOn(3 * arbitratedLease)
		_, during := q.leads("still")
		if during.GetTerm() != before.GetTerm() || during.GetAuthority().GetWindowBy() != string(authority.ByUnanimity) {
			t.Errorf("got %v, want the leader of term %d by unanimity", during, before.GetTerm())
		}
		q.network.mend()
		q.until("the arbiter keeps the window open", []string{before.GetLeader()}, func(c *coorddv1.ClusterStatus) bool {
			return c.GetServing() && c.GetAuthority().GetWindowBy() == string(authority.ByArbiter)
		})
		paused := b.pause(cut)
		t.Logf("the longest time without a grant: %v without the arbiter, %v before", paused, usual)
		if paused > max(time.Second, 3*usual) {
			t.Errorf("grants paused for %v, want at most 1s", paused)
		}
		b.goOn(time.Second)
		if _, after := q.whole("the arbiter is back"); after.GetTerm() != before.GetTerm() {
			t.Errorf("got term %d, want still %d", after.GetTerm(), before.GetTerm())
		}
		q.unharmed()
		b.home(q)
		q.changed(authority.Bootstrap, authority.Imported)
	})
}

// One leader is killed. The next is suspended beyond its window and must not act as leader when it
// resumes.
func TestArbitratedLeaderLost(t *testing.T) {
	eachStore(t, func(t *testing.T, at table) {
		q := newQuartet(t, at).begin()
		b := newBusy(q)
		b.grantsAnew("the cluster serves")

		killed, _ := q.leads("the cluster serves")
		q.kill(killed)
		q.leads("after the leader was killed", killed)
		b.grantsAnew("the next leader grants leases")
		q.start(killed)
		stopped, before := q.whole("the killed one is back")

		q.members[stopped].signal(syscall.SIGSTOP)
		_, after := q.leads("after the leader was stopped", stopped)
		b.grantsAnew("the third leader grants leases")
		b.goOn(2 * arbitratedLease)
		q.members[stopped].signal(syscall.SIGCONT)
		if c := q.view(stopped); c.GetTerm() <= before.GetTerm() && c.GetAuthority().GetWindowLeftMs() > 0 {
			t.Errorf("got %v, want a closed window on the resumed node", c)
		}
		if after.GetTerm() <= before.GetTerm() {
			t.Errorf("got term %d after %d", after.GetTerm(), before.GetTerm())
		}
		q.whole("the stopped one is back")
		b.grantsAnew("grants resume")
		q.unharmed()
		b.home(q)
		q.changed(authority.Bootstrap, authority.Imported)
	})
}
