package checkpointsync

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// replica returns one whose actor and name are of a letter.
func replica(name string, without exempt, members ...peers.Member) *Replica {
	i := slices.IndexFunc(members, func(m peers.Member) bool { return m.Name == name })
	r := NewReplica(ReplicaConfig{
		Self: members[i], Actor: vclock.Actor{name[0]}, Limits: checkpoints.DefaultLimits(), without: without,
		TokenIssued: func(string, tokens.Token) bool { return true },
	})
	r.SetMembers(members)
	return r
}

// connect opens a stream between two.
func connect(a, b *Replica) {
	a.Connected(b.cfg.Self.ID, b.cfg.Actor)
	b.Connected(a.cfg.Self.ID, a.cfg.Actor)
}

// pump carries all there is to say between two and returns the sizes of the messages.
func pump(t testing.TB, a, b *Replica) (sizes []int) {
	t.Helper()
	for moved := true; moved; {
		moved = false
		for range 2 {
			if m, ok := a.Next(b.cfg.Self.ID); ok {
				if err := b.Receive(a.cfg.Self.ID, m); err != nil {
					t.Fatal(err)
				}
				sizes, moved = append(sizes, len(m)), true
			}
			a, b = b, a
		}
	}
	return sizes
}

// exchange lets one of two begin an exchange, and carries it through.
func exchange(t testing.TB, a, b *Replica) []int {
	t.Helper()
	a.peers[b.cfg.Self.ID].out = &outgoing{}
	return pump(t, a, b)
}

func putAt(t testing.TB, r *Replica, k checkpoints.Key, del bool) {
	t.Helper()
	v := checkpoints.NewView(k, r.Store().State(k))
	p := checkpoints.Put{Key: k, Token: 1, Writer: checkpoints.Writer{1}, N: v.N + 1, Delete: del, Context: v.Context}
	r.Put(p, 0, peers.Local, func(_ peers.Receipt, err error) {
		if err != nil {
			t.Fatal(err)
		}
	})
}

// TestEras: a knows only b. b has given a version to c, and c to d, before a deletion came
// from a. b has settled it with a and c; d has not heard of it.
func TestEras(t *testing.T) {
	run := func(without exempt) *Replica {
		a, b, c, d := member("a", 0, "north"), member("b", 0, "north"), member("c", 0, "south"), member("d", 0, "south")
		ra := replica("a", without, a, b)
		rb, rc, rd := replica("b", without, a, b, c), replica("c", without, a, b, c, d), replica("d", without, a, b, c, d)
		for _, p := range [][2]*Replica{{ra, rb}, {rb, rc}, {rc, rd}} {
			connect(p[0], p[1])
		}
		putAt(t, ra, keyOf(1), false)
		pump(t, ra, rb)
		exchange(t, rb, rc)
		exchange(t, rc, rd)
		putAt(t, ra, keyOf(1), true)
		connect(ra, rb) // the push is lost
		for range 4 {
			exchange(t, ra, rb)
			exchange(t, rb, rc)
		}
		ra.SetMembers([]peers.Member{a, b, c, d})
		connect(ra, rd)
		exchange(t, ra, rd)
		return ra
	}
	if got := alive(run(exempt{}).Store().State(keyOf(1))); got != nil {
		t.Errorf("got %v, want what is deleted to stay so", got)
	}
	if got := alive(run(exempt{eras: true}).Store().State(keyOf(1))); got == nil {
		t.Error("it does not matter who counts which processes as members'")
	}
}

// TestStrangers: nothing is taken from, nor told to, who is no member.
func TestStrangers(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "south")
	ra, rc := replica("a", exempt{}, a, b), replica("c", exempt{}, a, b, c)
	connect(ra, rc)
	putAt(t, rc, keyOf(1), false)
	m, ok := rc.Next(a.ID)
	if err := ra.Receive(c.ID, m); !ok || !errors.Is(err, errStranger) || ra.Store().Len() > 0 {
		t.Errorf("got %v, %v, want %v", ok, err, errStranger)
	}
	if m, ok := ra.Next(c.ID); ok {
		t.Errorf("got %v for a stranger", kind(m[0]))
	}
	ra.SetMembers([]peers.Member{a, b, c})
	if err := ra.Receive(c.ID, m); err != nil || ra.Store().Len() != 1 {
		t.Errorf("got %v from a member", err)
	}

	var got error
	ra.Put(checkpoints.Put{Key: keyOf(2), Token: 1, Writer: checkpoints.Writer{1}, N: 1}, 0, peers.All, func(_ peers.Receipt, err error) { got = err })
	ra.SetMembers([]peers.Member{b, c})
	if got == nil || ra.Store().Len() != 0 {
		t.Errorf("got %v and %d keys after the removal", got, ra.Store().Len())
	}
	ra.Put(checkpoints.Put{Key: keyOf(2), Token: 1, Writer: checkpoints.Writer{1}, N: 2}, 0, peers.Local, func(_ peers.Receipt, err error) { got = err })
	if !errors.Is(got, leases.ErrUnavailable) {
		t.Errorf("got %v, want %v", got, leases.ErrUnavailable)
	}
}

