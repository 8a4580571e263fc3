package topicsync

import (
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

func TestReaderBelowFloorGetsExactMissedRange(t *testing.T) {
	w := newCluster(1, rules.Set{}, topics.Limits{Messages: 5, Bytes: 1 << 20, Age: time.Hour}, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	for i := range 20 {
		w.nodes[i%2].mustPublish("t", fmt.Sprint(i), none)
		w.deliverAll()
	}
	w.check(t)
	for _, n := range w.nodes {
		for _, from := range []vclock.Context{
			none, vclock.UpTo(a.actor, 3), vclock.Dots(vclock.Dot{Actor: a.actor, Counter: 2},
				vclock.Dot{Actor: b.actor, Counter: 5}), n.log("t").floor, n.log("t").has,
		} {
			got := n.Read("t", from, 100)
			want(t, "missed", got.Missed, n.log("t").floor.Minus(from))
			want(t, "position", got.Position, from.Union(n.log("t").has))
			lacks := n.log("t").has.Minus(n.log("t").floor).Minus(from)
			want(t, "messages", uint64(len(got.Deliveries)), lacks.Count())
			want(t, "again", n.Read("t", got.Position, 100).Missed, none)
		}
	}
}

func TestMessagesDiscardedBetweenReadsAreMissed(t *testing.T) {
	w := newCluster(1, rules.Set{}, topics.Limits{Messages: 3, Bytes: 1 << 20, Age: time.Hour}, "east")
	a := w.nodes[0]
	r := a.Reader("t", none)
	want(t, "nothing", r.Read(10), Batch{})
	for i := range 3 {
		a.mustPublish("t", fmt.Sprint(i), none)
	}
	b := r.Read(1)
	want(t, "first", []any{b.texts(), b.More, b.Missed}, []any{[]string{"0"}, true, none})
	for i := range 3 {
		a.mustPublish("t", fmt.Sprint(3+i), none)
	}
	b = r.Read(10)
	want(t, "then", []any{b.texts(), b.More, b.Missed},
		[]any{[]string{"3", "4", "5"}, false, vclock.NewContext(vclock.Interval{Actor: a.actor, From: 2, To: 3})})
	want(t, "position", r.Position(), vclock.UpTo(a.actor, 6))
}

func TestRetentionEnforcesCountSizeAndAge(t *testing.T) {
	for name, c := range map[string]struct {
		limits topics.Limits
		left   int
	}{
		"count": {topics.Limits{Messages: 4, Bytes: 1 << 20, Age: time.Hour}, 4},
		"bytes": {topics.Limits{Messages: 100, Bytes: 4*(overhead+10) + 1, Age: time.Hour}, 4},
		"one":   {topics.Limits{Messages: 100, Bytes: 1, Age: time.Hour}, 1},
		"age":   {topics.Limits{Messages: 100, Bytes: 1 << 20, Age: 5 * time.Minute}, 6},
	} {
		w := newCluster(1, rules.Set{}, c.limits, "east", "west")
		for range 10 {
			w.nodes[0].mustPublish("t", "0123456789", none)
			w.deliverAll()
			w.advanceTime(time.Minute)
		}
		w.nodes[0].mustPublish("t", "0123456789", none)
		w.deliverAll()
		w.check(t)
		for _, n := range w.nodes {
			want(t, name+" at "+n.Name, len(n.contents("t")), c.left)
			want(t, name+" bytes", n.Bytes(), n.log("t").bytes)
		}
		// Age is replicated, so a restarted member does not retain a message for longer.
		w.restart(w.nodes[1], rules.Set{})
		w.quiesce()
		w.advanceTime(100 * time.Second)
		want(t, name+" at both", len(w.nodes[1].contents("t")), len(w.nodes[0].contents("t")))
	}
}

func TestRestartedMemberAdoptsFloorAndCatchesUp(t *testing.T) {
	for _, c := range []struct {
		broken rules.Set
		ok     bool
	}{{rules.Set{}, true}, {rules.Without(rules.TopicFloors), false}} {
		w := newCluster(1, c.broken, topics.Limits{Messages: 10, Bytes: 1 << 20, Age: time.Hour}, twoSites...)
		var after vclock.Context
		for i := range 50 {
			after = vclock.Dots(w.nodes[i%5].mustPublish("t", fmt.Sprint(i), after)).Union(after)
			w.deliverAll()
		}
		want := fmt.Sprint(w.nodes[0].Read("t", none, 100).texts())
		e := w.nodes[4]
		w.restart(e, c.broken)
		w.quiesce()
		w.check(t)
		b := e.Read("t", none, 100)
		got := fmt.Sprint(b.texts())
		if ok := got == want && b.Missed.Count() == 40; ok != c.ok {
			t.Errorf("%+v: got %v and missed %d, want success: %v", c.broken, got, b.Missed.Count(), c.ok)
		}
		if c.ok {
			w.checkConverged("t")
			w.checkCausal("t")
			w.check(t)
		}
	}
}

func TestCatchUpFetchesEveryRetainedMessage(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, twoSites...)
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[4]
	w.partition(func(n *node) bool { return n == e })
	var after vclock.Context
	for i := range 30 {
		after = vclock.Dots(a.mustPublish("t", fmt.Sprint(i), after)).Union(after)
	}
	w.deliverAll()
	for i, n := range w.nodes[:4] {
		n.log("t").limits.Messages = 5 + 5*i
		n.trim(n.log("t"))
	}
	w.heal(func(n *node) bool { return n == e })
	w.quiesce()
	w.check(t)
	got := e.Read("t", none, 100)
	want(t, "missed", got.Missed, w.nodes[3].log("t").floor)
	want(t, "messages", len(got.Deliveries), 20)
	want(t, "messages at a member with a lower limit", len(b.contents("t")), 10)
	w.checkCausal("t")
	w.check(t)
}

// crossedFloors returns three members. The first two have each discarded their own message and
// retain the other's. The third is partitioned.
func crossedFloors(broken rules.Set) *cluster {
	w := newCluster(1, broken, testLimits, "east", "west", "west")
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
	w.partition(func(n *node) bool { return n == e })
	w.partition(func(n *node) bool { return n == a })
	a.mustPublish("t", "x", none)
	b.mustPublish("t", "y", none)
	w.open(a, b)
	w.cut = map[[2]string]bool{{a.ID, e.ID}: true, {e.ID, a.ID}: true, {b.ID, e.ID}: true, {e.ID, b.ID}: true}
	w.deliverAll()
	for _, n := range []*node{a, b} {
		n.log("t").limits.Messages = 1
		n.trim(n.log("t")) // each drops its own
	}
	return w
}

// Both messages must reach the third member and the readers at the first two.
func TestDifferentFloorsLoseNoMessages(t *testing.T) {
	for _, c := range []struct {
		broken    rules.Set
		delivered int
	}{{rules.Set{}, 2}, {rules.Without(rules.TopicBackfill), 1}} {
		w := crossedFloors(c.broken)
		a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
		for _, n := range []*node{a, b} {
			got := n.Read("t", none, 10)
			want(t, "missed at "+n.Name, got.Missed.Count(), 2-c.delivered)
			want(t, "messages at "+n.Name, len(got.Deliveries), c.delivered)
			want(t, "position at "+n.Name, got.Position, n.log("t").has)
			want(t, "kept at "+n.Name, len(n.contents("t")), 1)
		}
		w.cut = map[[2]string]bool{}
		w.connect(e)
		w.quiesce()
		w.check(t)
		got := e.Read("t", none, 10)
		want(t, "missed", got.Missed, none)
		want(t, "messages", len(got.Deliveries), 2)
		w.advanceTime(peerTimeout)
		want(t, "backfill after expiry", a.log("t").backfill.has, none)
		w.checkConverged("t")
		w.checkCausal("t")
		w.check(t)
	}
}

// The reader blocks until the peer disconnects or times out, and then misses the message.
func TestBackfillGivesUpOnUnreachablePeer(t *testing.T) {
	for _, disconnect := range []bool{false, true} {
		w := crossedFloors(rules.Set{})
		a, b := w.nodes[0], w.nodes[1]
		d := a.Reader("t", none)
		want(t, "first read", d.Read(10), Batch{Blocked: true})
		if disconnect {
			w.close(a, b)
		} else {
			w.advanceTime(peerTimeout - time.Millisecond)
			want(t, "early", d.Read(10), Batch{Blocked: true})
			w.advanceTime(time.Millisecond)
		}
		got := d.Read(10)
		want(t, "missed", got.Missed, vclock.UpTo(a.actor, 1))
		want(t, "messages", got.texts(), []string{"y"})
		w.check(t)
	}
}

func TestReaderWaitsOnceForUnresponsivePeer(t *testing.T) {
	w := newCluster(1, rules.Set{}, topics.Limits{Messages: 5, Bytes: 1 << 20, Age: time.Hour}, "east", "west")
	a := w.nodes[0]
	publish := func() {
		for range 10 {
			a.mustPublish("t", "x", none)
		}
	}
	publish()
	d := a.Reader("t", none)
	want(t, "first read", d.Read(10), Batch{Blocked: true})
	w.advanceTime(peerTimeout)
	want(t, "missed after the timeout", d.Read(10).Missed.Count(), 5)
	publish()
	want(t, "missed without waiting again", d.Read(10).Missed.Count(), 5)
	w.check(t)
}

func TestReaderProgressesWhileFloorAdvances(t *testing.T) {
	w := newCluster(1, rules.Set{}, topics.Limits{Messages: 10, Bytes: 1 << 20, Age: time.Hour}, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	d := b.Reader("t", none)
	delivered := 0
	for range 100 {
		for range 8 {
			a.mustPublish("t", "x", none)
		}
		w.deliverAll()
		delivered += len(d.Read(8).Deliveries)
	}
	if delivered < 100 {
		t.Errorf("got %d of 800 messages, want at least 100", delivered)
	}
	w.check(t)
}

func TestBackfillEndsIfPeerDiscardedMessage(t *testing.T) {
	w := crossedFloors(rules.Set{})
	a, b := w.nodes[0], w.nodes[1]
	a.Read("t", none, 10)
	b.log("t").limits.Age = time.Second
	w.advanceTime(peerTimeout) // the backfill expires
	d := a.Reader("t", none)
	for i := 0; i < 5 && d.Read(10).Blocked; i++ {
		w.deliverAll()
	}
	want(t, "position", d.Position(), a.log("t").has)
	w.check(t)
}

func TestSkippingWaitsForDisconnectedPeer(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west", "west")
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
	w.partition(func(n *node) bool { return n == e })
	for i := range 10 {
		a.mustPublish("t", fmt.Sprint(i), none)
	}
	w.deliverAll()
	b.log("t").limits.Messages = 5
	b.trim(b.log("t"))
	w.cut = map[[2]string]bool{{a.ID, e.ID}: true, {e.ID, a.ID}: true}
	w.open(b, e)
	w.deliverAll()
	want(t, "immediately", e.Read("t", none, 100).Missed, none)
	w.advanceTime(peerTimeout - time.Millisecond)
	w.deliverAll()
	want(t, "before the timeout", e.Read("t", none, 100).Missed, none)
	w.advanceTime(time.Millisecond)
	w.deliverAll()
	got := e.Read("t", none, 100)
	want(t, "after the timeout", []any{got.Missed, len(got.Deliveries)}, []any{b.log("t").floor, 5})
	// Skipped messages never enter the log.
	w.cut = map[[2]string]bool{}
	w.open(a, e)
	w.quiesce()
	w.check(t)
	want(t, "after the partition", len(e.contents("t")), 5)
	w.checkConverged("t")
	w.check(t)
}

func TestSkippingQueriesNewlyConnectedPeer(t *testing.T) {
	w := newCluster(1, rules.Set{}, topics.Limits{Messages: 5, Bytes: 1 << 20, Age: time.Hour}, "east", "west", "west")
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
	w.partition(func(n *node) bool { return n == e })
	for i := range 10 {
		a.mustPublish("t", fmt.Sprint(i), none)
	}
	w.deliverAll()
	w.cut = map[[2]string]bool{{a.ID, e.ID}: true, {e.ID, a.ID}: true}
	w.open(b, e)
	w.deliverAll()
	want(t, "one peer disconnected", e.Read("t", none, 100).Position, none)
	w.cut = map[[2]string]bool{}
	w.open(a, e)
	w.deliverAll()
	w.check(t)
	want(t, "all peers connected", e.Read("t", none, 100).Missed, b.log("t").floor)
}

// A dot stays in After while any member might still retain its message.
func TestAfterOmitsDotsDiscardedByAll(t *testing.T) {
	w := newCluster(1, rules.Set{}, topics.Limits{Messages: 10, Bytes: 1 << 20, Age: time.Hour}, "east", "west", "west")
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
	old := a.mustPublish("t", "old", none)
	w.deliverAll()
	w.restart(a, rules.Set{})
	w.quiesce()
	newest := func() *topics.Message {
		w.quiesce()
		b.mustPublish("t", "new", b.log("t").has)
		all := b.contents("t")
		return all[len(all)-1]
	}
	want(t, "retained by all", newest().After.Has(old), true)
	e.log("t").limits.Messages = 100
	for range 20 {
		b.mustPublish("t", "more", none)
	}
	want(t, "retained by one member", newest().After.Has(old), true)
	e.log("t").limits.Messages = 10
	e.trim(e.log("t"))
	w.partition(func(n *node) bool { return n == e })
	want(t, "that member is disconnected", newest().After.Has(old), true)
	w.heal(func(n *node) bool { return n == e })
	w.quiesce()
	b.SetMembers([]peers.Member{a.Member, b.Member, e.Member, {ID: "id9"}})
	want(t, "a member never connected", newest().After.Has(old), true)
	b.SetMembers([]peers.Member{a.Member, b.Member, e.Member})
	want(t, "discarded by all", newest().After.Has(old), false)
	w.deliverAll()
	w.checkCausal("t")
	w.check(t)
}
