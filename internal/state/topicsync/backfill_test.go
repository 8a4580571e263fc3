package topicsync

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// withRetention returns two members that retain a and b messages of topic "t".
func withRetention(a, b int) *cluster {
	w := newCluster(1, rules.Set{}, testLimits, "east", "west")
	w.deliverAll()
	for i, limit := range []int{a, b} {
		w.nodes[i].log("t").limits.Messages = limit
		w.nodes[i].log("t").waiters++ // keep the empty topic from being removed
	}
	return w
}

// chain publishes count messages at n, each depending on all earlier ones.
func (w *cluster) chain(n *node, count int) {
	for range count {
		n.mustPublish("t", "x", n.log("t").has)
	}
	w.deliverAll()
}

// A reader pauses within its backfill. Another reader then backfills later messages, which depend
// on dots that the first has not checked.
func TestReaderResumesAfterBackfillChanges(t *testing.T) {
	w := withRetention(100, 400)
	a := w.nodes[0]
	w.chain(a, 400)
	d := a.Reader("t", none)
	b := d.Read(256)
	for ; b.Blocked; b = d.Read(256) {
		w.deliverAll()
	}
	want(t, "first batch", len(b.Deliveries), 256)
	w.chain(a, 600)
	other := a.Read("t", none, 10)
	want(t, "missed by the second reader", other.Missed.Count(), 600)
	want(t, "backfilled for the second reader", a.log("t").backfill.has.Count(), 300)

	delivered, missed := uint64(256), uint64(0)
	for d.Position().Count() < 1000 {
		b = d.Read(100)
		delivered, missed = delivered+uint64(len(b.Deliveries)), missed+b.Missed.Count()
		w.deliverAll()
	}
	want(t, "delivered and missed", []uint64{delivered, missed}, []uint64{256 + 100 + 400, 44 + 200})
	w.check(t)
}

// reversedBackfill returns a builder whose backfill is a chain of count messages in reverse order.
func reversedBackfill(count int) *batchBuilder {
	r := New(Config{Self: peers.Member{ID: "x.1"}, Actor: actorX, Limits: testLimits})
	l := r.log("t")
	for i := uint64(count); i > 0; i-- {
		l.backfill.add(&topics.Message{
			Topic: "t", Dot: vclock.Dot{Actor: actorX, Counter: i}, After: vclock.UpTo(actorX, i-1),
		})
	}
	l.markSeen(l.backfill.has)
	d := r.Reader("t", none)
	d.discarded = l.backfill.has
	return &batchBuilder{Reader: d, log: l, limit: count}
}

func TestBackfillIsDeliveredInCausalOrder(t *testing.T) {
	d := reversedBackfill(10_000)
	want(t, "all", d.addDiscarded(), true)
	want(t, "messages", len(d.batch.Deliveries), 10_000)
	inOrder := slices.IsSortedFunc(d.batch.Deliveries, func(a, b Delivery) int {
		return a.Message.Dot.Compare(b.Message.Dot)
	})
	want(t, "in order", inOrder, true)
}

func TestBatchSkipsDependentsOfUnknownDots(t *testing.T) {
	for _, reversed := range []bool{false, true} {
		d := reversedBackfill(1000)
		l := d.log
		if reversed {
			slices.Reverse(l.backfill.messages)
		}
		l.backfill.keep(vclock.NewContext(vclock.Interval{Actor: actorX, From: 1, To: 10},
			vclock.Interval{Actor: actorX, From: 12, To: 1000}))
		d.discarded = l.backfill.has
		want(t, "all", d.addDiscarded(), false)
		want(t, "position", d.position, vclock.UpTo(actorX, 10))
		want(t, "discarded dots reset", d.discarded, none)
	}
}

