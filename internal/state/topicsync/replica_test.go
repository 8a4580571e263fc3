package topicsync

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// check fails the test if the simulation recorded an error.
func (w *cluster) check(t *testing.T) {
	t.Helper()
	if w.err != nil {
		t.Fatal(w.err)
	}
}

func want(t *testing.T, what string, got, want any) {
	t.Helper()
	if g, w := fmt.Sprint(got), fmt.Sprint(want); g != w {
		t.Errorf("%s: got %s, want %s", what, g, w)
	}
}

var none vclock.Context

// A reader that has only the second message must still receive the first.
func TestClientsOfOneMemberAreConcurrent(t *testing.T) {
	for _, c := range []struct {
		broken rules.Set
		order  vclock.Order
		left   []string
	}{
		{rules.Set{}, vclock.Concurrent, []string{"x"}},
		{rules.Without(rules.TopicGaps), vclock.Concurrent, nil}, // x is lost
		{rules.Without(rules.TopicDependencies), vclock.Before, []string{"x"}},
	} {
		w := newCluster(1, c.broken, testLimits, "east", "west")
		x := w.nodes[0].mustPublish("t", "x", none)
		y := w.nodes[0].mustPublish("t", "y", none)
		w.deliverAll()
		w.check(t)
		all := w.nodes[1].contents("t")
		want(t, "order", all[0].Order(all[1]), c.order)
		want(t, "concurrent", all[0].Concurrent(all[1]), c.order == vclock.Concurrent)
		want(t, "dots", []vclock.Dot{all[0].Dot, all[1].Dot}, []vclock.Dot{x, y})
		position := vclock.Dots(y) // a reader that received only y
		if !c.broken.On(rules.TopicGaps) {
			position = fillGaps(position)
		}
		want(t, "left", w.nodes[1].Read("t", position, 10).texts(), c.left)
	}
}

// After lists only the publisher's previous message.
func TestMessagesOfOnePublisherAreOrdered(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east")
	var own vclock.Context
	for n := uint64(1); n <= 3; n++ {
		r, err, _ := w.nodes[0].publish(topics.Publish{
			Topic: "t", After: own, ID: topics.ID{Publisher: [16]byte{1}, Count: n},
		}, peers.Local)
		if err != nil {
			t.Fatal(err)
		}
		own = vclock.Dots(r.Dot)
	}
	all := w.nodes[0].contents("t")
	want(t, "order", all[0].Order(all[2]), vclock.Before)
	want(t, "order", all[2].Order(all[0]), vclock.After)
	want(t, "order", all[1].Order(all[1]), vclock.Equal)
}

func TestPublishFetchesMissingDependencies(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, twoSites...)
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[4]
	w.partition(func(n *node) bool { return n == a })
	x := vclock.Dots(a.mustPublish("t", "x", none))
	w.deliverAll()
	// Only a has x, and a is unreachable.
	var got error
	b.Publish(topics.Publish{Topic: "t", Payload: []byte("y"), After: x}, nil, peers.Local, w.now.Add(time.Minute),
		func(_ peers.Receipt, err error) { got = err })
	w.deliverAll()
	var behind *peers.BehindError
	if !errors.As(got, &behind) || !errors.Is(got, peers.ErrBehind) {
		t.Fatalf("got %v, want ErrBehind", got)
	}
	want(t, "missing", behind.Missing, []string{"m0"})
	want(t, "contents", len(b.contents("t")), 0)
	want(t, "topics", len(b.Topics()), 0)

	w.heal(func(n *node) bool { return n == a })
	var receipt peers.Receipt
	got = peers.ErrBehind
	e.Publish(topics.Publish{Topic: "t", Payload: []byte("y"), After: x}, nil, peers.All, w.now.Add(time.Minute),
		func(r peers.Receipt, err error) { receipt, got = r, err })
	w.deliverAll()
	w.check(t)
	if got != nil {
		t.Fatal(got)
	}
	y := vclock.Dot{Actor: e.actor, Counter: 1}
	want(t, "receipt", receipt, peers.Receipt{Dot: y, Context: x.Union(vclock.Dots(y)), Confirmed: peers.All})
	for _, n := range w.nodes {
		want(t, n.Name, n.Read("t", none, 10).texts(), []string{"x", "y"})
	}
}

