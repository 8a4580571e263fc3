package checkpointsync

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// replica returns the replica of the named member. Its actor is the name's first letter.
func replica(name string, without rules.Set, members ...peers.Member) *Replica {
	i := slices.IndexFunc(members, func(m peers.Member) bool { return m.Name == name })
	r := NewReplica(ReplicaConfig{
		Self: members[i], Actor: vclock.Actor{name[0]}, Limits: checkpoints.DefaultLimits(), rules: without,
		TokenIssued: func(string, tokens.Token) bool { return true },
	})
	r.SetMembers(members)
	return r
}

func connect(a, b *Replica) {
	a.Connected(b.cfg.Self.ID, b.cfg.Actor)
	b.Connected(a.cfg.Self.ID, a.cfg.Actor)
}

// pump delivers messages until both replicas are idle, and returns the message sizes.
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

// exchange runs one exchange initiated by a.
func exchange(t testing.TB, a, b *Replica) []int {
	t.Helper()
	a.peers[b.cfg.Self.ID].out = &outgoing{}
	return pump(t, a, b)
}

func putAt(t testing.TB, r *Replica, k checkpoints.Key, del bool) {
	t.Helper()
	v := checkpoints.NewView(k, r.Store().State(k))
	p := checkpoints.Put{Key: k, Token: 1, Writer: checkpoints.Writer{1}, N: v.N + 1, Delete: del, Context: v.Context}
	r.Put(p, nil, 0, peers.Local, func(_ peers.Receipt, err error) {
		if err != nil {
			t.Fatal(err)
		}
	})
}

// a knows only of b. A version spreads from a through b and c to d, and then a deletes it. The
// tombstone becomes stable at b, but d has not seen it.
func TestCompactionRequiresMatchingGenerations(t *testing.T) {
	run := func(without rules.Set) *Replica {
		a, b, c, d := member("a", 0, "north"), member("b", 0, "north"), member("c", 0, "south"), member("d", 0, "south")
		ra := replica("a", without, a, b)
		rb, rc, rd := replica("b", without, a, b, c), replica("c", without, a, b, c, d), replica("d",
			without, a, b, c, d)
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
	if got := alive(run(rules.Set{}).Store().State(keyOf(1))); got != nil {
		t.Errorf("deleted versions %v reappeared", got)
	}
	if got := alive(run(rules.Without(rules.CompactGenerations)).Store().State(keyOf(1))); got == nil {
		t.Error("disabling the generation rule resurrected no version")
	}
}

func TestNonMembersAreRejected(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "south")
	ra, rc := replica("a", rules.Set{}, a, b), replica("c", rules.Set{}, a, b, c)
	connect(ra, rc)
	putAt(t, rc, keyOf(1), false)
	m, ok := rc.Next(a.ID)
	if err := ra.Receive(c.ID, m); !ok || !errors.Is(err, errNotMember) || ra.Store().Len() > 0 {
		t.Errorf("got %v, %v, want %v", ok, err, errNotMember)
	}
	if m, ok := ra.Next(c.ID); ok {
		t.Errorf("sent %v to a non-member", kind(m[0]))
	}
	ra.SetMembers([]peers.Member{a, b, c})
	if err := ra.Receive(c.ID, m); err != nil || ra.Store().Len() != 1 {
		t.Errorf("got %v from a member", err)
	}

	var got error
	ra.Put(checkpoints.Put{Key: keyOf(2), Token: 1, Writer: checkpoints.Writer{1}, N: 1}, nil, 0, peers.All,
		func(_ peers.Receipt, err error) { got = err })
	ra.SetMembers([]peers.Member{b, c})
	if got == nil || ra.Store().Len() != 0 {
		t.Errorf("got %v and %d keys after the removal", got, ra.Store().Len())
	}
	ra.Put(checkpoints.Put{Key: keyOf(2), Token: 1, Writer: checkpoints.Writer{1}, N: 2}, nil, 0, peers.Local,
		func(_ peers.Receipt, err error) { got = err })
	if !errors.Is(got, leases.ErrUnavailable) {
		t.Errorf("got %v, want %v", got, leases.ErrUnavailable)
	}
}

