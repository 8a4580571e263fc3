package checkpointsync

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// randomState is one of a few actors' dots, of whose versions some are left.
func randomState(r *rand.Rand) (s checkpoints.State) {
	for range 1 + r.IntN(12) {
		d := vclock.Dot{Actor: vclock.Actor{byte(1 + r.IntN(3))}, Counter: uint64(1 + r.IntN(9))}
		s = s.Join(checkpoints.State{Context: vclock.Dots(d)})
		if r.IntN(3) > 0 {
			v := checkpoints.Version{Dot: d, Value: checkpoints.Value{Token: 1, Writer: checkpoints.Writer{d.Actor[0], byte(d.Counter)}, N: 1, Data: make([]byte, d.Counter)}}
			s = checkpoints.State{Context: vclock.Dots(d), Versions: []checkpoints.Version{v}}.Join(checkpoints.State{Context: s.Context.Minus(vclock.Dots(d)), Versions: slices.DeleteFunc(s.Versions, func(o checkpoints.Version) bool { return o.Dot == d })})
		}
	}
	return s
}

// parts is all there is to send of a state.
func parts(s checkpoints.State, most int) (all []checkpoints.State) {
	var sent vclock.Context
	for {
		piece, rest := split(s, sent, most)
		if all = append(all, piece); !rest {
			return all
		}
		sent = sent.Union(piece.Context)
	}
}

// TestParts: joined to whatever there is, all parts of a state are the state, in any order;
// and up to the last one nothing is gone whose successor is not there.
func TestParts(t *testing.T) {
	for seed := range uint64(500) {
		r := rand.New(rand.NewPCG(seed, 0))
		s, other := randomState(r), randomState(r)
		for i, v := range other.Versions { // a dot names one write
			if w, both := s.Get(v.Dot); both {
				other.Versions[i].Value = w
			}
		}
		want := AppendState(nil, other.Join(s))
		all := parts(s, 1+r.IntN(4*versionCost))
		if len(all) > max(1, len(s.Versions)) {
			t.Fatalf("seed %d: %d parts of %d versions", seed, len(all), len(s.Versions))
		}
		got := other
		for i, piece := range all {
			if i < len(all)-1 && slices.ContainsFunc(other.Versions, func(v checkpoints.Version) bool { _, left := got.Get(v.Dot); return !left }) {
				t.Fatalf("seed %d: a version is gone before the last part", seed)
			}
			got = got.Join(piece)
		}
		r.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
		shuffled := other
		for _, piece := range all {
			shuffled = shuffled.Join(piece)
		}
		if !bytes.Equal(AppendState(nil, got), want) || !bytes.Equal(AppendState(nil, shuffled), want) {
			t.Fatalf("seed %d: the parts are not the state", seed)
		}
	}
}

// TestPartsOfWhatChanges: the state goes on changing between its parts. In the end the other
// one has what is there then, and what was replaced meanwhile is gone.
func TestPartsOfWhatChanges(t *testing.T) {
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 0))
		a, b := member("a", 0, "north"), member("b", 0, "south")
		ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
		ra.cfg.part, rb.cfg.part = 1, 1
		save := func() {
			p := checkpoints.Put{Key: keyOf(1), Token: 1, Writer: checkpoints.Writer{byte(1 + r.IntN(200)), byte(r.IntN(200))}, N: 1}
			if s := ra.Store().State(p.Key); len(s.Versions) > 0 && r.IntN(3) == 0 {
				v := s.Versions[r.IntN(len(s.Versions))]
				p.Context, p.N = vclock.Dots(v.Dot), v.Value.N+1
			}
			putFor(ra, p, peers.Local)
		}
		for range 8 {
			save()
		}
		connect(ra, rb)
		ra.peers[b.ID].out = &outgoing{}
		read := false
		rb.Read(keyOf(1), vclock.Context{}, true, func(f checkpoints.ReadResult) { read = f.Complete })
		for moved, step := true, 0; moved; step++ {
			moved = false
			for range 2 {
				if m, ok := ra.Next(rb.cfg.Self.ID); ok {
					if err := rb.Receive(ra.cfg.Self.ID, m); err != nil {
						t.Fatalf("seed %d: %v", seed, err)
					}
					moved = true
				}
				ra, rb = rb, ra
			}
			if step < 20 && r.IntN(2) == 0 {
				save()
				moved = true
			}
		}
		if ra.Hash() != rb.Hash() || rb.Store().Len() != 1 || !read {
			t.Fatalf("seed %d: a has %v, b %v; b has read completely: %v", seed, alive(ra.Store().State(keyOf(1))), alive(rb.Store().State(keyOf(1))), read)
		}
	}
}

