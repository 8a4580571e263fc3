package topicsync

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// check fails on what went wrong in a world.
func (w *world) check(t *testing.T) {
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

// Two clients behind one member that never read each other are concurrent, and each
// comes to a reader that has the other's.
func TestTwoClientsBehindOneMember(t *testing.T) {
	for _, c := range []struct {
		broken breach
		order  vclock.Order
		left   []string
	}{
		{breach{}, vclock.Concurrent, []string{"x"}},
		{breach{vectors: true}, vclock.Concurrent, nil}, // x is lost
		{breach{nodeClock: true}, vclock.Before, []string{"x"}},
	} {
		w := newWorld(1, c.broken, testBounds, "east", "west")
		x := w.nodes[0].must("t", "x", none)
		y := w.nodes[0].must("t", "y", none)
		w.flow()
		w.check(t)
		all := w.nodes[1].contents("t")
		want(t, "order", all[0].Order(all[1]), c.order)
		want(t, "concurrent", all[0].Concurrent(all[1]), c.order == vclock.Concurrent)
		want(t, "dots", []vclock.Dot{all[0].Dot, all[1].Dot}, []vclock.Dot{x, y})
		place := c.broken.vector(vclock.Dots(y)) // of a reader that was told y alone
		want(t, "left", w.nodes[1].Read("t", place, 10).texts(), c.left)
	}
}

// Of its own messages a publisher names only the last.
func TestOwnMessagesAreInOrder(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east")
	var own vclock.Context
	for n := uint64(1); n <= 3; n++ {
		r, err, _ := w.nodes[0].publish(topics.Publish{Topic: "t", After: own, ID: topics.ID{Publisher: [16]byte{1}, Count: n}}, peers.Local)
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

// A member that is asked to publish after what it lacks asks its peers first.
func TestPublishAfterWhatIsLacking(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, twoSites...)
	a, b, e := w.nodes[0], w.nodes[1], w.nodes[4]
	w.part(func(n *node) bool { return n == a })
	x := vclock.Dots(a.must("t", "x", none))
	w.flow()
	// a is out of reach, and nobody else has x.
	var got error
	b.Publish(topics.Publish{Topic: "t", Payload: []byte("y"), After: x}, peers.Local, w.now.Add(time.Minute), func(_ peers.Receipt, err error) { got = err })
	w.flow()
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
	e.Publish(topics.Publish{Topic: "t", Payload: []byte("y"), After: x}, peers.All, w.now.Add(time.Minute), func(r peers.Receipt, err error) { receipt, got = r, err })
	w.flow()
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

// What was lost with the process that had taken it does not keep its reader from
// publishing.
func TestPublishAfterWhatIsLost(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	w.part(eastern)
	x := vclock.Dots(a.must("t", "x", none))
	w.restart(a, breach{})
	w.heal(eastern)
	w.flow()
	var got error = peers.ErrBehind
	b.Publish(topics.Publish{Topic: "t", Payload: []byte("y"), After: x}, peers.TwoSites, w.now.Add(time.Minute), func(_ peers.Receipt, err error) { got = err })
	w.flow()
	w.check(t)
	if got != nil {
		t.Fatal(got)
	}
	want(t, "after", a.contents("t")[0].After, none)
}

func TestAwait(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, twoSites...)
	a, d, e := w.nodes[0], w.nodes[3], w.nodes[4]
	w.part(func(n *node) bool { return n == e })
	x := vclock.Dots(a.must("t", "x", none))
	w.flow()
	w.heal(func(n *node) bool { return n == e })
	got := errors.New("not called")
	e.Await("t", x, w.now.Add(time.Minute), func(err error) { got = err })
	w.flow()
	want(t, "await", got, nil)
	want(t, "contents", e.Read("t", none, 1).texts(), []string{"x"})

	// A member that is connected and does not answer is waited for until the instant.
	unheard := vclock.Dots(vclock.Dot{Actor: vclock.Actor{99}, Counter: 7})
	got = errors.New("not called")
	d.Await("t", unheard, w.now.Add(time.Second), func(err error) { got = err })
	want(t, "await", got, "not called")
	d.Tick(w.now.Add(time.Second))
	want(t, "await", got, `behind: this member lacks what you have seen elsewhere, and has not heard m0, m1, m2, m4; ask again, or another member`)
	got = nil
	d.Await("t", vclock.UpTo(d.actor, 1), w.now, func(err error) { got = err })
	if !errors.Is(got, leases.ErrInvalid) {
		t.Errorf("a position with a message that was never taken: got %v, want ErrInvalid", got)
	}
}

// Nothing is lost while a member in reach has it, though it is slow to send it.
func TestAwaitASlowMember(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	w.part(eastern)
	x := vclock.Dots(a.must("t", "x", none))
	w.heal(eastern)
	got := errors.New("not called")
	b.Await("t", x, w.now.Add(time.Minute), func(err error) { got = err })
	for w.carry(b, a) { // the ask
	}
	for b.logs["t"].source == nil && w.carry(a, b) { // its answer
	}
	want(t, "pulls", b.logs["t"].source != nil && b.peers[a.ID].answered["t"] > 0, true)
	b.Tick(w.now.Add(patience))
	want(t, "await", got, "not called")
	want(t, "pulls", b.logs["t"].source == nil, true)
	w.flow()
	want(t, "await", got, nil)
	want(t, "contents", b.Read("t", none, 1).texts(), []string{"x"})
	w.check(t)
}

// A pull that brought nothing is repeated once the member has more.
func TestPullInVain(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	a := w.nodes[0]
	w.flow()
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
	wants("at first", &digest{topic: "t", has: has}, true)
	wants("in vain", &digest{topic: "t", has: has, end: true}, false)
	wants("as before", &digest{topic: "t", has: has}, false)
	wants("when it has more", &digest{topic: "t", has: vclock.UpTo(actorX, 2)}, true)
	wants("in vain", &digest{topic: "t", has: has, end: true}, false)
	wants("when it sends what is early", &records{topic: "t", aged: []aged{{early, 0}}}, true)
}

// What a process has told is not held to be had by the next one of the same name.
func TestRestartedMemberHasNothing(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	p := topics.Publish{Topic: "t", Payload: []byte("x"), ID: topics.ID{Publisher: [16]byte{1}, Count: 1}}
	a.publish(p, peers.Local)
	w.flow()
	_, _, done := a.publish(p, peers.All)
	want(t, "confirmed", done, true)
	w.restart(b, breach{})
	_, _, done = a.publish(p, peers.All)
	want(t, "confirmed by one that has just started", done, false)
	w.flow()
	_, _, done = a.publish(p, peers.All)
	want(t, "confirmed", done, true)
	w.check(t)
}

func TestConfirmations(t *testing.T) {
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
		{peers.TwoSites, []string{"east"}, nil, false},
		{peers.All, twoSites, nil, true},
		{peers.All, twoSites, func(n *node) bool { return n.ID == "id3" }, false},
	} {
		w := newWorld(1, breach{}, testBounds, c.sites...)
		if c.cut != nil {
			w.part(c.cut)
		}
		got, done := peers.Receipt{}, 0
		var err error
		w.nodes[0].Publish(topics.Publish{Topic: "t", Payload: []byte("x")}, c.want, w.now.Add(time.Second), func(r peers.Receipt, e error) {
			got, err = r, e
			done++
		})
		w.rest()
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

// A repeat is the same message, at the member that took it and at one that was told of
// it.
func TestRepeats(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west", "west")
	p := topics.Publish{Topic: "t", Payload: []byte("x"), ID: topics.ID{Publisher: [16]byte{1}, Count: 1}}
	first, err, _ := w.nodes[0].publish(p, peers.Local)
	if err != nil {
		t.Fatal(err)
	}
	again, err, done := w.nodes[0].publish(p, peers.Local)
	want(t, "again", []any{again.Dot, err, done}, []any{first.Dot, nil, true})
	w.flow()
	var other peers.Receipt
	w.nodes[1].Publish(p, peers.TwoSites, w.now.Add(time.Second), func(r peers.Receipt, e error) { other, err = r, e })
	w.flow()
	want(t, "elsewhere", []any{other.Dot, err}, []any{first.Dot, nil})
	want(t, "contents", len(w.nodes[1].contents("t")), 1)
	var all peers.Receipt
	w.nodes[2].Publish(p, peers.All, w.now.Add(time.Second), func(r peers.Receipt, e error) { all, err = r, e })
	w.flow()
	want(t, "confirmed elsewhere", []any{all.Dot, all.Confirmed, err}, []any{first.Dot, peers.All, nil})

	p.Payload = []byte("y")
	if _, err, _ := w.nodes[0].publish(p, peers.Local); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("another message under the same count: got %v, want ErrInvalid", err)
	}
	w.check(t)
}

// A partition lets one message be taken twice. It is delivered once, from any position.
func TestTakenTwice(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	p := topics.Publish{Topic: "t", Payload: []byte("x"), ID: topics.ID{Publisher: [16]byte{1}, Count: 1}}
	w.part(eastern)
	for _, n := range w.nodes {
		n.publish(p, peers.Local)
	}
	early := w.nodes[0].Read("t", none, 10)
	w.heal(eastern)
	w.flow()
	w.check(t)
	for _, n := range w.nodes {
		b := n.Read("t", none, 10)
		want(t, n.Name, b.texts(), []string{"x"})
		want(t, n.Name+" position", b.Position, n.log("t").has)
		want(t, n.Name+" from there", n.Read("t", early.Position, 10).texts(), []string(nil))
		want(t, n.Name+" order", n.Order(n.contents("t")[0], n.contents("t")[1]), vclock.Equal)
	}
}

// Where the first of the two was dropped, nobody knows that it was the same.
func TestTakenTwiceAndDropped(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west")
	a, b := w.nodes[0], w.nodes[1]
	p := topics.Publish{Topic: "t", Payload: []byte("x"), ID: topics.ID{Publisher: [16]byte{1}, Count: 1}}
	w.part(eastern)
	a.publish(p, peers.Local)
	b.publish(p, peers.Local)
	place := a.Read("t", none, 10).Position
	w.heal(eastern)
	w.flow()
	a.log("t").bounds.Messages = 1
	a.trim(a.log("t"))
	w.check(t)
	want(t, "of both", a.Read("t", place, 10).texts(), []string{"x"})
	again, err, _ := a.publish(p, peers.Local)
	want(t, "the one that is kept", []any{again.Dot, err}, []any{vclock.Dot{Actor: b.actor, Counter: 1}, nil})
}

func TestValidation(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east")
	n := w.nodes[0]
	var holes []vclock.Interval
	for i := range uint64(topics.MaxContext + 1) {
		holes = append(holes, vclock.Interval{Actor: vclock.Actor{9}, From: 2*i + 1, To: 2*i + 1})
	}
	for name, c := range map[string]struct {
		p  topics.Publish
		is error
	}{
		"no name":         {topics.Publish{}, leases.ErrInvalid},
		"long name":       {topics.Publish{Topic: strings.Repeat("x", topics.MaxTopic+1)}, leases.ErrInvalid},
		"space":           {topics.Publish{Topic: "a b"}, leases.ErrInvalid},
		"reserved":        {topics.Publish{Topic: topics.Journal}, leases.ErrInvalid},
		"payload":         {topics.Publish{Topic: "t", Payload: make([]byte, topics.MaxPayload+1)}, leases.ErrExhausted},
		"count alone":     {topics.Publish{Topic: "t", ID: topics.ID{Count: 1}}, leases.ErrInvalid},
		"publisher alone": {topics.Publish{Topic: "t", ID: topics.ID{Publisher: [16]byte{1}}}, leases.ErrInvalid},
		"time":            {topics.Publish{Topic: "t", At: -1}, leases.ErrInvalid},
		"own future":      {topics.Publish{Topic: "t", After: vclock.UpTo(n.actor, 1)}, leases.ErrInvalid},
		"holes":           {topics.Publish{Topic: "t", After: vclock.NewContext(holes...)}, leases.ErrInvalid},
	} {
		if _, err, done := n.publish(c.p, peers.Local); !done || !errors.Is(err, c.is) {
			t.Errorf("%s: got %v, want %v", name, err, c.is)
		}
	}
	if _, err, _ := n.publish(topics.Publish{Topic: "t"}, peers.All+1); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("confirmation: got %v, want ErrInvalid", err)
	}
	if _, err := n.PublishReserved("t", nil, 0); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("a note in a client's topic: got %v, want ErrInvalid", err)
	}
	want(t, "topics", n.Topics(), []topics.Topic{})
}