func TestPublishOmitsLostDependencies(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	w.partition(eastern)
	x := vclock.Dots(a.mustPublish("t", "x", none))
	w.restart(a, rules.Set{})
	w.heal(eastern)
	w.deliverAll()
	var got error = peers.ErrBehind
	b.Publish(topics.Publish{Topic: "t", Payload: []byte("y"), After: x}, nil, peers.TwoSites, w.now.Add(time.Minute),
		func(_ peers.Receipt, err error) { got = err })
	w.deliverAll()
	w.check(t)
	if got != nil {
		t.Fatal(got)
	}
	want(t, "after", a.contents("t")[0].After, none)
}

func TestAwaitCatchesUpOrTimesOut(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, twoSites...)
	a, d, e := w.nodes[0], w.nodes[3], w.nodes[4]
	w.partition(func(n *node) bool { return n == e })
	x := vclock.Dots(a.mustPublish("t", "x", none))
	w.deliverAll()
	w.heal(func(n *node) bool { return n == e })
	got := errors.New("not called")
	e.Await("t", x, w.now.Add(time.Minute), func(err error) { got = err })
	w.deliverAll()
	want(t, "await", got, nil)
	want(t, "contents", e.Read("t", none, 1).texts(), []string{"x"})

	// Await waits until the deadline for connected peers that do not respond.
	unknown := vclock.Dots(vclock.Dot{Actor: vclock.Actor{99}, Counter: 7})
	got = errors.New("not called")
	d.Await("t", unknown, w.now.Add(time.Second), func(err error) { got = err })
	want(t, "await", got, "not called")
	d.Tick(w.now.Add(time.Second))
	want(t, "await", got,
		`member is behind: cannot fetch missing data from m0, m1, m2, m4; retry or use another member`)
	got = nil
	d.Await("t", vclock.UpTo(d.actor, 1), w.now, func(err error) { got = err })
	if !errors.Is(got, leases.ErrInvalid) {
		t.Errorf("position with a future dot: got %v, want ErrInvalid", got)
	}
}

func TestAwaitOutlastsSlowPull(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	w.partition(eastern)
	x := vclock.Dots(a.mustPublish("t", "x", none))
	w.heal(eastern)
	got := errors.New("not called")
	b.Await("t", x, w.now.Add(time.Minute), func(err error) { got = err })
	for w.deliver(b, a) { // the query
	}
	for b.logs["t"].source == nil && w.deliver(a, b) { // the response
	}
	want(t, "pulls", b.logs["t"].source != nil && b.peers[a.ID].responded["t"] > 0, true)
	b.Tick(w.now.Add(peerTimeout))
	want(t, "await", got, "not called")
	want(t, "pulls", b.logs["t"].source == nil, true)
	w.deliverAll()
	want(t, "await", got, nil)
	want(t, "contents", b.Read("t", none, 1).texts(), []string{"x"})
	w.check(t)
}

func TestEmptyPullIsRetriedOnlyAfterChange(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	a := w.nodes[0]
	w.deliverAll()
	has := vclock.UpTo(actorX, 1)
	wants := func(what string, send frame, yes bool) {
		t.Helper()
		if err := a.Receive("id1", encode(send)); err != nil {
			t.Fatal(err)
		}
		b, _ := a.Next("id1")
		frames, err := decode(b)
		if err != nil {
			t.Fatal(err)
		}
		got := slices.ContainsFunc(frames, func(f frame) bool { d, ok := f.(*digest); return ok && d.want })
		want(t, what, got, yes)
	}
	early := &topics.Message{Topic: "t", Dot: vclock.Dot{Actor: actorY, Counter: 1}, After: has}
	wants("first digest", &digest{topic: "t", has: has}, true)
	wants("empty pull", &digest{topic: "t", has: has, end: true}, false)
	wants("unchanged digest", &digest{topic: "t", has: has}, false)
	wants("larger digest", &digest{topic: "t", has: vclock.UpTo(actorX, 2)}, true)
	wants("second empty pull", &digest{topic: "t", has: has, end: true}, false)
	wants("message with a missing dependency", &records{topic: "t", messages: []agedMessage{{early, 0}}}, true)
}