// TestSlowPeer: what waits for a peer that takes nothing is bounded, and comes to it by an
// exchange.
func TestSlowPeer(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
	connect(ra, rb)
	ra.Tick(1)
	exchange(t, ra, rb)
	confirmed := 0
	for i := range 3 * maxDirty {
		k := checkpoints.Key{Lease: "jobs/1", Name: fmt.Sprint(i % (2 * maxDirty))}
		v := checkpoints.NewView(k, ra.Store().State(k))
		ra.Put(checkpoints.Put{Key: k, Token: 1, Writer: checkpoints.Writer{1}, N: v.N + 1, Context: v.Context}, 0, peers.TwoSites, func(_ peers.Receipt, err error) {
			if err == nil {
				confirmed++
			}
		})
	}
	p := ra.peers[b.ID]
	if len(p.dirty.keys) != maxDirty || len(p.isDirty) != maxDirty {
		t.Fatalf("%d keys wait, want %d", len(p.dirty.keys), maxDirty)
	}
	for range maxPushes + 10 {
		m, ok := ra.Next(b.ID)
		if !ok {
			break
		}
		if err := rb.Receive(a.ID, m); err != nil {
			t.Fatal(err)
		}
	}
	if len(p.pushes) != maxPushes {
		t.Errorf("%d pushes are not acknowledged, want %d", len(p.pushes), maxPushes)
	}
	ra.Tick(clock.Instant(time.Second))
	pump(t, ra, rb)
	if confirmed != 3*maxDirty || ra.Hash() != rb.Hash() {
		t.Errorf("%d puts are confirmed, want %d", confirmed, 3*maxDirty)
	}
}

// TestBatches exchanges a large store with one that is empty: no message exceeds the bound,
// but one with a single state.
func TestBatches(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	for _, begins := range []string{"full", "empty"} {
		ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
		for i := range 20000 {
			ra.Store().Put(checkpoints.Put{Key: checkpoints.Key{Lease: fmt.Sprint("jobs/", i), Name: "offset"}, Token: 1, Writer: checkpoints.Writer{1}, N: 1, Data: make([]byte, 20)}, "a", "north", 0)
		}
		ra.Store().Put(checkpoints.Put{Key: keyOf(1), Token: 1, Writer: checkpoints.Writer{1}, N: 1, Data: make([]byte, checkpoints.MaxValue)}, "a", "north", 0)
		connect(ra, rb)
		if begins == "empty" {
			ra, rb = rb, ra
		}
		sizes := exchange(t, ra, rb)
		slices.Sort(sizes)
		if n := len(sizes); sizes[n-1] < checkpoints.MaxValue || sizes[n-2] > maxBatch || n > 100 {
			t.Errorf("%d messages, the largest of %d and %d bytes", n, sizes[n-1], sizes[n-2])
		}
		if ra.Hash() != rb.Hash() || rb.Store().Len() != 20001 || !ra.Synced() || !rb.Synced() {
			t.Errorf("%d of %d keys have come", rb.Store().Len(), ra.Store().Len())
		}
	}
}