// Keys that overflow the push queue must arrive through an exchange.
func TestQueueForSlowPeerIsLimited(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
	connect(ra, rb)
	ra.Tick(1)
	exchange(t, ra, rb)
	confirmed := 0
	for i := range 3 * maxDirty {
		k := checkpoints.Key{Lease: "jobs/1", Name: fmt.Sprint(i % (2 * maxDirty))}
		v := checkpoints.NewView(k, ra.Store().State(k))
		ra.Put(checkpoints.Put{Key: k, Token: 1, Writer: checkpoints.Writer{1}, N: v.N + 1, Context: v.Context}, nil, 0,
			peers.TwoSites, func(_ peers.Receipt, err error) {
				if err == nil {
					confirmed++
				}
			})
	}
	p := ra.peers[b.ID]
	if len(p.dirty.keys) != maxDirty || len(p.isDirty) != maxDirty {
		t.Fatalf("%d keys queued, want %d", len(p.dirty.keys), maxDirty)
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

// Only a message with a single state may exceed maxBatch.
func TestExchangeRespectsBatchSize(t *testing.T) {
	race.SkipSlow(t)
	a, b := member("a", 0, "north"), member("b", 0, "south")
	for _, initiator := range []string{"full", "empty"} {
		ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
		for i := range 20000 {
			ra.Store().Put(checkpoints.Put{
				Key: checkpoints.Key{Lease: fmt.Sprint("jobs/", i), Name: "offset"}, Token: 1,
				Writer: checkpoints.Writer{1}, N: 1, Data: make([]byte, 20),
			}, nil, "a", "north", 0)
		}
		ra.Store().Put(checkpoints.Put{
			Key: keyOf(1), Token: 1, Writer: checkpoints.Writer{1}, N: 1, Data: make([]byte, checkpoints.MaxValue),
		}, nil, "a", "north", 0)
		connect(ra, rb)
		if initiator == "empty" {
			ra, rb = rb, ra
		}
		sizes := exchange(t, ra, rb)
		slices.Sort(sizes)
		if n := len(sizes); sizes[n-1] < checkpoints.MaxValue || sizes[n-2] > maxBatch || n > 100 {
			t.Errorf("%d messages, the largest of %d and %d bytes", n, sizes[n-1], sizes[n-2])
		}
		if ra.Hash() != rb.Hash() || rb.Store().Len() != 20001 || !ra.Synced() || !rb.Synced() {
			t.Errorf("replicated %d of %d keys", rb.Store().Len(), ra.Store().Len())
		}
	}
}

func TestReadFetchesUnknownDots(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "west")
	ra, rb := replica("a", rules.Set{}, a, b, c), replica("b", rules.Set{}, a, b, c)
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
	rb.peers[a.ID].dirty = sendQueue{}
	if f := read(); f.View.Winner == nil || f.Missing != nil {
		t.Errorf("got %+v, want what b has", f)
	}
	if ra.Store().Len() != 1 {
		t.Error("response was not merged into the store")
	}
}

// Compacted dots are not missing, even while a member is down. Dots of an unknown actor may be.
func TestReadIgnoresCompactedDots(t *testing.T) {
	for _, without := range []rules.Set{{}, rules.Without(rules.ReadCompacted)} {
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
		seen := map[checkpoints.Key]vclock.Context{
			replaced: rb.Store().State(replaced).Context, deleted: rb.Store().State(deleted).Context,
		}
		ra := NewReplica(ReplicaConfig{
			Self: a, Actor: vclock.Actor{'a', 2}, Limits: checkpoints.DefaultLimits(), rules: without,
			TokenIssued: rb.cfg.TokenIssued,
		})
		ra.SetMembers([]peers.Member{a, b, c})
		connect(ra, rb)
		connect(ra, rc)
		for range 8 {
			exchange(t, ra, rb)
			exchange(t, rb, rc)
			exchange(t, rc, ra)
		}
		if n, left := rb.Store().Len(), rb.Store().State(replaced).Context; n != 1 || left.Covers(seen[replaced]) {
			t.Fatalf("after compaction: %d keys, context %v", n, left)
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
			"retired actor":    read(rb, replaced, seen[replaced]),
			"local actor":      read(rb, deleted, seen[deleted]),
			"responding actor": read(ra, deleted, seen[deleted]),
		} {
			if behind := f.Missing != nil; behind == without.On(rules.ReadCompacted) {
				t.Errorf("%s, without %+v: got %+v", name, without, f)
			}
		}
		if f := read(rb, replaced, vclock.UpTo(vclock.Actor{'c', 2}, 1)); fmt.Sprint(f.Missing) != "[c]" {
			t.Errorf("unknown actor of c: got %+v, want c missing", f)
		}
		rb.Disconnected(a.ID)
		ra.Disconnected(b.ID)
		if f := read(ra, deleted, seen[deleted]); fmt.Sprint(f.Missing) != "[b c]" {
			t.Errorf("all peers disconnected: got %+v, want b and c missing", f)
		}
	}
}

// A process that was removed and re-added has lost even its own writes.
func TestReaddedMemberIsBehind(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "west")
	r := replica("a", rules.Set{}, a, b, c)
	putAt(t, r, keyOf(1), false)
	seen := r.Store().State(keyOf(1)).Context
	r.SetMembers([]peers.Member{b, c})
	r.SetMembers([]peers.Member{a, b, c})
	var f checkpoints.ReadResult
	r.Read(keyOf(1), seen, false, func(got checkpoints.ReadResult) { f = got })()
	if fmt.Sprint(f.Missing) != "[b c]" {
		t.Errorf("got %+v, want b and c missing", f)
	}
}