// A flood of one topic takes nothing from another, nor from the journal.
func TestFlood(t *testing.T) {
	w := newWorld(1, breach{}, topics.Limits{Messages: 10, Bytes: 1 << 20, Age: time.Hour}, "east", "west")
	a := w.nodes[0]
	a.must("quiet", "x", none)
	if _, err := a.PublishReserved(topics.Journal, []byte("failover"), 1); err != nil {
		t.Fatal(err)
	}
	for i := range 100 {
		a.must("flood", fmt.Sprint(i), none)
	}
	w.rest()
	w.check(t)
	for _, n := range w.nodes {
		for topic, count := range map[string]int{"quiet": 1, topics.Journal: 1, "flood": 10} {
			want(t, n.Name+" "+topic, len(n.contents(topic)), count)
		}
		want(t, "floor", n.log("flood").floor, vclock.UpTo(a.actor, 90))
		want(t, "changed", slices.IsSortedFunc(n.Topics(), func(a, b topics.Topic) int { return strings.Compare(a.Name, b.Name) }), true)
	}
}

// The bounds over all topics are told at the door; a full topic makes room in itself.
func TestDoor(t *testing.T) {
	w := newWorld(1, breach{}, topics.Limits{Messages: 3, Bytes: 1 << 20, Age: time.Hour}, "east", "west")
	a := w.nodes[0]
	a.Replica.cfg.Topics, a.Replica.cfg.Total = 2, 6*overhead
	for _, topic := range []string{"t", "t", "t", "t", "u", "u", "u", "u", "t"} {
		a.must(topic, "", none)
	}
	a.Replica.cfg.Total = 6*overhead - 1
	for name, c := range map[string]struct {
		p    topics.Publish
		flag string
	}{
		"another topic": {topics.Publish{Topic: "v"}, "--max-topics"},
		"a longer one":  {topics.Publish{Topic: "t", Payload: []byte("x")}, "--topic-total-bytes"},
	} {
		_, err, _ := a.publish(c.p, peers.Local)
		var full *leases.ExhaustedError
		if !errors.As(err, &full) || full.Flag != c.flag {
			t.Errorf("%s: got %v, want one that names %s", name, err, c.flag)
		}
	}
	a.must("t", "", none)
	want(t, "bytes", a.Bytes(), 6*overhead)
	// What another member took is joined whatever the bounds.
	w.nodes[1].must("v", "", none)
	w.flow()
	w.check(t)
	want(t, "joined", len(a.contents("v")), 1)
}