// TestBehind: a read that shows what this member lacks asks the others.
func TestBehind(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "west")
	ra, rb := replica("a", exempt{}, a, b, c), replica("b", exempt{}, a, b, c)
	putAt(t, rb, keyOf(1), false)
	seen := rb.Store().State(keyOf(1)).Context
	read := func() (f checkpoints.ReadResult) {
		ra.Read(keyOf(1), seen, false, func(got checkpoints.ReadResult) { f = got })
		pump(t, ra, rb)
		return f
	}
	if f := read(); f.View.Winner != nil || fmt.Sprint(f.Missing) != "[b c]" {
		t.Errorf("got %+v, want nothing, and b and c missing", f)
	}
	connect(ra, rb)
	rb.peers[a.ID].dirty = sending{}
	if f := read(); f.View.Winner == nil || f.Missing != nil {
		t.Errorf("got %+v, want what b has", f)
	}
	if ra.Store().Len() != 1 {
		t.Error("what was answered was not joined")
	}
}

// TestNotBehind: what all have dropped nobody is behind of, also while a member is down. But
// what a process has taken that has come out of reach may be there.
func TestNotBehind(t *testing.T) {
	for _, without := range []exempt{{}, {behind: true}} {
		a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "west")
		former, rb, rc := replica("a", without, a, b, c), replica("b", without, a, b, c), replica("c", without, a, b, c)
		for _, p := range [][2]*Replica{{former, rb}, {former, rc}, {rb, rc}} {
			connect(p[0], p[1])
		}
		replaced, deleted := keyOf(1), keyOf(2)
		putAt(t, former, replaced, false)
		pump(t, former, rb)
		putAt(t, rb, replaced, false)
		putAt(t, rb, deleted, true)
		seen := map[checkpoints.Key]vclock.Context{replaced: rb.Store().State(replaced).Context, deleted: rb.Store().State(deleted).Context}
		ra := NewReplica(ReplicaConfig{Self: a, Actor: vclock.Actor{'a', 2}, Limits: checkpoints.DefaultLimits(), without: without, TokenIssued: rb.cfg.TokenIssued})
		ra.SetMembers([]peers.Member{a, b, c})
		connect(ra, rb)
		connect(ra, rc)
		for range 8 {
			exchange(t, ra, rb)
			exchange(t, rb, rc)
			exchange(t, rc, ra)
		}
		if n, left := rb.Store().Len(), rb.Store().State(replaced).Context; n != 1 || left.Covers(seen[replaced]) {
			t.Fatalf("%d keys are left, and %v", n, left)
		}
		rb.Disconnected(c.ID)
		ra.Disconnected(c.ID)
		read := func(at *Replica, k checkpoints.Key, seen vclock.Context) (f checkpoints.ReadResult) {
			t.Helper()
			cancel := at.Read(k, seen, false, func(got checkpoints.ReadResult) { f = got })
			pump(t, ra, rb)
			cancel()
			return f
		}
		for name, f := range map[string]checkpoints.ReadResult{
			"an ended one's":      read(rb, replaced, seen[replaced]),
			"its own":             read(rb, deleted, seen[deleted]),
			"of who has answered": read(ra, deleted, seen[deleted]),
		} {
			if behind := f.Missing != nil; behind != without.behind {
				t.Errorf("%s, without %+v: got %+v", name, without, f)
			}
		}
		if f := read(rb, replaced, vclock.UpTo(vclock.Actor{'c', 2}, 1)); fmt.Sprint(f.Missing) != "[c]" {
			t.Errorf("a process of c that b has not heard of: got %+v, want c missing", f)
		}
		rb.Disconnected(a.ID)
		ra.Disconnected(b.ID)
		if f := read(ra, deleted, seen[deleted]); fmt.Sprint(f.Missing) != "[b c]" {
			t.Errorf("nobody is heard: got %+v, want b and c missing", f)
		}
	}
}

// TestBehindAfterRemoval: a member that was removed and has come back, in the same process,
// does not know what it has taken itself.
func TestBehindAfterRemoval(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "west")
	r := replica("a", exempt{}, a, b, c)
	putAt(t, r, keyOf(1), false)
	seen := r.Store().State(keyOf(1)).Context
	r.SetMembers([]peers.Member{b, c})
	r.SetMembers([]peers.Member{a, b, c})
	var f checkpoints.ReadResult
	r.Read(keyOf(1), seen, false, func(got checkpoints.ReadResult) { f = got })()
	if fmt.Sprint(f.Missing) != "[b c]" {
		t.Errorf("got %+v, want b and c missing, which may have it", f)
	}
}

