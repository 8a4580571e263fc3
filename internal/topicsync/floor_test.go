package topicsync

import (
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// A reader behind the floor is told exactly the range that it lacks, and never less.
func TestMissed(t *testing.T) {
	w := newWorld(1, breach{}, topics.Limits{Messages: 5, Bytes: 1 << 20, Age: time.Hour}, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	for i := range 20 {
		w.nodes[i%2].must("t", fmt.Sprint(i), none)
		w.flow()
	}
	w.check(t)
	for _, n := range w.nodes {
		for _, from := range []vclock.Context{
			none, vclock.UpTo(a.actor, 3), vclock.Dots(vclock.Dot{Actor: a.actor, Counter: 2}, vclock.Dot{Actor: b.actor, Counter: 5}), n.log("t").floor, n.log("t").has,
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

// While a reader reads, what is dropped before it is told too.
func TestMissedMeanwhile(t *testing.T) {
	w := newWorld(1, breach{}, topics.Limits{Messages: 3, Bytes: 1 << 20, Age: time.Hour}, "east")
	a := w.nodes[0]
	r := a.Reader("t", none)
	want(t, "nothing", r.Read(10), Batch{})
	for i := range 3 {
		a.must("t", fmt.Sprint(i), none)
	}
	b := r.Read(1)
	want(t, "first", []any{b.texts(), b.More, b.Missed}, []any{[]string{"0"}, true, none})
	for i := range 3 {
		a.must("t", fmt.Sprint(3+i), none)
	}
	b = r.Read(10)
	want(t, "then", []any{b.texts(), b.More, b.Missed}, []any{[]string{"3", "4", "5"}, false, vclock.NewContext(vclock.Interval{Actor: a.actor, From: 2, To: 3})})
	want(t, "position", r.Position(), vclock.UpTo(a.actor, 6))
}

func TestRetention(t *testing.T) {
	for name, c := range map[string]struct {
		bounds topics.Limits
		left   int
	}{
		"count": {topics.Limits{Messages: 4, Bytes: 1 << 20, Age: time.Hour}, 4},
		"bytes": {topics.Limits{Messages: 100, Bytes: 4*(overhead+10) + 1, Age: time.Hour}, 4},
		"one":   {topics.Limits{Messages: 100, Bytes: 1, Age: time.Hour}, 1},
		"age":   {topics.Limits{Messages: 100, Bytes: 1 << 20, Age: 5 * time.Minute}, 6},
	} {
		w := newWorld(1, breach{}, c.bounds, "east", "west")
		for range 10 {
			w.nodes[0].must("t", "0123456789", none)
			w.flow()
			w.pass(time.Minute)
		}
		w.nodes[0].must("t", "0123456789", none)
		w.flow()
		w.check(t)
		for _, n := range w.nodes {
			want(t, name+" at "+n.Name, len(n.contents("t")), c.left)
			want(t, name+" bytes", n.Bytes(), n.log("t").bytes)
		}
		// Age goes with a message: one that starts anew does not keep it for longer.
		w.restart(w.nodes[1], breach{})
		w.rest()
		w.pass(100 * time.Second)
		want(t, name+" at both", len(w.nodes[1].contents("t")), len(w.nodes[0].contents("t")))
	}
}

// A member that starts empty takes the floor that the others share, then has what they
// have, and serves it.
func TestRestartEmpty(t *testing.T) {
	for _, c := range []struct {
		broken breach
		ok     bool
	}{{breach{}, true}, {breach{noFloors: true}, false}} {
		w := newWorld(1, c.broken, topics.Limits{Messages: 10, Bytes: 1 << 20, Age: time.Hour}, twoSites...)
		var after vclock.Context
		for i := range 50 {
			after = vclock.Dots(w.nodes[i%5].must("t", fmt.Sprint(i), after)).Union(after)
			w.flow()
		}
		want := fmt.Sprint(w.nodes[0].Read("t", none, 100).texts())
		e := w.nodes[4]
		w.restart(e, c.broken)
		w.rest()
		w.check(t)
		b := e.Read("t", none, 100)
		got := fmt.Sprint(b.texts())
		if ok := got == want && b.Missed.Count() == 40; ok != c.ok {
			t.Errorf("%+v: got %v and missed %d, want success: %v", c.broken, got, b.Missed.Count(), c.ok)
		}
		if c.ok {
			w.same("t")
			w.causal("t")
			w.check(t)
		}
	}
}

// What one member has dropped and another keeps is got from that one, and no floor is
// taken in its place.
func TestFloorIsTakenLast(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, twoSites...)
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[4]
	w.part(func(n *node) bool { return n == e })
	var after vclock.Context
	for i := range 30 {
		after = vclock.Dots(a.must("t", fmt.Sprint(i), after)).Union(after)
	}
	w.flow()
	for i, n := range w.nodes[:4] {
		n.log("t").bounds.Messages = 5 + 5*i
		n.trim(n.log("t"))
	}
	w.heal(func(n *node) bool { return n == e })
	w.rest()
	w.check(t)
	got := e.Read("t", none, 100)
	want(t, "missed", got.Missed, w.nodes[3].log("t").floor)
	want(t, "messages", len(got.Deliveries), 20)
	want(t, "at one that keeps less", len(b.contents("t")), 10)
	w.causal("t")
	w.check(t)
}

// crossed is three members of which each of the first two has dropped its own of two
// concurrent messages, and keeps the other's.
func crossed(broken breach) *world {
	w := newWorld(1, broken, testBounds, "east", "west", "west")
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
	w.part(func(n *node) bool { return n == e })
	w.part(func(n *node) bool { return n == a })
	a.must("t", "x", none)
	b.must("t", "y", none)
	w.open(a, b)
	w.cut = map[[2]string]bool{{a.ID, e.ID}: true, {e.ID, a.ID}: true, {b.ID, e.ID}: true, {e.ID, b.ID}: true}
	w.flow()
	for _, n := range []*node{a, b} {
		n.log("t").bounds.Messages = 1
		n.trim(n.log("t")) // each drops its own
	}
	return w
}

// Members that dropped different ones of concurrent messages give back each other's, to a
// member that lacks them and to readers at themselves.
func TestCrossedFloors(t *testing.T) {
	for _, c := range []struct {
		broken breach
		told   int
	}{{breach{}, 2}, {breach{ownFloors: true}, 1}} {
		w := crossed(c.broken)
		a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
		for _, n := range []*node{a, b} {
			got := n.Read("t", none, 10)
			want(t, "missed at "+n.Name, got.Missed.Count(), 2-c.told)
			want(t, "messages at "+n.Name, len(got.Deliveries), c.told)
			want(t, "position at "+n.Name, got.Position, n.log("t").has)
			want(t, "kept at "+n.Name, len(n.contents("t")), 1)
		}
		w.cut = map[[2]string]bool{}
		w.connect(e)
		w.rest()
		w.check(t)
		got := e.Read("t", none, 10)
		want(t, "missed", got.Missed, none)
		want(t, "messages", len(got.Deliveries), 2)
		w.pass(patience)
		want(t, "got back, in the end", a.log("t").lent.has, none)
		w.same("t")
		w.causal("t")
		w.check(t)
	}
}

// While who keeps it does not answer, a reader is told nothing; it misses what is kept out
// of reach.
func TestCrossedFloorsOutOfReach(t *testing.T) {
	for _, away := range []bool{false, true} {
		w := crossed(breach{})
		a, b := w.nodes[0], w.nodes[1]
		d := a.Reader("t", none)
		want(t, "at first", d.Read(10), Batch{Blocked: true})
		if away {
			w.close(a, b)
		} else {
			w.pass(patience - time.Millisecond)
			want(t, "early", d.Read(10), Batch{Blocked: true})
			w.pass(time.Millisecond)
		}
		got := d.Read(10)
		want(t, "missed", got.Missed, vclock.UpTo(a.actor, 1))
		want(t, "messages", got.texts(), []string{"y"})
		w.check(t)
	}
}

// A member that never answers is waited for once.
func TestReadBesideASilentMember(t *testing.T) {
	w := newWorld(1, breach{}, topics.Limits{Messages: 5, Bytes: 1 << 20, Age: time.Hour}, "east", "west")
	a := w.nodes[0]
	publish := func() {
		for range 10 {
			a.must("t", "x", none)
		}
	}
	publish()
	d := a.Reader("t", none)
	want(t, "at first", d.Read(10), Batch{Blocked: true})
	w.pass(patience)
	want(t, "in the end", d.Read(10).Missed.Count(), 5)
	publish()
	want(t, "the next time", d.Read(10).Missed.Count(), 5)
	w.check(t)
}

// A reader at the floor of a topic that is flooded comes on all the same.
func TestReadBesideAFlood(t *testing.T) {
	w := newWorld(1, breach{}, topics.Limits{Messages: 10, Bytes: 1 << 20, Age: time.Hour}, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	d := b.Reader("t", none)
	told := 0
	for range 100 {
		for range 8 {
			a.must("t", "x", none)
		}
		w.flow()
		told += len(d.Read(8).Deliveries)
	}
	if told < 100 {
		t.Errorf("got %d messages of 800, want more", told)
	}
	w.check(t)
}

// Who keeps something no longer than it has told is asked in vain, once.
func TestKeptNoLonger(t *testing.T) {
	w := crossed(breach{})
	a, b := w.nodes[0], w.nodes[1]
	a.Read("t", none, 10)
	b.log("t").bounds.Age = time.Second
	w.pass(patience) // what was got back is forgotten
	d := a.Reader("t", none)
	for i := 0; i < 5 && d.Read(10).Blocked; i++ {
		w.flow()
	}
	want(t, "position", d.Position(), a.log("t").has)
	w.check(t)
}

// A floor is taken only once all others have been asked: who is out of reach is waited
// for, for a while.
func TestFloorWaitsForAnswers(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west", "west")
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
	w.part(func(n *node) bool { return n == e })
	for i := range 10 {
		a.must("t", fmt.Sprint(i), none)
	}
	w.flow()
	b.log("t").bounds.Messages = 5
	b.trim(b.log("t"))
	w.cut = map[[2]string]bool{{a.ID, e.ID}: true, {e.ID, a.ID}: true}
	w.open(b, e)
	w.flow()
	want(t, "at once", e.Read("t", none, 100).Missed, none)
	w.pass(patience - time.Millisecond)
	w.flow()
	want(t, "a little later", e.Read("t", none, 100).Missed, none)
	w.pass(time.Millisecond)
	w.flow()
	got := e.Read("t", none, 100)
	want(t, "in the end", []any{got.Missed, len(got.Deliveries)}, []any{b.log("t").floor, 5})
	// What counts as seen is not delivered later.
	w.cut = map[[2]string]bool{}
	w.open(a, e)
	w.rest()
	w.check(t)
	want(t, "after the partition", len(e.contents("t")), 5)
	w.same("t")
	w.check(t)
}

// A member that comes into reach meanwhile is asked then.
func TestFloorAsksWhoComesLater(t *testing.T) {
	w := newWorld(1, breach{}, topics.Limits{Messages: 5, Bytes: 1 << 20, Age: time.Hour}, "east", "west", "west")
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
	w.part(func(n *node) bool { return n == e })
	for i := range 10 {
		a.must("t", fmt.Sprint(i), none)
	}
	w.flow()
	w.cut = map[[2]string]bool{{a.ID, e.ID}: true, {e.ID, a.ID}: true}
	w.open(b, e)
	w.flow()
	want(t, "with one out of reach", e.Read("t", none, 100).Position, none)
	w.cut = map[[2]string]bool{}
	w.open(a, e)
	w.flow()
	w.check(t)
	want(t, "with all in reach", e.Read("t", none, 100).Missed, b.log("t").floor)
}

// What every member has dropped is left out of new messages, and so an ended process's
// is in the end; while one keeps a message of it, or was not heard, it stays.
func TestEndedLeaveNewMessages(t *testing.T) {
	w := newWorld(1, breach{}, topics.Limits{Messages: 10, Bytes: 1 << 20, Age: time.Hour}, "east", "west", "west")
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[2]
	old := a.must("t", "old", none)
	w.flow()
	w.restart(a, breach{})
	w.rest()
	newest := func() *topics.Message {
		w.rest()
		b.must("t", "new", b.log("t").has)
		all := b.contents("t")
		return all[len(all)-1]
	}
	want(t, "while it is kept", newest().After.Has(old), true)
	e.log("t").bounds.Messages = 100
	for range 20 {
		b.must("t", "more", none)
	}
	want(t, "while one member keeps it", newest().After.Has(old), true)
	e.log("t").bounds.Messages = 10
	e.trim(e.log("t"))
	w.part(func(n *node) bool { return n == e })
	want(t, "while that is out of reach", newest().After.Has(old), true)
	w.heal(func(n *node) bool { return n == e })
	w.rest()
	b.SetMembers([]peers.Member{a.Member, b.Member, e.Member, {ID: "id9"}})
	want(t, "while a member was never heard", newest().After.Has(old), true)
	b.SetMembers([]peers.Member{a.Member, b.Member, e.Member})
	want(t, "in the end", newest().After.Has(old), false)
	w.flow()
	w.causal("t")
	w.check(t)
}