func TestInvalidMessagesChangeNothing(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	forged := vclock.State[checkpoints.Value]{
		Context: vclock.UpTo(vclock.Actor{'a'}, 3),
		Versions: []checkpoints.Version{
			{
				Dot:   vclock.Dot{Actor: vclock.Actor{'a'}, Counter: 3},
				Value: checkpoints.Value{Token: 1, Writer: checkpoints.Writer{1}, N: 1},
			},
		},
	}
	for what, m := range map[string][]byte{
		"nothing":          {},
		"an unknown kind":  {200},
		"no kind":          {0},
		"truncated push":   {byte(kindPush), 1},
		"forged version":   keyState{Key: keyOf(1), State: forged}.append([]byte{byte(kindPush)}),
		"unexpected ack":   {byte(kindAck), 1},
		"unexpected reply": reply{}.encode(),
		"keys":             keyPage{Last: true}.encode(),
		"unexpected want":  encodeWant(nil),
		"unexpected give": keyState{
			Key: keyOf(1), State: checkpoints.State{Context: vclock.UpTo(vclock.Actor{'b'}, 3)},
		}.append([]byte{byte(kindGive)}),
		"unexpected return": keyState{
			Key: keyOf(1), State: checkpoints.State{Context: vclock.UpTo(vclock.Actor{'b'}, 3)},
		}.append([]byte{byte(kindReturn)}),
		"unexpected end":      append([]byte{byte(kindEnd)}, make([]byte, 16)...),
		"unexpected done":     {byte(kindDone)},
		"unexpected response": response{ID: 1}.encode(),
		"unsorted members":    begin{Members: []memberInfo{{ID: "b"}, {ID: "a"}}}.encode(),
		"trailing byte":       append(query{1, keyOf(1)}.encode(), 0),
		"empty key":           query{1, checkpoints.Key{Lease: "", Name: ""}}.encode(),
	} {
		r := replica("a", rules.Set{}, a, b)
		connect(r, replica("b", rules.Set{}, a, b))
		if err := r.Receive(b.ID, m); err == nil {
			t.Errorf("%s: no error", what)
		}
		if r.Store().Len() > 0 || r.tracker.seq > 0 {
			t.Errorf("%s: replica state changed", what)
		}
	}
}