// TestMessages: what is not the canonical form of a message, comes out of turn, or has
// versions of the receiver that it never made, is refused, and changes nothing.
func TestMessages(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	made := vclock.State[checkpoints.Value]{Context: vclock.UpTo(vclock.Actor{'a'}, 3), Versions: []checkpoints.Version{{Dot: vclock.Dot{Actor: vclock.Actor{'a'}, Counter: 3}, Value: checkpoints.Value{Token: 1, Writer: checkpoints.Writer{1}, N: 1}}}}
	for what, m := range map[string][]byte{
		"nothing":            {},
		"an unknown kind":    {200},
		"no kind":            {0},
		"a cut push":         {byte(kindPush), 1},
		"a version made up":  carried{Key: keyOf(1), State: made}.append([]byte{byte(kindPush)}),
		"an ack of nothing":  {byte(kindAck), 1},
		"a reply":            reply{}.encode(),
		"keys":               keys{Last: true}.encode(),
		"a want":             encodeWant(nil),
		"states given":       carried{Key: keyOf(1), State: checkpoints.State{Context: vclock.UpTo(vclock.Actor{'b'}, 3)}}.append([]byte{byte(kindGive)}),
		"states returned":    carried{Key: keyOf(1), State: checkpoints.State{Context: vclock.UpTo(vclock.Actor{'b'}, 3)}}.append([]byte{byte(kindReturn)}),
		"an end":             append([]byte{byte(kindEnd)}, make([]byte, 16)...),
		"a done":             {byte(kindDone)},
		"an answer":          answer{ID: 1}.encode(),
		"unsorted members":   begin{Members: []known{{ID: "b"}, {ID: "a"}}}.encode(),
		"something more":     append(ask{1, keyOf(1)}.encode(), 0),
		"a key of no letter": ask{1, checkpoints.Key{Lease: "", Name: ""}}.encode(),
	} {
		r := replica("a", exempt{}, a, b)
		connect(r, replica("b", exempt{}, a, b))
		if err := r.Receive(b.ID, m); err == nil {
			t.Errorf("%s: no error", what)
		}
		if r.Store().Len() > 0 || r.seq > 0 {
			t.Errorf("%s: something has changed", what)
		}
	}
}

// FuzzReceive gives a member whatever bytes: no panic, and after an error nothing has
// changed.
func FuzzReceive(f *testing.F) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	talk := func() [][]byte {
		ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
		var all [][]byte
		connect(ra, rb)
		putAt(f, ra, keyOf(1), false)
		putAt(f, rb, keyOf(2), true)
		rb.Read(keyOf(3), vclock.Context{}, true, func(checkpoints.ReadResult) {})
		ra.peers[b.ID].out, rb.peers[a.ID].out = &outgoing{}, &outgoing{}
		for moved := true; moved; {
			moved = false
			for range 2 {
				if m, ok := ra.Next(rb.cfg.Self.ID); ok {
					all, moved = append(all, m), true
					if err := rb.Receive(ra.cfg.Self.ID, m); err != nil {
						f.Fatal(err)
					}
				}
				ra, rb = rb, ra
			}
		}
		return all
	}
	for _, m := range talk() {
		f.Add(uint8(0), m)
		f.Add(uint8(3), m)
	}
	f.Fuzz(func(t *testing.T, turns uint8, m []byte) {
		ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
		connect(ra, rb)
		putAt(t, ra, keyOf(1), false)
		putAt(t, rb, keyOf(2), true)
		ra.Read(keyOf(3), vclock.Context{}, true, func(checkpoints.ReadResult) {})
		ra.peers[b.ID].out, rb.peers[a.ID].out = &outgoing{}, &outgoing{}
		for range turns % 16 { // as far as the talk has come
			for range 2 {
				if m, ok := ra.Next(rb.cfg.Self.ID); ok {
					if err := rb.Receive(ra.cfg.Self.ID, m); err != nil {
						t.Fatal(err)
					}
				}
				ra, rb = rb, ra
			}
		}
		seq, hash := ra.seq, ra.Hash()
		if err := ra.Receive(b.ID, m); err != nil && (ra.seq != seq || ra.Hash() != hash) {
			t.Errorf("%v, and something has changed", err)
		}
		for range 100 {
			if m, ok := ra.Next(b.ID); !ok || len(m) > maxMessage {
				break
			}
		}
	})
}