// TestLargeState: 45 MiB of siblings, 15 from each of three that were cut off from each
// other, come to all, in messages that a stream takes. What is confirmed is there whole.
func TestLargeState(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "west")
	rs := []*Replica{replica("a", exempt{}, a, b, c), replica("b", exempt{}, a, b, c), replica("c", exempt{}, a, b, c)}
	data := make([]byte, checkpoints.MaxValue)
	for i, r := range rs {
		for j := range 15 {
			if o := putFor(r, checkpoints.Put{Key: keyOf(1), Token: 1, Writer: checkpoints.Writer{byte(i + 1), byte(j)}, N: 1, Data: data}, peers.Local); o.err != nil {
				t.Fatal(o.err)
			}
		}
	}
	check := func(sizes []int) {
		t.Helper()
		if most := slices.Max(sizes); most > maxPart+checkpoints.MaxValue {
			t.Errorf("a message of %d bytes", most)
		}
	}
	for i := range rs {
		connect(rs[i], rs[(i+1)%3])
		check(exchange(t, rs[i], rs[(i+1)%3]))
	}
	fresh := NewReplica(ReplicaConfig{Self: b, Actor: vclock.NewActor(), Limits: checkpoints.DefaultLimits()})
	fresh.SetMembers([]peers.Member{a, b, c})
	for _, r := range []*Replica{rs[0], rs[2]} {
		check(exchangeWith(t, r, fresh))
	}
	one := rs[0].Store().State(keyOf(1)).Versions[7]
	put := putFor(rs[0], checkpoints.Put{Key: keyOf(1), Token: 2, Writer: checkpoints.Writer{9}, N: 1, Context: vclock.Dots(one.Dot)}, peers.TwoSites)
	parts := 0
	for !put.done {
		m, ok := rs[0].Next(b.ID)
		if !ok {
			t.Fatal("nothing is left to send, and it is not confirmed")
		}
		if err := fresh.Receive(a.ID, m); err != nil {
			t.Fatal(err)
		}
		parts++
		if m, ok := fresh.Next(a.ID); ok && kind(m[0]) == kindAck {
			if err := rs[0].Receive(b.ID, m); err != nil {
				t.Fatal(err)
			}
		}
	}
	if s := fresh.Store().State(keyOf(1)); len(s.Versions) != 45 || parts < 44*checkpoints.MaxValue/maxPart {
		t.Errorf("confirmed after %d messages, with %d versions, want 45", parts, len(s.Versions))
	}
	if fresh.Hash() != rs[0].Hash() {
		t.Error("the two differ")
	}
}

func exchangeWith(t testing.TB, a, b *Replica) []int {
	t.Helper()
	connect(a, b)
	return exchange(t, a, b)
}

// TestManyVersions: what is small may have more versions than travel together.
func TestManyVersions(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
	s := checkpoints.State{Context: vclock.UpTo(vclock.Actor{7}, maxSiblings+10)}
	for i := range maxSiblings + 10 {
		d := vclock.Dot{Actor: vclock.Actor{7}, Counter: uint64(i + 1)}
		s.Versions = append(s.Versions, checkpoints.Version{Dot: d, Value: checkpoints.Value{Token: 1, Writer: checkpoints.Writer{byte(i >> 8), 1, byte(i)}, N: 1}})
	}
	ra.Store().Join(keyOf(1), s)
	exchangeWith(t, ra, rb)
	if got := len(rb.Store().State(keyOf(1)).Versions); got != maxSiblings+10 || ra.Hash() != rb.Hash() {
		t.Errorf("%d versions have come", got)
	}
}

// TestPartsSayNothingOfTheRest: what a part lacks its sender may have. Nothing is dropped for
// that, and tombstones that are part of what goes on are taken.
func TestPartsSayNothingOfTheRest(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
	for _, r := range []*Replica{ra, rb} {
		r.cfg.TokenIssued = func(string, tokens.Token) bool { return false }
	}
	connect(ra, rb)
	putAt(t, ra, keyOf(1), true)
	for range 4 {
		exchange(t, ra, rb)
		exchange(t, rb, ra)
	}
	if e := ra.entry(keyOf(1)); e == nil || e.settled == 0 {
		t.Fatal("not settled")
	}
	before := ra.Store().State(keyOf(1))
	d := vclock.Dot{Actor: rb.cfg.Actor, Counter: 7}
	s := checkpoints.State{Context: vclock.Dots(d), Versions: []checkpoints.Version{{Dot: d, Value: checkpoints.Value{Token: 1, Writer: checkpoints.Writer{2}, N: 1, Deleted: true}}}}
	for _, k := range []checkpoints.Key{keyOf(1), keyOf(2)} {
		ra.take(ra.peers[b.ID], carried{Key: k, Extent: part, State: s})
		if _, is := ra.Store().State(k).Get(d); !is {
			t.Errorf("%v: a part was not taken", k)
		}
	}
	if !ra.Store().State(keyOf(1)).Context.Covers(before.Context) {
		t.Error("something was dropped because a part lacks it")
	}
}