// FuzzReceive checks that Receive never panics, and changes nothing when it fails.
func FuzzReceive(f *testing.F) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	transcript := func() [][]byte {
		ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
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
	for _, m := range transcript() {
		f.Add(uint8(0), m)
		f.Add(uint8(3), m)
	}
	f.Fuzz(func(t *testing.T, turns uint8, m []byte) {
		ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
		connect(ra, rb)
		putAt(t, ra, keyOf(1), false)
		putAt(t, rb, keyOf(2), true)
		ra.Read(keyOf(3), vclock.Context{}, true, func(checkpoints.ReadResult) {})
		ra.peers[b.ID].out, rb.peers[a.ID].out = &outgoing{}, &outgoing{}
		for range turns % 16 { // advance partway through the exchange
			for range 2 {
				if m, ok := ra.Next(rb.cfg.Self.ID); ok {
					if err := rb.Receive(ra.cfg.Self.ID, m); err != nil {
						t.Fatal(err)
					}
				}
				ra, rb = rb, ra
			}
		}
		seq, hash := ra.tracker.seq, ra.Hash()
		if err := ra.Receive(b.ID, m); err != nil && (ra.tracker.seq != seq || ra.Hash() != hash) {
			t.Errorf("state changed despite error: %v", err)
		}
		for range 100 {
			if m, ok := ra.Next(b.ID); !ok || len(m) > maxMessage {
				break
			}
		}
	})
}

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
			t.Error("accepted a trailing byte")
		}
	}
}