// TestWantIsCanonical: other bits than those of the list are refused.
func TestWantIsCanonical(t *testing.T) {
	for n := range 20 {
		wanted := make([]bool, n)
		for i := range wanted {
			wanted[i] = i%3 == 0
		}
		b := encodeWant(wanted)[1:]
		if got, err := readWant(b, n); err != nil || !slices.Equal(got, wanted) {
			t.Errorf("got %v, %v", got, err)
		}
		if _, err := readWant(append(bytes.Clone(b), 0), n); err == nil {
			t.Error("a byte more is taken")
		}
	}
}

// BenchmarkIdle is an exchange of two that have the same.
func BenchmarkIdle(b *testing.B) {
	all := []peers.Member{member("a", 0, "north"), member("b", 0, "north"), member("c", 0, "south"), member("d", 0, "south")}
	ra, rb := replica("a", exempt{}, all...), replica("b", exempt{}, all...)
	for i := range 20000 {
		ra.Store().Put(checkpoints.Put{Key: checkpoints.Key{Lease: fmt.Sprint("jobs/", i), Name: "offset"}, Token: 1, Writer: checkpoints.Writer{1}, N: 1}, "a", "north", 0)
	}
	connect(ra, rb)
	exchange(b, ra, rb)
	var bytes int
	for b.Loop() {
		bytes = 0
		for _, n := range exchange(b, ra, rb) {
			bytes += n
		}
	}
	b.ReportMetric(float64(bytes), "wire-B/op")
}

// TestContextsNobodyKnows: a context may show what nobody has made, or what its writer has
// never read. It replaces nothing that is not known where it is put.
func TestContextsNobodyKnows(t *testing.T) {
	run := func(without exempt) (saved bool, winner tokens.Token) {
		a, b := member("a", 0, "north"), member("b", 0, "south")
		ra, rb := replica("a", without, a, b), replica("b", without, a, b)
		high := putFor(ra, checkpoints.Put{Key: keyOf(1), Token: 7, Writer: checkpoints.Writer{7}, N: 1}, peers.Local)
		// b is cut off and its table shows 5. Its holder says that it has read what a has, and of
		// no greater token.
		putFor(rb, checkpoints.Put{Key: keyOf(1), Token: 5, Writer: checkpoints.Writer{5}, N: 2, Context: vclock.Dots(high.Dot).Union(vclock.UpTo(vclock.Actor{'a'}, vclock.MaxCounter))}, peers.Local)
		connect(ra, rb)
		exchange(t, ra, rb)
		winner = checkpoints.NewView(keyOf(1), ra.Store().State(keyOf(1))).Winner.Value.Token
		saved = true
		for i, r := range []*Replica{ra, rb} {
			v := checkpoints.NewView(keyOf(1), r.Store().State(keyOf(1)))
			o := putFor(r, checkpoints.Put{Key: keyOf(1), Token: 8, Writer: checkpoints.Writer{8, byte(i)}, N: v.N + 1, Context: v.Context}, peers.Local)
			saved = saved && o.err == nil
		}
		return saved, winner
	}
	if saved, winner := run(exempt{}); !saved || winner != 7 {
		t.Errorf("the next holder can save: %v; the winner's token is %v, want 7", saved, winner)
	}
	if saved, winner := run(exempt{unheard: true}); saved || winner != 5 {
		t.Error("what is unknown may be replaced")
	}
}