func TestDepart(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, twoSites...)
	a := w.nodes[0]
	w.part(eastern)
	a.must("t", "x", none)
	w.flow()
	gone := false
	a.Drain(func() { gone = true })
	w.flow()
	want(t, "departed, with the other site out of reach", gone, false)
	w.heal(eastern)
	w.flow()
	want(t, "departed", gone, true)
	want(t, "contents", w.nodes[3].Read("t", none, 1).texts(), []string{"x"})
	w.check(t)
}

// What others took is passed on too.
func TestDepartWithWhatOthersTook(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, twoSites...)
	w.part(eastern)
	w.nodes[0].must("t", "x", none)
	w.flow()
	w.crash(w.nodes[0])
	w.heal(eastern)
	gone := false
	w.nodes[1].Drain(func() { gone = true })
	w.flow()
	w.check(t)
	want(t, "departed", gone, true)
}

func TestSynced(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, twoSites...)
	a, e := w.nodes[0], w.nodes[4]
	missing, ok := e.Synced()
	want(t, "synced at the start", []any{missing, ok}, []any{[]string{"m0", "m1", "m2"}, false})
	a.must("t", "x", none)
	w.rest()
	_, ok = e.Synced()
	want(t, "synced", ok, true)
	w.part(func(n *node) bool { return n == a })
	w.restart(e, breach{})
	w.rest()
	missing, ok = e.Synced()
	want(t, "synced with one out of reach", []any{missing, ok}, []any{[]string{"m0"}, false})
	w.check(t)
}

// A member that was removed is not heard, and is waited for no longer.
func TestRemoved(t *testing.T) {
	w := newWorld(1, breach{}, testBounds, "east", "west", "west")
	a, b := w.nodes[0], w.nodes[1]
	w.crash(w.nodes[2])
	var got error
	a.Publish(topics.Publish{Topic: "t"}, peers.All, w.now.Add(time.Minute), func(_ peers.Receipt, err error) { got = err })
	w.flow()
	a.SetMembers([]peers.Member{a.Member, b.Member})
	want(t, "publish", got, nil)
	if err := a.Receive("id2", greeted{}.append(nil)); err == nil {
		t.Error("a removed member was heard, want it refused")
	}
	if _, ok := a.Next("id2"); ok {
		t.Error("something is sent to a removed member")
	}
}
