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

// unknownPosition contains a message that was never published.
var unknownPosition = vclock.Dots(vclock.Dot{Actor: vclock.Actor{99}, Counter: 1})

// entryCount counts all per-topic bookkeeping entries.
func (n *node) entryCount() (count int) {
	count = len(n.logs) + len(n.waiters)
	for _, p := range n.peers {
		count += len(p.views) + len(p.responded) + len(p.sentVersion) + len(p.emptyPull) + len(p.out.digests) +
			len(p.out.queue)
	}
	return count
}

// This must hold at every member, whether or not the peers respond.
func TestUnusedTopicsLeaveNoState(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	w.quiesce()
	a, b := w.nodes[0], w.nodes[1]
	for round, finish := range []func(){w.deliverAll, func() { w.advanceTime(2 * time.Second) }} {
		ended := 0
		for i := range 100 {
			a.Await(fmt.Sprintf("unused-%d-%d", round, i), unknownPosition, w.now.Add(2*time.Second),
				func(error) { ended++ })
		}
		finish()
		want(t, "ended", ended, 100)
		want(t, "left", []int{a.entryCount(), b.entryCount()}, []int{0, 0})
		w.check(t)
	}
	// A pending response survives the removal of its topic.
	a.Await("t", unknownPosition, w.now.Add(time.Second), func(error) {})
	for w.deliver(a, b) {
	}
	b.Await("t", unknownPosition, w.now, func(error) {})
	want(t, "ended", len(b.logs), 0)
	want(t, "response queued", b.peers[a.ID].out.digests["t"].response > 0, true)
	w.quiesce()
	w.check(t)
	want(t, "left", []int{a.entryCount(), b.entryCount()}, []int{0, 0})
}

// Empty digests do not count against the limit.
func TestTopicsPerPeerAreLimited(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	w.deliverAll()
	a := w.nodes[0]
	p := a.peers["id1"]
	for i := range maxTopics {
		p.views[fmt.Sprint(i)] = &view{}
	}
	has := vclock.UpTo(actorX, 1)
	if err := a.Receive("id1", encode(&digest{topic: "empty", response: 1})); err != nil {
		t.Errorf("empty digest: got %v", err)
	}
	if err := a.Receive("id1", encode(&digest{topic: "1", has: has})); err != nil {
		t.Errorf("known topic: got %v", err)
	}
	if err := a.Receive("id1", encode(&digest{topic: "more", has: has})); !errors.Is(err, ErrMalformed) {
		t.Errorf("new topic: got %v, want ErrMalformed", err)
	}
}

func TestWaiterLimitIsPerTopic(t *testing.T) {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	a := w.nodes[0]
	w.partition(eastern)
	l := a.log("t")
	l.waiters = maxTopicWaiting
	got := map[string]error{}
	for _, topic := range []string{"t", "u"} {
		a.Await(topic, unknownPosition, w.now.Add(time.Second), func(err error) { got[topic] = err })
	}
	_, err, _ := a.publish(topics.Publish{Topic: "t"}, peers.Local)
	for _, err := range []error{got["t"], err} {
		if !errors.Is(err, leases.ErrExhausted) {
			t.Errorf("in a full topic: got %v, want ErrExhausted", err)
		}
	}
	want(t, "other topic exhausted", errors.Is(got["u"], leases.ErrExhausted), false)
}

func TestExpiredTopicFreesSlotAndKeepsFloor(t *testing.T) {
	w := newCluster(1, rules.Set{}, topics.Limits{Messages: 9, Bytes: 1 << 20, Age: time.Minute}, "east", "west")
	a := w.nodes[0]
	a.Replica.cfg.Topics = 2
	for day := range 5 {
		for i := range 2 {
			a.mustPublish(fmt.Sprintf("day-%d-%d", day, i), "x", none)
		}
		full := fmt.Sprintf("day-%d-2", day)
		if _, err, _ := a.publish(topics.Publish{Topic: full}, peers.Local); !errors.Is(err, leases.ErrExhausted) {
			t.Fatalf("third topic: got %v, want ErrExhausted", err)
		}
		w.deliverAll()
		w.advanceTime(2 * time.Minute)
	}
	w.quiesce()
	w.check(t)
	for _, n := range w.nodes {
		want(t, "missed at "+n.Name, n.Read("day-0-0", none, 9).Missed, vclock.UpTo(a.actor, 1))
	}
	want(t, "next counter", a.mustPublish("day-0-0", "y", none).Counter, 2)

	// Expired topics have a separate limit.
	for i := range topics.MaxTopicNames {
		a.log(fmt.Sprint(i)).markSeen(unknownPosition)
	}
	_, err, _ := a.publish(topics.Publish{Topic: "new"}, peers.Local)
	if full, ok := errors.AsType[*leases.ExhaustedError](err); !ok || full.Limit != topics.MaxTopicNames {
		t.Errorf("new name: got %v, want the MaxTopicNames limit", err)
	}
	a.mustPublish("0", "known topic", none)
}
