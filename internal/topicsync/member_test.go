package topicsync

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// Who is no member keeps nothing for clients, and confirms nothing in the others' name.
func TestNoMember(t *testing.T) {
	for _, c := range []struct {
		broken breach
		is     error
		kept   int
	}{
		{breach{}, leases.ErrUnavailable, 0},
		{breach{strangers: true}, nil, 1}, // all have it, it says
	} {
		n := &node{Replica: New(Config{Self: peers.Member{ID: "x.1", Name: "x"}, Actor: actorX, Limits: testBounds, Journal: testBounds, Topics: 9, Total: 1 << 30})}
		n.broken = c.broken
		_, err, done := n.publish(topics.Publish{Topic: "t", Payload: []byte("p")}, peers.All)
		if !done || !errors.Is(err, c.is) {
			t.Errorf("%+v: got %v, want %v", c.broken, err, c.is)
		}
		want(t, "kept", len(n.contents("t")), c.kept)
		_, ok := n.Synced()
		want(t, "synced", ok, false)
	}
}

// What waits while its node stops being a member is not published, or not confirmed.
func TestNoMemberMeanwhile(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	a := w.nodes[0]
	got, waited := errors.New("not called"), errors.New("not called")
	var receipt peers.Receipt
	a.Publish(topics.Publish{Topic: "t"}, peers.All, w.now.Add(time.Second), func(r peers.Receipt, err error) { receipt, got = r, err })
	a.Publish(topics.Publish{Topic: "u", After: madeUp}, peers.Local, w.now.Add(time.Second), func(_ peers.Receipt, err error) { waited = err })
	a.SetMembers([]peers.Member{w.nodes[1].Member})
	w.flow()
	want(t, "by all that it knows", got, "not called")
	w.pass(time.Second)
	if !errors.Is(got, peers.ErrUnconfirmed) || receipt.Confirmed != peers.Local {
		t.Errorf("got %+v, %v, want it stored here only", receipt, got)
	}
	if !errors.Is(waited, leases.ErrUnavailable) || len(a.contents("u")) > 0 {
		t.Errorf("got %v and %d messages, want it refused", waited, len(a.contents("u")))
	}
	w.check(t)
}

// A process that goes on under another id has what it had, and counts on from there.
func TestRename(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	x := a.must("t", "x", none)
	w.rest()
	w.part(eastern)
	var receipt peers.Receipt
	var got error
	a.Publish(topics.Publish{Topic: "t", Payload: []byte("y")}, peers.All, w.now.Add(time.Minute), func(r peers.Receipt, err error) { receipt, got = r, err })

	a.ID = "id0.again"
	a.SetID(a.ID)
	a.SetMembers([]peers.Member{b.Member})
	want(t, "read by no member", a.Read("t", none, 10).texts(), []string{"x", "y"})
	if _, err, _ := a.publish(topics.Publish{Topic: "t"}, peers.Local); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("before it is a member: got %v, want ErrUnavailable", err)
	}
	w.cut = map[[2]string]bool{}
	w.open(a, b)
	z := a.must("t", "z", vclock.UpTo(a.actor, 2))
	w.rest()
	w.check(t)
	want(t, "dots", []uint64{x.Counter, receipt.Dot.Counter, z.Counter}, []uint64{1, 2, 3})
	want(t, "what was not confirmed", []any{receipt.Confirmed, got}, []any{peers.All, nil})
	want(t, "at the other", b.Read("t", none, 10).texts(), []string{"x", "y", "z"})
	_, ok := b.Synced()
	want(t, "synced", ok, true)
}

// Who was synced stays so, and who was not has what one had in whose place another came.
func TestSyncedOutlastsOthers(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west", "west")
	a, c := w.nodes[0], w.nodes[2]
	synced := func() string {
		missing, ok := a.Synced()
		return fmt.Sprint(missing, ok)
	}
	w.part(func(n *node) bool { return n.ID == "id1" })
	w.restart(a, breach{})
	w.rest()
	want(t, "with one out of reach", synced(), "[m1] false")
	again := func(id string) {
		m := c.Member
		m.ID = id
		a.SetMembers([]peers.Member{a.Member, w.nodes[1].Member, m})
	}
	again("id2.2")
	want(t, "after the other has come again", synced(), "[m1] false")
	w.part(func(n *node) bool { return n == c }) // it is down again
	w.cut = map[[2]string]bool{}
	again("id2.3")
	a.Connected("id1", w.nodes[1].actor)
	if err := a.Receive("id1", greeted{}.append(nil)); err != nil {
		t.Fatal(err)
	}
	want(t, "with all", synced(), "[] true")
	a.SetMembers([]peers.Member{a.Member, w.nodes[1].Member})
	again("id2.4")
	want(t, "after it was removed and has come", synced(), "[] true")
	w.check(t)
}
