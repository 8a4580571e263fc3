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

// madeUp is a position in which there is a message that nobody has taken.
var madeUp = vclock.Dots(vclock.Dot{Actor: vclock.Actor{99}, Counter: 1})

// left is how much a member keeps for topics of which nothing has come.
func (n *node) left() (count int) {
	count = len(n.logs) + len(n.waits)
	for _, p := range n.peers {
		count += len(p.views) + len(p.answered) + len(p.told) + len(p.tried) + len(p.out.digests) + len(p.out.queue)
	}
	return count
}

// Topics that clients have named cost nothing that lasts, at any member, whether or not
// the others answer.
func TestNamesAlone(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	w.rest()
	a, b := w.nodes[0], w.nodes[1]
	for round, over := range []func(){w.flow, func() { w.pass(2 * time.Second) }} {
		ended := 0
		for i := range 100 {
			a.Await(fmt.Sprintf("made-up-%d-%d", round, i), madeUp, w.now.Add(2*time.Second), func(error) { ended++ })
		}
		over()
		want(t, "ended", ended, 100)
		want(t, "left", []int{a.left(), b.left()}, []int{0, 0})
		w.check(t)
	}
	// What was asked before is answered, also where the topic has ended meanwhile.
	a.Await("t", madeUp, w.now.Add(time.Second), func(error) {})
	for w.carry(a, b) {
	}
	b.Await("t", madeUp, w.now, func(error) {})
	want(t, "ended", len(b.logs), 0)
	want(t, "the answer", b.peers[a.ID].out.digests["t"].answer > 0, true)
	w.rest()
	w.check(t)
	want(t, "left", []int{a.left(), b.left()}, []int{0, 0})
}

// A member tells of as many topics as it has; who has none is told of for nothing.
func TestNamesOfAMember(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	w.flow()
	a := w.nodes[0]
	p := a.peers["id1"]
	for i := range maxTopics {
		p.views[fmt.Sprint(i)] = &view{}
	}
	has := vclock.UpTo(actorX, 1)
	if err := a.Receive("id1", encode(&digest{topic: "empty", answer: 1})); err != nil {
		t.Errorf("an answer: got %v", err)
	}
	if err := a.Receive("id1", encode(&digest{topic: "1", has: has})); err != nil {
		t.Errorf("one of those: got %v", err)
	}
	if err := a.Receive("id1", encode(&digest{topic: "more", has: has})); !errors.Is(err, ErrMalformed) {
		t.Errorf("one more: got %v, want ErrMalformed", err)
	}
}

// Those who wait for what is lacking of one topic leave room for those of another.
func TestWaitsOfATopic(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	a := w.nodes[0]
	w.part(eastern)
	l := a.log("t")
	l.waits = maxTopicWaiting
	got := map[string]error{}
	for _, topic := range []string{"t", "u"} {
		a.Await(topic, madeUp, w.now.Add(time.Second), func(err error) { got[topic] = err })
	}
	_, err, _ := a.publish(topics.Publish{Topic: "t"}, peers.Local)
	for _, err := range []error{got["t"], err} {
		if !errors.Is(err, leases.ErrExhausted) {
			t.Errorf("in a full topic: got %v, want ErrExhausted", err)
		}
	}
	want(t, "in another", errors.Is(got["u"], leases.ErrExhausted), false)
}

// A topic of which every message is gone leaves its place to another, and keeps its floor.
func TestTopicsOfTheDay(t *testing.T) {
	w := newWorld(1, breach{}, topics.Limits{Messages: 9, Bytes: 1 << 20, Age: time.Minute}, "east", "west")
	a := w.nodes[0]
	a.Replica.cfg.Topics = 2
	for day := range 5 {
		for i := range 2 {
			a.must(fmt.Sprintf("day-%d-%d", day, i), "x", none)
		}
		full := fmt.Sprintf("day-%d-2", day)
		if _, err, _ := a.publish(topics.Publish{Topic: full}, peers.Local); !errors.Is(err, leases.ErrExhausted) {
			t.Fatalf("a third topic of a day: got %v, want ErrExhausted", err)
		}
		w.flow()
		w.pass(2 * time.Minute)
	}
	w.rest()
	w.check(t)
	for _, n := range w.nodes {
		want(t, "missed at "+n.Name, n.Read("day-0-0", none, 9).Missed, vclock.UpTo(a.actor, 1))
	}
	want(t, "goes on", a.must("day-0-0", "y", none).Counter, 2)

	// Floors have a bound of their own.
	for i := range topics.MaxTopicNames {
		a.log(fmt.Sprint(i)).take(madeUp)
	}
	_, err, _ := a.publish(topics.Publish{Topic: "new"}, peers.Local)
	if full, ok := errors.AsType[*leases.ExhaustedError](err); !ok || full.Limit != topics.MaxTopicNames {
		t.Errorf("one more name: got %v, want it refused, and the bound", err)
	}
	a.must("0", "a known one", none)
}