func TestBackfillIsLimitedAndExpires(t *testing.T) {
	w := withRetention(10, 50)
	a := w.nodes[0]
	l := a.log("t")
	for range 30 {
		w.chain(a, 20)
		a.Read("t", none, 10)
		want(t, "backfill that the peer no longer retains", l.backfill.has.Minus(w.nodes[1].retained("t")), none)
		want(t, "messages", uint64(len(l.backfill.messages)), l.backfill.has.Count())
		w.advanceTime(peerTimeout - time.Second)
	}
	want(t, "backfill size", l.backfill.has.Count(), 40)
	// Readers that do not need the backfill do not keep it alive.
	d := a.Reader("t", l.backfill.has)
	for range 5 {
		d.Read(10)
		d = a.Reader("t", l.backfill.has)
		w.advanceTime(time.Second)
	}
	want(t, "backfill after expiry", l.backfill.has, none)
	w.check(t)
}

func TestBackfillWaitsForBusyPeer(t *testing.T) {
	w := crossedFloors(rules.Set{})
	a, b := w.nodes[0], w.nodes[1]
	w.close(a, b)
	for range 100 {
		b.mustPublish("u", string(make([]byte, topics.MaxPayload)), none)
	}
	w.open(a, b)
	for range 4 { // digests, and the pull of the other topic
		w.deliver(a, b)
		w.deliver(b, a)
	}
	d := a.Reader("t", none)
	got, began := d.Read(10), w.now
	for range 200 {
		for w.deliver(a, b) {
		}
		w.deliver(b, a)
		w.advanceTime(time.Second / 4)
		if got = d.Read(10); !got.Blocked {
			break
		}
	}
	if w.now.Sub(began) <= 2*peerTimeout {
		t.Errorf("backfill arrived after %v, too soon to exercise the timeout", w.now.Sub(began))
	}
	want(t, "missed", got.Missed, none)
	want(t, "messages", len(got.Deliveries), 2)
	w.check(t)
}

func TestReaderWaitsForNewlyConnectedPeer(t *testing.T) {
	for _, queried := range []bool{false, true} {
		w := newCluster(1, rules.Set{}, testLimits, "east", "west", "west")
		a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
		w.cut = map[[2]string]bool{{a.ID, e.ID}: true, {e.ID, a.ID}: true}
		w.close(a, e)
		for i := range 20 {
			a.mustPublish("t", fmt.Sprint(i), none)
		}
		if queried { // a gets no acknowledgment from b
			for w.deliver(a, b) {
			}
		} else {
			w.deliverAll()
		}
		a.log("t").limits.Messages = 5
		a.trim(a.log("t"))
		d := a.Reader("t", none)
		first := d.Read(2)
		want(t, "blocked", first.Blocked, true)
		want(t, "queried", d.query > 0, queried)
		for ; first.Blocked; first = d.Read(2) {
			w.deliverAll()
		}
		want(t, "first batch", first.texts(), []string{"0", "1"})
		w.advanceTime(peerTimeout) // the backfill expires
		want(t, "backfill after expiry", a.log("t").backfill.has, none)
		w.cut = map[[2]string]bool{}
		w.close(a, b)
		w.open(a, e)
		want(t, "just connected", d.Read(2).Blocked, true)
		total := 2
		for range 20 {
			got := d.Read(100)
			want(t, "missed", got.Missed, none)
			total += len(got.Deliveries)
			w.deliverAll()
		}
		want(t, "received", uint64(total), a.log("t").has.Count())
		w.check(t)
	}
}

func TestCatchUpDoesNotStarveBackfill(t *testing.T) {
	w := crossedFloors(rules.Set{})
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
	e.mustPublish("t", "z", none)
	w.cut = map[[2]string]bool{}
	w.open(a, e)
	w.deliver(e, a) // a digest
	w.deliver(e, a)
	l := a.log("t")
	l.backfill = backfill{needed: b.retained("t")}
	for i := range 6 {
		want(t, fmt.Sprint("turn ", i), a.chooseSource(l).ID, []string{e.ID, b.ID}[i%2])
	}
}
