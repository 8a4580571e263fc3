package topicsync

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

func TestNonMemberRejectsPublish(t *testing.T) {
	for _, c := range []struct {
		broken  rules.Set
		wantErr error
		kept    int
	}{
		{rules.Set{}, leases.ErrUnavailable, 0},
		{rules.Without(rules.TopicMembers), nil, 1}, // wrongly confirmed by all
	} {
		n := &node{
			Replica: New(Config{
				Self: peers.Member{ID: "x.1", Name: "x"}, Actor: actorX, Limits: testLimits, Journal: testLimits,
				Topics: 9, Total: 1 << 30,
			}),
		}
		n.rules = c.broken
		_, err, done := n.publish(topics.Publish{Topic: "t", Payload: []byte("p")}, peers.All)
		if !done || !errors.Is(err, c.wantErr) {
			t.Errorf("%+v: got %v, want %v", c.broken, err, c.wantErr)
		}
		want(t, "kept", len(n.contents("t")), c.kept)
		_, ok := n.Synced()
		want(t, "synced", ok, false)
	}
}

func TestRemovalFailsPendingPublishes(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	a := w.nodes[0]
	got, waited := errors.New("not called"), errors.New("not called")
	var receipt peers.Receipt
	a.Publish(topics.Publish{Topic: "t"}, nil, peers.All, w.now.Add(time.Second),
		func(r peers.Receipt, err error) { receipt, got = r, err })
	a.Publish(topics.Publish{Topic: "u", After: unknownPosition}, nil, peers.Local, w.now.Add(time.Second),
		func(_ peers.Receipt, err error) { waited = err })
	a.SetMembers([]peers.Member{w.nodes[1].Member})
	w.deliverAll()
	want(t, "result before the deadline", got, "not called")
	w.advanceTime(time.Second)
	if !errors.Is(got, peers.ErrUnconfirmed) || receipt.Confirmed != peers.Local {
		t.Errorf("got %+v, %v, want ErrUnconfirmed with Local", receipt, got)
	}
	if !errors.Is(waited, leases.ErrUnavailable) || len(a.contents("u")) > 0 {
		t.Errorf("got %v and %d messages, want ErrUnavailable and none", waited, len(a.contents("u")))
	}
	w.check(t)
}

func TestSetIDKeepsMessagesAndCounter(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	x := a.mustPublish("t", "x", none)
	w.quiesce()
	w.partition(eastern)
	var receipt peers.Receipt
	var got error
	a.Publish(topics.Publish{Topic: "t", Payload: []byte("y")}, nil, peers.All, w.now.Add(time.Minute),
		func(r peers.Receipt, err error) { receipt, got = r, err })

	a.ID = "id0.again"
	a.SetID(a.ID)
	a.SetMembers([]peers.Member{b.Member})
	want(t, "read at a non-member", a.Read("t", none, 10).texts(), []string{"x", "y"})
	if _, err, _ := a.publish(topics.Publish{Topic: "t"}, peers.Local); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("before it is a member: got %v, want ErrUnavailable", err)
	}
	w.cut = map[[2]string]bool{}
	w.open(a, b)
	z := a.mustPublish("t", "z", vclock.UpTo(a.actor, 2))
	w.quiesce()
	w.check(t)
	want(t, "dots", []uint64{x.Counter, receipt.Dot.Counter, z.Counter}, []uint64{1, 2, 3})
	want(t, "pending publish", []any{receipt.Confirmed, got}, []any{peers.All, nil})
	want(t, "read at the peer", b.Read("t", none, 10).texts(), []string{"x", "y", "z"})
	_, ok := b.Synced()
	want(t, "synced", ok, true)
}

func TestSyncProgressSurvivesPeerReplacement(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west", "west")
	a, c := w.nodes[0], w.nodes[2]
	synced := func() string {
		missing, ok := a.Synced()
		return fmt.Sprint(missing, ok)
	}
	w.partition(func(n *node) bool { return n.ID == "id1" })
	w.restart(a, rules.Set{})
	w.quiesce()
	want(t, "m1 disconnected", synced(), "[m1] false")
	again := func(id string) {
		m := c.Member
		m.ID = id
		a.SetMembers([]peers.Member{a.Member, w.nodes[1].Member, m})
	}
	again("id2.2")
	want(t, "m2 replaced", synced(), "[m1] false")
	w.partition(func(n *node) bool { return n == c }) // m2 fails again
	w.cut = map[[2]string]bool{}
	again("id2.3")
	a.Connected("id1", w.nodes[1].actor)
	if err := a.Receive("id1", initDone{}.append(nil)); err != nil {
		t.Fatal(err)
	}
	want(t, "m1 connected", synced(), "[] true")
	a.SetMembers([]peers.Member{a.Member, w.nodes[1].Member})
	again("id2.4")
	want(t, "m2 removed and re-added", synced(), "[] true")
	w.check(t)
}