func TestPeerRestartResetsConfirmation(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	p := topics.Publish{Topic: "t", Payload: []byte("x"), ID: topics.ID{Publisher: [16]byte{1}, Count: 1}}
	a.publish(p, peers.Local)
	w.deliverAll()
	_, _, done := a.publish(p, peers.All)
	want(t, "confirmed", done, true)
	w.restart(b, rules.Set{})
	_, _, done = a.publish(p, peers.All)
	want(t, "confirmed right after the restart", done, false)
	w.deliverAll()
	_, _, done = a.publish(p, peers.All)
	want(t, "confirmed", done, true)
	w.check(t)
}

func TestPublishWaitsForRequestedConfirmation(t *testing.T) {
	for _, c := range []struct {
		want  peers.Confirmation
		sites []string
		cut   func(*node) bool
		ok    bool
	}{
		{peers.Local, twoSites, func(n *node) bool { return n.ID == "id0" }, true},
		{peers.TwoSites, twoSites, nil, true},
		{peers.TwoSites, twoSites, eastern, false},
		{peers.TwoSites, twoSites, func(n *node) bool { return n.ID == "id3" }, true},
		{peers.TwoSites, []string{"east", "east"}, nil, true},
		{peers.TwoSites, []string{"east"}, nil, true},
		{peers.All, twoSites, nil, true},
		{peers.All, twoSites, func(n *node) bool { return n.ID == "id3" }, false},
	} {
		w := newCluster(1, rules.Set{}, testLimits, c.sites...)
		if c.cut != nil {
			w.partition(c.cut)
		}
		got, done := peers.Receipt{}, 0
		var err error
		w.nodes[0].Publish(topics.Publish{Topic: "t", Payload: []byte("x")}, nil, c.want, w.now.Add(time.Second),
			func(r peers.Receipt, e error) {
				got, err = r, e
				done++
			})
		w.quiesce()
		w.check(t)
		want(t, "called", done, 1)
		if (err == nil) != c.ok || err != nil && !errors.Is(err, peers.ErrUnconfirmed) {
			t.Errorf("%v over %v: got %+v, %v, want success: %v", c.want, c.sites, got, err, c.ok)
		}
		if err != nil {
			want(t, "confirmed", got.Confirmed, peers.Local)
		}
	}
}

func TestPublishIsIdempotentAtAnyMember(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west", "west")
	p := topics.Publish{Topic: "t", Payload: []byte("x"), ID: topics.ID{Publisher: [16]byte{1}, Count: 1}}
	first, err, _ := w.nodes[0].publish(p, peers.Local)
	if err != nil {
		t.Fatal(err)
	}
	again, err, done := w.nodes[0].publish(p, peers.Local)
	want(t, "again", []any{again.Dot, err, done}, []any{first.Dot, nil, true})
	w.deliverAll()
	var other peers.Receipt
	w.nodes[1].Publish(p, nil, peers.TwoSites, w.now.Add(time.Second),
		func(r peers.Receipt, e error) { other, err = r, e })
	w.deliverAll()
	want(t, "elsewhere", []any{other.Dot, err}, []any{first.Dot, nil})
	want(t, "contents", len(w.nodes[1].contents("t")), 1)
	var all peers.Receipt
	w.nodes[2].Publish(p, nil, peers.All, w.now.Add(time.Second), func(r peers.Receipt, e error) { all, err = r, e })
	w.deliverAll()
	want(t, "confirmed elsewhere", []any{all.Dot, all.Confirmed, err}, []any{first.Dot, peers.All, nil})

	p.Payload = []byte("y")
	if _, err, _ := w.nodes[0].publish(p, peers.Local); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("different payload with the same ID: got %v, want ErrInvalid", err)
	}
	w.check(t)
}

// During a partition, two members accept the same message.
func TestDuplicateIsDeliveredOnce(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	p := topics.Publish{Topic: "t", Payload: []byte("x"), ID: topics.ID{Publisher: [16]byte{1}, Count: 1}}
	w.partition(eastern)
	for _, n := range w.nodes {
		n.publish(p, peers.Local)
	}
	early := w.nodes[0].Read("t", none, 10)
	w.heal(eastern)
	w.deliverAll()
	w.check(t)
	for _, n := range w.nodes {
		b := n.Read("t", none, 10)
		want(t, n.Name, b.texts(), []string{"x"})
		want(t, n.Name+" position", b.Position, n.log("t").has)
		want(t, n.Name+" resumed", n.Read("t", early.Position, 10).texts(), []string(nil))
		want(t, n.Name+" order", n.Order(n.contents("t")[0], n.contents("t")[1]), vclock.Equal)
	}
}