// BenchmarkIdle measures an exchange between identical replicas.
func BenchmarkIdle(b *testing.B) {
	all := []peers.Member{
		member("a", 0, "north"), member("b", 0, "north"), member("c", 0, "south"), member("d", 0, "south"),
	}
	ra, rb := replica("a", rules.Set{}, all...), replica("b", rules.Set{}, all...)
	for i := range 20000 {
		ra.Store().Put(checkpoints.Put{
			Key: checkpoints.Key{Lease: fmt.Sprint("jobs/", i), Name: "offset"}, Token: 1,
			Writer: checkpoints.Writer{1}, N: 1,
		}, nil, "a", "north", 0)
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

func TestPutDoesNotReplaceUnknownDots(t *testing.T) {
	run := func(without rules.Set) (saved bool, winner tokens.Token) {
		a, b := member("a", 0, "north"), member("b", 0, "south")
		ra, rb := replica("a", without, a, b), replica("b", without, a, b)
		high := putFor(ra, checkpoints.Put{Key: keyOf(1), Token: 7, Writer: checkpoints.Writer{7}, N: 1}, peers.Local)
		// b is partitioned and still accepts token 5. Its client forges a context that covers a's
		// writes without reporting the higher token.
		putFor(rb, checkpoints.Put{
			Key: keyOf(1), Token: 5, Writer: checkpoints.Writer{5}, N: 2,
			Context: vclock.Dots(high.Dot).Union(vclock.UpTo(vclock.Actor{'a'}, vclock.MaxCounter)),
		}, peers.Local)
		connect(ra, rb)
		exchange(t, ra, rb)
		winner = checkpoints.NewView(keyOf(1), ra.Store().State(keyOf(1))).Winner.Value.Token
		saved = true
		for i, r := range []*Replica{ra, rb} {
			v := checkpoints.NewView(keyOf(1), r.Store().State(keyOf(1)))
			o := putFor(r, checkpoints.Put{
				Key: keyOf(1), Token: 8, Writer: checkpoints.Writer{8, byte(i)}, N: v.N + 1, Context: v.Context,
			}, peers.Local)
			saved = saved && o.err == nil
		}
		return saved, winner
	}
	if saved, winner := run(rules.Set{}); !saved || winner != 7 {
		t.Errorf("the next holder can save: %v; the winner's token is %v, want 7", saved, winner)
	}
	if saved, winner := run(rules.Without(rules.PutKnownDots)); saved || winner != 5 {
		t.Error("disabling the rule had no effect")
	}
}

func TestPutFetchesUnknownDotsFirst(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "west")
	ra, rb := replica("a", rules.Set{}, a, b, c), replica("b", rules.Set{}, a, b, c)
	connect(ra, rb)
	exchange(t, ra, rb)
	putAt(t, rb, keyOf(1), false)
	rb.peers[a.ID].dirty = sendQueue{} // the push is slow
	next := checkpoints.Put{
		Key: keyOf(1), Token: 2, Writer: checkpoints.Writer{2}, N: 1,
		Context: checkpoints.NewView(keyOf(1), rb.Store().State(keyOf(1))).Context, Read: 1,
	}

	var err error
	cancel := ra.Put(next, nil, 0, peers.Local, func(_ peers.Receipt, e error) { err = e })
	cancel()
	cancel()
	if !errors.Is(err, peers.ErrBehind) || ra.Store().Len() != 0 || ra.Status().Reads != 0 {
		t.Errorf("got %v and %d keys, want ErrBehind and nothing", err, ra.Store().Len())
	}
	put := putFor(ra, next, peers.TwoSites)
	if ra.Store().Len() != 0 {
		t.Error("Put was stored before querying the peers")
	}
	pump(t, ra, rb)
	s := ra.Store().State(keyOf(1))
	if !put.done || put.err != nil || len(s.Versions) != 1 || ra.Hash() != rb.Hash() {
		t.Errorf("got %+v and versions %v, want the old version replaced", put, s.Versions)
	}

	// Put does not wait for a disconnected peer. That peer's version survives until the next Put.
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

func TestRemovalFailsPendingPut(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
	connect(ra, rb)
	p := onePut()
	p.Context = vclock.UpTo(rb.cfg.Actor, 1)
	put := putFor(ra, p, peers.All)
	ra.SetMembers([]peers.Member{b})
	if !put.done || put.err == nil || ra.Store().Len() != 0 || len(ra.writes) != 0 {
		t.Errorf("got %+v, %d keys", put, ra.Store().Len())
	}
}

// A writer never learns the dots of these Puts, and they are not listed as conflicts.
func TestPutReplacesWritesWithLostResponses(t *testing.T) {
	r := replica("a", rules.Set{}, member("a", 0, "north"))
	putFor(r, onePut(), peers.Local) // another writer's version must survive
	p := checkpoints.Put{Key: keyOf(1), Token: 2, Writer: checkpoints.Writer{2}}
	for i := range 4 * checkpoints.DefaultLimits().Siblings {
		p.N++
		put := putFor(r, p, peers.Local)
		if put.err != nil {
			t.Fatalf("put %d: %v", p.N, put.err)
		}
		if responded := i%2 == 1; responded {
			p.Context = put.Context
		}
	}
	if s := r.Store().State(p.Key); len(s.Versions) != 2 || len(checkpoints.NewView(p.Key, s).Others) != 1 {
		t.Errorf("got %v, want the last one, and the other writer's", s.Versions)
	}
}

func TestRemovalFailsPendingLocalPut(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
	connect(ra, rb)
	p := onePut()
	p.Context = vclock.UpTo(rb.cfg.Actor, 1)
	put := putFor(ra, p, peers.Local)
	ra.SetMembers([]peers.Member{b})
	if !errors.Is(put.err, peers.ErrNotMember) {
		t.Errorf("got %v with %d keys, want %v", put.err, ra.Store().Len(), peers.ErrNotMember)
	}
}

// The only member of a site can complete a read alone. If the reader has seen a later, unconfirmed
// version, the member still waits for its connected peers.
func TestCompleteReadFetchesUnknownDots(t *testing.T) {
	for _, connected := range []bool{true, false} {
		a, b := member("a", 0, "north"), member("b", 0, "south")
		ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
		connect(ra, rb)
		exchange(t, ra, rb)
		putAt(t, rb, keyOf(1), false)
		rb.peers[a.ID].dirty = sendQueue{} // the push is slow
		if !connected {
			ra.Disconnected(b.ID)
		}
		var f checkpoints.ReadResult
		ra.Read(keyOf(1), rb.Store().State(keyOf(1)).Context, true, func(got checkpoints.ReadResult) { f = got })
		pump(t, ra, rb)
		if !f.Complete || (f.View.Winner != nil) != connected {
			t.Errorf("connected=%t: got %+v, want a complete read with a winner only if connected", connected, f)
		}
	}
}

// Hash returns a hash of all checkpoints, excluding stable garbage.
func (r *Replica) Hash() (h [16]byte) {
	for _, s := range r.tracker.sums {
		(*hash)(&h).xor(s)
	}
	return h
}
