package topicsync

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// keeping is two members that keep so many messages of "t" each.
func keeping(a, b int) *world {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	w.flow()
	for i, most := range []int{a, b} {
		w.nodes[i].log("t").bounds.Messages = most
		w.nodes[i].log("t").waits++ // it does not end
	}
	return w
}

// chain publishes so many messages at n, each after the one before it and all that it was after.
func (w *world) chain(n *node, count int) {
	for range count {
		n.must("t", "x", n.log("t").has)
	}
	w.flow()
}

// A reader that has stopped amid what was got back goes on, whatever was got back since for
// others and is after what it has not looked for.
func TestReadGoesOnAmidOthers(t *testing.T) {
	w := keeping(100, 400)
	a := w.nodes[0]
	w.chain(a, 400)
	d := a.Reader("t", none)
	b := d.Read(256)
	for ; b.Blocked; b = d.Read(256) {
		w.flow()
	}
	want(t, "at first", len(b.Deliveries), 256)
	w.chain(a, 600)
	other := a.Read("t", none, 10)
	want(t, "missed by another", other.Missed.Count(), 600)
	want(t, "got back for another", a.log("t").lent.has.Count(), 300)

	told, missed := uint64(256), uint64(0)
	for d.Position().Count() < 1000 {
		b = d.Read(100)
		told, missed = told+uint64(len(b.Deliveries)), missed+b.Missed.Count()
		w.flow()
	}
	want(t, "told and missed", []uint64{told, missed}, []uint64{256 + 100 + 400, 44 + 200})
	w.check(t)
}

// scattered is count messages of which each is after all before it, lent last first, and a
// telling that has looked for them.
func scattered(count int) *telling {
	r := New(Config{Self: peers.Member{ID: "x.1"}, Actor: actorX, Limits: testBounds})
	l := r.log("t")
	for i := uint64(count); i > 0; i-- {
		l.lent.add(&topics.Message{Topic: "t", Dot: vclock.Dot{Actor: actorX, Counter: i}, After: vclock.UpTo(actorX, i-1)})
	}
	l.take(l.lent.has)
	d := r.Reader("t", none)
	d.gone = l.lent.has
	return &telling{Reader: d, log: l, most: count}
}

// What was got back in any order is told in causal order.
func TestTellScattered(t *testing.T) {
	d := scattered(10_000)
	want(t, "all", d.dropped(), true)
	want(t, "messages", len(d.batch.Deliveries), 10_000)
	inOrder := slices.IsSortedFunc(d.batch.Deliveries, func(a, b Delivery) int { return a.Message.Dot.Compare(b.Message.Dot) })
	want(t, "in order", inOrder, true)
}

// What is after what a reader has not looked for is not told, and looked at once.
func TestTellNotAfterUnknown(t *testing.T) {
	for _, reversed := range []bool{false, true} {
		d := scattered(1000)
		l := d.log
		if reversed {
			slices.Reverse(l.lent.messages)
		}
		l.lent.keep(vclock.NewContext(vclock.Interval{Actor: actorX, From: 1, To: 10}, vclock.Interval{Actor: actorX, From: 12, To: 1000}))
		d.gone = l.lent.has
		want(t, "all", d.dropped(), false)
		want(t, "position", d.position, vclock.UpTo(actorX, 10))
		want(t, "looks again", d.gone, none)
	}
}

// However many read from the start, what is got back for them is not more than what
// others keep and what one pull brings, and it ends.
func TestLentIsBounded(t *testing.T) {
	w := keeping(10, 50)
	a := w.nodes[0]
	l := a.log("t")
	for range 30 {
		w.chain(a, 20)
		a.Read("t", none, 10)
		want(t, "kept elsewhere and got back", l.lent.has.Minus(w.nodes[1].kept("t")), none)
		want(t, "messages", uint64(len(l.lent.messages)), l.lent.has.Count())
		w.pass(patience - time.Second)
	}
	want(t, "got back", l.lent.has.Count(), 40)
	// Who lacks none of that does not keep it.
	d := a.Reader("t", l.lent.has)
	for range 5 {
		d.Read(10)
		d = a.Reader("t", l.lent.has)
		w.pass(time.Second)
	}
	want(t, "in the end", l.lent.has, none)
	w.check(t)
}

// Who keeps what a reader lacks and has much else to send first is waited for.
func TestLenderIsBusy(t *testing.T) {
	w := crossed(breach{})
	a, b := w.nodes[0], w.nodes[1]
	w.close(a, b)
	for range 100 {
		b.must("u", string(make([]byte, topics.MaxPayload)), none)
	}
	w.open(a, b)
	for range 4 { // digests, and the pull of the other topic
		w.carry(a, b)
		w.carry(b, a)
	}
	d := a.Reader("t", none)
	got, began := d.Read(10), w.now
	for range 200 {
		for w.carry(a, b) {
		}
		w.carry(b, a)
		w.pass(time.Second / 4)
		if got = d.Read(10); !got.Blocked {
			break
		}
	}
	if w.now.Sub(began) <= 2*patience {
		t.Errorf("it came after %v: this shows nothing", w.now.Sub(began))
	}
	want(t, "missed", got.Missed, none)
	want(t, "messages", len(got.Deliveries), 2)
	w.check(t)
}

// Who comes into reach while a reader is amid something old has its own time to answer.
func TestReadAsksWhoComesLater(t *testing.T) {
	for _, asked := range []bool{false, true} {
		w := newWorld(1, breach{}, testBounds, "east", "west", "west")
		a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
		w.cut = map[[2]string]bool{{a.ID, e.ID}: true, {e.ID, a.ID}: true}
		w.close(a, e)
		for i := range 20 {
			a.must("t", fmt.Sprint(i), none)
		}
		if asked { // b is not known to have it
			for w.carry(a, b) {
			}
		} else {
			w.flow()
		}
		a.log("t").bounds.Messages = 5
		a.trim(a.log("t"))
		d := a.Reader("t", none)
		first := d.Read(2)
		want(t, "waits", first.Blocked, true)
		want(t, "asks", d.ask > 0, asked)
		for ; first.Blocked; first = d.Read(2) {
			w.flow()
		}
		want(t, "at first", first.texts(), []string{"0", "1"})
		w.pass(patience) // what was got back is forgotten
		want(t, "got back", a.log("t").lent.has, none)
		w.cut = map[[2]string]bool{}
		w.close(a, b)
		w.open(a, e)
		want(t, "just connected", d.Read(2).Blocked, true)
		total := 2
		for range 20 {
			got := d.Read(100)
			want(t, "missed", got.Missed, none)
			total += len(got.Deliveries)
			w.flow()
		}
		want(t, "told", uint64(total), a.log("t").has.Count())
		w.check(t)
	}
}

// Who keeps what a reader lacks has its turn, though another always has something new.
func TestLenderHasItsTurn(t *testing.T) {
	w := crossed(breach{})
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
	e.must("t", "z", none)
	w.cut = map[[2]string]bool{}
	w.open(a, e)
	w.carry(e, a) // a digest
	w.carry(e, a)
	l := a.log("t")
	l.lent = lent{sought: b.kept("t")}
	for i := range 6 {
		want(t, fmt.Sprint("turn ", i), a.choose(l).ID, []string{e.ID, b.ID}[i%2])
	}
}