// TestPutBehind: of what its writer has read elsewhere a member first asks, and then it is
// replaced.
func TestPutBehind(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "west")
	ra, rb := replica("a", exempt{}, a, b, c), replica("b", exempt{}, a, b, c)
	connect(ra, rb)
	exchange(t, ra, rb)
	putAt(t, rb, keyOf(1), false)
	rb.peers[a.ID].dirty = sending{} // the push is slow
	next := checkpoints.Put{Key: keyOf(1), Token: 2, Writer: checkpoints.Writer{2}, N: 1, Context: checkpoints.NewView(keyOf(1), rb.Store().State(keyOf(1))).Context, Read: 1}

	var err error
	cancel := ra.Put(next, 0, peers.Local, func(_ peers.Receipt, e error) { err = e })
	cancel()
	cancel()
	if !errors.Is(err, peers.ErrBehind) || ra.Store().Len() != 0 || ra.Status().Reads != 0 {
		t.Errorf("got %v and %d keys, want ErrBehind and nothing", err, ra.Store().Len())
	}
	put := putFor(ra, next, peers.TwoSites)
	if ra.Store().Len() != 0 {
		t.Error("it has asked nobody")
	}
	pump(t, ra, rb)
	s := ra.Store().State(keyOf(1))
	if !put.done || put.err != nil || len(s.Versions) != 1 || ra.Hash() != rb.Hash() {
		t.Errorf("got %+v and versions %v, want one in place of the other", put, s.Versions)
	}

	// Who is out of reach is not waited for, and what it alone has stays, until it is known.
	putAt(t, rb, keyOf(2), false)
	next.Key, next.Context = keyOf(2), checkpoints.NewView(keyOf(2), rb.Store().State(keyOf(2))).Context
	ra.Disconnected(b.ID)
	rb.Disconnected(a.ID)
	put = putFor(ra, next, peers.Local)
	connect(ra, rb)
	exchange(t, ra, rb)
	if !put.done || len(ra.Store().State(keyOf(2)).Versions) != 2 {
		t.Errorf("got %+v, %v, want both", put, ra.Store().State(keyOf(2)).Versions)
	}
	next.N, next.Context = 2, put.Context
	if put = putFor(ra, next, peers.Local); len(ra.Store().State(keyOf(2)).Versions) != 1 {
		t.Errorf("got %+v, %v, want the last one", put, ra.Store().State(keyOf(2)).Versions)
	}
}

// TestPutOfOneThatIsRemoved: a Put that waits for an answer ends with the membership.
func TestPutOfOneThatIsRemoved(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
	connect(ra, rb)
	p := onePut()
	p.Context = vclock.UpTo(rb.cfg.Actor, 1)
	put := putFor(ra, p, peers.All)
	ra.SetMembers([]peers.Member{b})
	if !put.done || put.err == nil || ra.Store().Len() != 0 || len(ra.claims) != 0 {
		t.Errorf("got %+v, %d keys", put, ra.Store().Len())
	}
}

// TestPutsWithoutAnswers: a writer does not know the dots of Puts whose answers were lost.
// They are not listed, and nobody can drop them: its next Put replaces them nonetheless.
func TestPutsWithoutAnswers(t *testing.T) {
	r := replica("a", exempt{}, member("a", 0, "north"))
	putFor(r, onePut(), peers.Local) // another writer's, which stays
	p := checkpoints.Put{Key: keyOf(1), Token: 2, Writer: checkpoints.Writer{2}}
	for i := range 4 * checkpoints.DefaultLimits().Siblings {
		p.N++
		put := putFor(r, p, peers.Local)
		if put.err != nil {
			t.Fatalf("put %d: %v", p.N, put.err)
		}
		if answered := i%2 == 1; answered {
			p.Context = put.Context
		}
	}
	if s := r.Store().State(p.Key); len(s.Versions) != 2 || len(checkpoints.NewView(p.Key, s).Others) != 1 {
		t.Errorf("got %v, want the last one, and the other writer's", s.Versions)
	}
}

// TestLocalPutOfOneThatIsRemoved: nothing is confirmed of a store that is being dropped.
func TestLocalPutOfOneThatIsRemoved(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
	connect(ra, rb)
	p := onePut()
	p.Context = vclock.UpTo(rb.cfg.Actor, 1)
	put := putFor(ra, p, peers.Local)
	ra.SetMembers([]peers.Member{b})
	if !errors.Is(put.err, peers.ErrNotMember) {
		t.Errorf("got %v with %d keys, want %v", put.err, ra.Store().Len(), peers.ErrNotMember)
	}
}

// TestCompleteReadBehind: a member that is all of its site has every confirmed version. Its
// reader may have seen a later one, for which those in reach are asked, and only those.
func TestCompleteReadBehind(t *testing.T) {
	for _, inReach := range []bool{true, false} {
		a, b := member("a", 0, "north"), member("b", 0, "south")
		ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
		connect(ra, rb)
		exchange(t, ra, rb)
		putAt(t, rb, keyOf(1), false)
		rb.peers[a.ID].dirty = sending{} // the push is slow
		if !inReach {
			ra.Disconnected(b.ID)
		}
		var f checkpoints.ReadResult
		ra.Read(keyOf(1), rb.Store().State(keyOf(1)).Context, true, func(got checkpoints.ReadResult) { f = got })
		pump(t, ra, rb)
		if !f.Complete || (f.View.Winner != nil) != inReach {
			t.Errorf("in reach %t: got %+v, want it complete, with what is in reach", inReach, f)
		}
	}
}