func TestDuplicateIsRedeliveredAfterOriginalIsDiscarded(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	p := topics.Publish{Topic: "t", Payload: []byte("x"), ID: topics.ID{Publisher: [16]byte{1}, Count: 1}}
	w.partition(eastern)
	a.publish(p, peers.Local)
	b.publish(p, peers.Local)
	position := a.Read("t", none, 10).Position
	w.heal(eastern)
	w.deliverAll()
	a.log("t").limits.Messages = 1
	a.trim(a.log("t"))
	w.check(t)
	want(t, "redelivered", a.Read("t", position, 10).texts(), []string{"x"})
	again, err, _ := a.publish(p, peers.Local)
	want(t, "retained copy", []any{again.Dot, err}, []any{vclock.Dot{Actor: b.actor, Counter: 1}, nil})
}

func TestPublishRejectsInvalidFields(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east")
	n := w.nodes[0]
	var sparse []vclock.Interval
	for i := range uint64(topics.MaxContext + 1) {
		sparse = append(sparse, vclock.Interval{Actor: vclock.Actor{9}, From: 2*i + 1, To: 2*i + 1})
	}
	for name, c := range map[string]struct {
		p       topics.Publish
		wantErr error
	}{
		"no name":   {topics.Publish{}, leases.ErrInvalid},
		"long name": {topics.Publish{Topic: strings.Repeat("x", topics.MaxTopic+1)}, leases.ErrInvalid},
		"space":     {topics.Publish{Topic: "a b"}, leases.ErrInvalid},
		"reserved":  {topics.Publish{Topic: topics.Journal}, leases.ErrInvalid},
		"payload": {
			topics.Publish{Topic: "t", Payload: make([]byte, topics.MaxPayload+1)}, leases.ErrExhausted,
		},
		"count alone":        {topics.Publish{Topic: "t", ID: topics.ID{Count: 1}}, leases.ErrInvalid},
		"publisher alone":    {topics.Publish{Topic: "t", ID: topics.ID{Publisher: [16]byte{1}}}, leases.ErrInvalid},
		"time":               {topics.Publish{Topic: "t", At: -1}, leases.ErrInvalid},
		"future dot":         {topics.Publish{Topic: "t", After: vclock.UpTo(n.actor, 1)}, leases.ErrInvalid},
		"too many intervals": {topics.Publish{Topic: "t", After: vclock.NewContext(sparse...)}, leases.ErrInvalid},
	} {
		if _, err, done := n.publish(c.p, peers.Local); !done || !errors.Is(err, c.wantErr) {
			t.Errorf("%s: got %v, want %v", name, err, c.wantErr)
		}
	}
	if _, err, _ := n.publish(topics.Publish{Topic: "t"}, peers.All+1); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("confirmation: got %v, want ErrInvalid", err)
	}
	if _, err := n.PublishReserved("t", nil, 0); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("PublishReserved to an unreserved topic: got %v, want ErrInvalid", err)
	}
	want(t, "topics", n.Topics(), []topics.Topic{})
}

func TestBusyTopicDoesNotEvictOthers(t *testing.T) {
	w := newCluster(1, rules.Set{}, topics.Limits{Messages: 10, Bytes: 1 << 20, Age: time.Hour}, "east", "west")
	a := w.nodes[0]
	a.mustPublish("quiet", "x", none)
	if _, err := a.PublishReserved(topics.Journal, []byte("failover"), 1); err != nil {
		t.Fatal(err)
	}
	for i := range 100 {
		a.mustPublish("flood", fmt.Sprint(i), none)
	}
	w.quiesce()
	w.check(t)
	for _, n := range w.nodes {
		for topic, count := range map[string]int{"quiet": 1, topics.Journal: 1, "flood": 10} {
			want(t, n.Name+" "+topic, len(n.contents(topic)), count)
		}
		want(t, "floor", n.log("flood").floor, vclock.UpTo(a.actor, 90))
		want(t, "changed", slices.IsSortedFunc(n.Topics(), func(a, b topics.Topic) int {
			return strings.Compare(a.Name, b.Name)
		}), true)
	}
}

