package checkpointsync

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

func randomState(r *rand.Rand) (s checkpoints.State) {
	for range 1 + r.IntN(12) {
		d := vclock.Dot{Actor: vclock.Actor{byte(1 + r.IntN(3))}, Counter: uint64(1 + r.IntN(9))}
		s = s.Join(checkpoints.State{Context: vclock.Dots(d)})
		if r.IntN(3) > 0 {
			v := checkpoints.Version{
				Dot: d, Value: checkpoints.Value{
					Token: 1, Writer: checkpoints.Writer{d.Actor[0], byte(d.Counter)}, N: 1,
					Data: make([]byte, d.Counter),
				},
			}
			s = checkpoints.State{
				Context: vclock.Dots(d), Versions: []checkpoints.Version{v},
			}.Join(checkpoints.State{
				Context:  s.Context.Minus(vclock.Dots(d)),
				Versions: slices.DeleteFunc(s.Versions, func(o checkpoints.Version) bool { return o.Dot == d }),
			})
		}
	}
	return s
}

func parts(s checkpoints.State, limit int) (all []checkpoints.State) {
	var sent vclock.Context
	for {
		piece, rest := split(s, sent, limit)
		if all = append(all, piece); !rest {
			return all
		}
		sent = sent.Union(piece.Context)
	}
}

// The parts can be merged in any order. In send order, only the last part may remove a version.
func TestPartsMergeToWholeState(t *testing.T) {
	for seed := range uint64(500) {
		r := rand.New(rand.NewPCG(seed, 0))
		s, other := randomState(r), randomState(r)
		for i, v := range other.Versions { // equal dots must have equal values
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
			if i < len(all)-1 && slices.ContainsFunc(other.Versions, func(v checkpoints.Version) bool {
				_, left := got.Get(v.Dot)
				return !left
			}) {
				t.Fatalf("seed %d: a version was removed before the last part", seed)
			}
			got = got.Join(piece)
		}
		r.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
		shuffled := other
		for _, piece := range all {
			shuffled = shuffled.Join(piece)
		}
		if !bytes.Equal(AppendState(nil, got), want) || !bytes.Equal(AppendState(nil, shuffled), want) {
			t.Fatalf("seed %d: merged parts differ from the whole state", seed)
		}
	}
}

func TestStateCanChangeBetweenParts(t *testing.T) {
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 0))
		a, b := member("a", 0, "north"), member("b", 0, "south")
		ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
		ra.cfg.part, rb.cfg.part = 1, 1
		save := func() {
			p := checkpoints.Put{
				Key: keyOf(1), Token: 1, Writer: checkpoints.Writer{byte(1 + r.IntN(200)), byte(r.IntN(200))}, N: 1,
			}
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
			t.Fatalf("seed %d: a has %v, b has %v; complete read at b: %v", seed, alive(ra.Store().State(keyOf(1))),
				alive(rb.Store().State(keyOf(1))), read)
		}
	}
}

// Three partitioned members each write 15 MiB of siblings. The 45 MiB state must replicate within
// the message limit, and a write is confirmed only after all parts arrive.
func TestLargeStateReplicatesInParts(t *testing.T) {
	race.SkipSlow(t)
	a, b, c := member("a", 0, "north"), member("b", 0, "south"), member("c", 0, "west")
	rs := []*Replica{
		replica("a", rules.Set{}, a, b, c), replica("b", rules.Set{}, a, b, c), replica("c", rules.Set{}, a, b, c),
	}
	data := make([]byte, checkpoints.MaxValue)
	for i, r := range rs {
		for j := range 15 {
			if o := putFor(r, checkpoints.Put{
				Key: keyOf(1), Token: 1, Writer: checkpoints.Writer{byte(i + 1), byte(j)}, N: 1, Data: data,
			}, peers.Local); o.err != nil {
				t.Fatal(o.err)
			}
		}
	}
	check := func(sizes []int) {
		t.Helper()
		if limit := slices.Max(sizes); limit > maxPart+checkpoints.MaxValue {
			t.Errorf("message of %d bytes exceeds the limit", limit)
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
	put := putFor(rs[0], checkpoints.Put{
		Key: keyOf(1), Token: 2, Writer: checkpoints.Writer{9}, N: 1, Context: vclock.Dots(one.Dot),
	}, peers.TwoSites)
	parts := 0
	for !put.done {
		m, ok := rs[0].Next(b.ID)
		if !ok {
			t.Fatal("write is unconfirmed with nothing left to send")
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
		t.Error("replicas differ")
	}
}

func exchangeWith(t testing.TB, a, b *Replica) []int {
	t.Helper()
	connect(a, b)
	return exchange(t, a, b)
}

func TestManySmallVersionsReplicateInParts(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
	s := checkpoints.State{Context: vclock.UpTo(vclock.Actor{7}, maxSiblings+10)}
	for i := range maxSiblings + 10 {
		d := vclock.Dot{Actor: vclock.Actor{7}, Counter: uint64(i + 1)}
		s.Versions = append(s.Versions, checkpoints.Version{
			Dot: d, Value: checkpoints.Value{Token: 1, Writer: checkpoints.Writer{byte(i >> 8), 1, byte(i)}, N: 1},
		})
	}
	ra.Store().Join(keyOf(1), s)
	exchangeWith(t, ra, rb)
	if got := len(rb.Store().State(keyOf(1)).Versions); got != maxSiblings+10 || ra.Hash() != rb.Hash() {
		t.Errorf("received %d versions", got)
	}
}

// A dot that is missing from a part does not imply compaction at the sender. Likewise, a part that
// holds only tombstones does not imply a deleted key.
func TestPartsDoNotTriggerCompaction(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
	for _, r := range []*Replica{ra, rb} {
		r.cfg.TokenIssued = func(string, tokens.Token) bool { return false }
	}
	connect(ra, rb)
	putAt(t, ra, keyOf(1), true)
	for range 4 {
		exchange(t, ra, rb)
		exchange(t, rb, ra)
	}
	if e := ra.tracker.entry(keyOf(1)); e == nil || e.stableAt == 0 {
		t.Fatal("tombstone is not stable")
	}
	before := ra.Store().State(keyOf(1))
	d := vclock.Dot{Actor: rb.cfg.Actor, Counter: 7}
	s := checkpoints.State{
		Context: vclock.Dots(d), Versions: []checkpoints.Version{
			{Dot: d, Value: checkpoints.Value{Token: 1, Writer: checkpoints.Writer{2}, N: 1, Deleted: true}},
		},
	}
	for _, k := range []checkpoints.Key{keyOf(1), keyOf(2)} {
		ra.merge(ra.peers[b.ID], keyState{Key: k, Extent: extentPart, State: s})
		if _, ok := ra.Store().State(k).Get(d); !ok {
			t.Errorf("%v: part was not merged", k)
		}
	}
	if !ra.Store().State(keyOf(1)).Context.Covers(before.Context) {
		t.Error("dots missing from a part were compacted")
	}
}