// A full topic makes room by evicting its own messages.
func TestTotalLimitsApplyOnlyToClients(t *testing.T) {
	w := newCluster(1, rules.Set{}, topics.Limits{Messages: 3, Bytes: 1 << 20, Age: time.Hour}, "east", "west")
	a := w.nodes[0]
	a.Replica.cfg.Topics, a.Replica.cfg.Total = 2, 6*overhead
	for _, topic := range []string{"t", "t", "t", "t", "u", "u", "u", "u", "t"} {
		a.mustPublish(topic, "", none)
	}
	a.Replica.cfg.Total = 6*overhead - 1
	for name, c := range map[string]struct {
		p    topics.Publish
		flag string
	}{
		"another topic":  {topics.Publish{Topic: "v"}, "--max-topics"},
		"larger message": {topics.Publish{Topic: "t", Payload: []byte("x")}, "--topic-total-bytes"},
	} {
		_, err, _ := a.publish(c.p, peers.Local)
		var full *leases.ExhaustedError
		if !errors.As(err, &full) || !strings.Contains(full.Flag, c.flag) {
			t.Errorf("%s: got %v, want one that names %s", name, err, c.flag)
		}
	}
	a.mustPublish("t", "", none)
	want(t, "bytes", a.Bytes(), 6*overhead)
	// The limits do not apply to replicated messages.
	w.nodes[1].mustPublish("v", "", none)
	w.deliverAll()
	w.check(t)
	want(t, "joined", len(a.contents("v")), 1)
}

func TestDrainWaitsForOtherSite(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, twoSites...)
	a := w.nodes[0]
	w.partition(eastern)
	a.mustPublish("t", "x", none)
	w.deliverAll()
	drained := false
	a.Drain(func(string) bool { return false }, func() { drained = true })
	w.deliverAll()
	want(t, "drained during the partition", drained, false)
	w.heal(eastern)
	w.deliverAll()
	want(t, "drained", drained, true)
	want(t, "contents", w.nodes[3].Read("t", none, 1).texts(), []string{"x"})
	w.check(t)
}

func TestDrainIncludesReplicatedMessages(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, twoSites...)
	w.partition(eastern)
	w.nodes[0].mustPublish("t", "x", none)
	w.deliverAll()
	w.crash(w.nodes[0])
	w.heal(eastern)
	drained := false
	w.nodes[1].Drain(func(string) bool { return false }, func() { drained = true })
	w.deliverAll()
	w.check(t)
	want(t, "drained", drained, true)
}

func TestDrainWaitsForRequiredPeerButNotForLaterMessages(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "east", "east")
	a, b, c := w.nodes[0], w.nodes[1], w.nodes[2]
	isolated := func(n *node) bool { return n == c }
	w.partition(isolated)
	a.mustPublish("t", "x", none)

	drained := false
	a.Drain(func(id string) bool { return id == c.ID }, func() { drained = true })
	w.deliverAll()
	want(t, "drained without the required peer", drained, false)

	w.heal(isolated)
	for i := 0; i < 100 && !drained; i++ {
		a.mustPublish("t", "later", none)
		w.deliver(c, a)
		w.deliver(a, c)
		w.deliver(a, b)
	}
	want(t, "drained", drained, true)
	w.check(t)
}

func TestSyncedRequiresAllRemotePeers(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, twoSites...)
	a, e := w.nodes[0], w.nodes[4]
	missing, ok := e.Synced()
	want(t, "synced at the start", []any{missing, ok}, []any{[]string{"m0", "m1", "m2"}, false})
	a.mustPublish("t", "x", none)
	w.quiesce()
	_, ok = e.Synced()
	want(t, "synced", ok, true)
	w.partition(func(n *node) bool { return n == a })
	w.restart(e, rules.Set{})
	w.quiesce()
	missing, ok = e.Synced()
	want(t, "synced with m0 disconnected", []any{missing, ok}, []any{[]string{"m0"}, false})
	w.check(t)
}

func TestRemovedPeerIsIgnored(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west", "west")
	a, b := w.nodes[0], w.nodes[1]
	w.crash(w.nodes[2])
	var got error
	a.Publish(topics.Publish{Topic: "t"}, nil, peers.All, w.now.Add(time.Minute),
		func(_ peers.Receipt, err error) { got = err })
	w.deliverAll()
	a.SetMembers([]peers.Member{a.Member, b.Member})
	want(t, "publish", got, nil)
	if err := a.Receive("id2", initDone{}.append(nil)); err == nil {
		t.Error("accepted a batch from a removed member")
	}
	if _, ok := a.Next("id2"); ok {
		t.Error("sent a batch to a removed member")
	}
}
