package checkpointsync

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// saver puts and reads in a world, and checks that what was confirmed is found.
type saver struct {
	*world
	confirmed map[checkpoints.Key][]int // deeds
	plain     bool                      // reads ask nobody
	reads     int                       // that were complete
	open      []func()
}

func newSaver(t testing.TB, seed uint64, without exempt, sites ...string) *saver {
	return newSaverWith(t, seed, func(w *world) { w.without = without }, sites...)
}

func newSaverWith(t testing.TB, seed uint64, set func(*world), sites ...string) *saver {
	var members []peers.Member
	for i, s := range sites {
		members = append(members, member(names[i], 0, s))
	}
	w := newWorld(t, seed, members...)
	w.never = true
	set(w)
	for _, m := range members {
		w.start(m, 0)
	}
	s := &saver{world: w, confirmed: map[checkpoints.Key][]int{}}
	s.until("all are synced", s.synced)
	return s
}

// synced reports whether all members run and are synced.
func (s *saver) synced() bool {
	for _, m := range s.members() {
		if p := s.proc(m.ID); p == nil || p.applied < len(s.configs)-1 || !p.Synced() {
			return false
		}
	}
	return true
}

// any is a running member.
func (s *saver) any() *proc {
	for {
		p := s.procs[s.rand.IntN(len(s.procs))]
		if slices.ContainsFunc(s.members(), func(m peers.Member) bool { return m.ID == p.ID }) {
			return p
		}
	}
}

// save puts and notes what is confirmed.
func (s *saver) save(p *proc, k checkpoints.Key, want peers.Confirmation) {
	id := len(s.deeds[k])
	done := func(_ peers.Receipt, err error) {
		if err == nil {
			s.confirmed[k] = append(s.confirmed[k], id)
		}
	}
	if s.rand.IntN(4) > 0 {
		s.put(p, k, s.rand.IntN(8) == 0, want, done)
	} else {
		s.putWith(p, k, vclock.Context{}, 1, false, want, done)
	}
}

// read reads completely and checks the answer.
func (s *saver) read(p *proc, k checkpoints.Key) {
	must := slices.Clone(s.confirmed[k])
	s.open = append(s.open, p.Read(k, vclock.Context{}, !s.plain, func(f checkpoints.ReadResult) {
		if f.Complete || s.plain {
			s.reads++
			s.check(p, f, must)
		} else if len(f.Missing) == 0 {
			s.fail("%s: a read of %v is not complete, and names nobody", p.ID, k)
		}
	}))
}

// check looks whether an answer has some deeds, or what came after them, and of all it has
// those versions that nothing it has came after.
func (s *saver) check(p *proc, f checkpoints.ReadResult, must []int) {
	k := f.View.Key
	var got []vclock.Dot
	if f.View.Winner != nil {
		for _, v := range append([]checkpoints.Version{*f.View.Winner}, f.View.Others...) {
			got = append(got, v.Dot)
		}
	}
	var has, gone set
	for i := len(s.deeds[k]) - 1; i >= 0; i-- {
		d := s.deeds[k][i]
		if f.View.Context.Has(d.dot) || slices.Contains(got, d.dot) || gone.has(i) {
			has, gone = has.with(i), gone.union(d.kills)
		}
	}
	for _, i := range must {
		if d := s.deeds[k][i]; !has.has(i) {
			s.fail("%s reads %v completely without %v, which is confirmed", p.ID, k, d.dot)
		} else if !gone.has(i) && !slices.Contains(got, d.dot) {
			s.fail("%s reads %v completely, and %v, which is confirmed, is gone", p.ID, k, d.dot)
		}
	}
}

// hurt cuts, pauses and ends at random.
func (s *saver) hurt() {
	switch s.rand.IntN(8) {
	case 0:
		s.split(false)
	case 1: // a site is lost
		site := s.any().Site
		s.split(true)
		for _, p := range s.procs {
			for _, q := range s.procs {
				if p.Site == site && q.Site != site {
					s.cut[pair(p.ID, q.ID)] = true
				}
			}
		}
	case 2:
		s.paused[s.any().ID] = true
	case 3, 4:
		s.split(true)
	case 5:
		clear(s.paused)
	case 6, 7:
		s.restart(s.any())
	}
}

// restart ends a process and starts another, if all others are synced.
func (s *saver) restart(p *proc) {
	for _, m := range s.members() {
		if q := s.proc(m.ID); m.ID != p.ID && (q == nil || !q.Synced()) {
			return
		}
	}
	s.stop(p)
	delete(s.paused, p.ID)
	for range s.rand.IntN(20) {
		s.step()
	}
	s.start(p.Member, p.applied)
}

// schedule is one at random.
func (s *saver) schedule() {
	for range 40 {
		for range s.rand.IntN(6) {
			s.step()
		}
		k := keyOf(s.rand.IntN(2))
		switch s.rand.IntN(5) {
		case 0, 1:
			s.save(s.any(), k, peers.TwoSites)
		case 2, 3:
			s.read(s.any(), k)
		default:
			s.hurt()
		}
		if s.failed != nil {
			return
		}
	}
	s.finish()
}

// finish heals all and reads everything everywhere.
func (s *saver) finish() {
	for _, cancel := range s.open {
		cancel()
	}
	s.split(true)
	clear(s.paused)
	s.until("all are synced again", s.synced)
	before := s.reads
	for k := range s.confirmed {
		for _, m := range s.members() {
			s.read(s.proc(m.ID), k)
			before++
		}
	}
	s.until("all reads are complete", func() bool { return s.reads >= before })
}

var shapes = [][]string{{"north", "north", "south"}, {"north", "north", "south", "south"}, {"north", "south", "west"}, {"north", "north", "north"}}

func TestConfirmation(t *testing.T) {
	reads, confirmed := 0, 0
	for seed := range seeds(1000) {
		s := newSaver(t, seed, exempt{}, shapes[seed%4]...)
		s.schedule()
		if s.failed != nil {
			t.Fatal(s.failed)
		}
		reads += s.reads
		for _, all := range s.confirmed {
			confirmed += len(all)
		}
	}
	t.Logf("%d complete reads, %d confirmed puts", reads, confirmed)
}

func TestConfirmationNeeds(t *testing.T) {
	for _, c := range []struct {
		name    string
		without exempt
		plain   bool
	}{
		{"synced members", exempt{synced: true}, false},
		{"a complete read", exempt{}, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(400) {
				s := newSaver(t, seed, c.without, shapes[seed%4]...)
				s.plain = c.plain
				s.schedule()
				if s.failed != nil {
					t.Log(s.failed)
					return
				}
			}
			t.Error("nothing failed")
		})
	}
}

// TestRolling restarts all members of a cluster that is memory only, one after the other,
// while clients put. What is put locally just before a departure is kept too.
func TestRolling(t *testing.T) {
	for seed := range seeds(40) {
		s := newSaver(t, seed, exempt{}, shapes[seed%4]...)
		for _, m := range s.members() {
			s.busy(20)
			p := s.proc(m.ID)
			id := len(s.deeds[keyOf(1)])
			s.put(p, keyOf(1), false, peers.Local, func(peers.Receipt, error) {})
			departed := false
			p.Drain(func() { departed = true })
			s.until("it has departed", func() bool { return departed })
			s.stop(p)
			s.confirmed[keyOf(1)] = append(s.confirmed[keyOf(1)], id)
			s.busy(10)
			s.start(m, len(s.configs)-1)
			s.until("all are synced", func() bool { s.busy(1); return s.synced() })
		}
		s.finish()
		if s.failed != nil {
			t.Fatal(s.failed)
		}
	}
}

// busy lets clients put and read for some steps.
func (s *saver) busy(steps int) {
	for range steps {
		s.step()
		if s.rand.IntN(3) == 0 {
			s.save(s.any(), keyOf(s.rand.IntN(2)), peers.TwoSites)
		}
		if s.rand.IntN(3) == 0 {
			s.read(s.any(), keyOf(s.rand.IntN(2)))
		}
	}
}

// replaceAll puts others in the place of all members: each joins, becomes synced, and the one
// before is removed, once all others are synced. Others may be cut off meanwhile.
func (s *saver) replaceAll() {
	for i, m := range slices.Clone(s.members()) {
		next := member(m.Name, i+1, m.Site)
		s.configs = append(s.configs, append(slices.Clone(s.members()), next))
		s.start(next, len(s.configs)-1)
		s.until("all are synced", func() bool { s.busy(1); return s.synced() })
		if s.rand.IntN(2) == 0 {
			s.split(false)
		}
		s.busy(s.rand.IntN(20))
		old := s.proc(m.ID)
		s.configs = append(s.configs, slices.DeleteFunc(slices.Clone(s.members()), func(o peers.Member) bool { return o.ID == m.ID }))
		s.busy(s.rand.IntN(20))
		if s.rand.IntN(2) == 0 {
			s.split(false)
		}
		s.busy(s.rand.IntN(20))
		s.split(true)
		s.until("all are synced again", func() bool { s.busy(1); return s.synced() })
		s.stop(old)
		if s.failed != nil {
			return
		}
	}
	s.finish()
}

func TestReplaceAll(t *testing.T) {
	for seed := range seeds(40) {
		s := newSaver(t, seed, exempt{}, shapes[seed%4]...)
		s.replaceAll()
		if s.failed != nil {
			t.Fatal(s.failed)
		}
	}
}

func TestReplaceAllNeeds(t *testing.T) {
	for name, without := range map[string]exempt{"to become synced again": {regained: true}, "that fresh members do not count": {fresh: true}} {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(400) {
				s := newSaver(t, seed, without, shapes[seed%4]...)
				s.replaceAll()
				if s.failed != nil {
					t.Log(s.failed)
					return
				}
			}
			t.Error("nothing failed")
		})
	}
}

// TestUnconfirmed gives up waiting.
func TestUnconfirmed(t *testing.T) {
	s := newSaver(t, 1, exempt{}, "north", "north", "south")
	a, b, c := s.procs[0], s.procs[1], s.procs[2]
	s.cut[pair(a.ID, c.ID)] = true
	put := checkpoints.Put{Key: keyOf(1), Token: 1, Writer: checkpoints.Writer{1}, N: 1}
	s.deeds[put.Key] = []deed{{dot: vclock.Dot{Actor: a.actor, Counter: 1}}}
	a.known[put.Key] = set{1}
	var got peers.Receipt
	var err error
	cancel := a.Put(put, 0, peers.TwoSites, func(r peers.Receipt, e error) { got, err = r, e })
	s.run(30 * time.Second)
	if err != nil || got.Dot != (vclock.Dot{}) {
		t.Fatalf("got %v, %v, want no answer yet", got, err)
	}
	cancel()
	cancel()
	if !errors.Is(err, peers.ErrUnconfirmed) || got.Confirmed != peers.Local || fmt.Sprint(got.Missing) != "[c]" {
		t.Errorf("got %v, %v; want what is local, without c", got, err)
	}
	// Repeated at another member it is the same Put, which goes on from there.
	b.Put(put, 0, peers.All, func(r peers.Receipt, e error) { got, err = r, e })
	s.split(true)
	s.until("all have it", func() bool { return err == nil })
	if got.Confirmed != peers.All || got.Dot.Actor != a.actor {
		t.Errorf("got %v, %v", got, err)
	}
	if s.failed != nil {
		t.Error(s.failed)
	}
}

// outcome is what became of a Put.
type outcome struct {
	peers.Receipt
	err  error
	done bool
}

func putFor(r *Replica, p checkpoints.Put, want peers.Confirmation) *outcome {
	o := &outcome{}
	r.Put(p, 0, want, func(got peers.Receipt, err error) { *o = outcome{got, err, true} })
	return o
}

func onePut() checkpoints.Put {
	return checkpoints.Put{Key: keyOf(1), Token: 1, Writer: checkpoints.Writer{1}, N: 1}
}

// TestNewSite cuts off the lagging before they know of a member that has come: what that
// one confirms they would read completely without.
func TestNewSite(t *testing.T) {
	for name, tt := range map[string]struct{ y, z, d string }{
		"the first of its site":       {"A", "B", "C"},
		"the first beside one site":   {"A", "A", "B"},
		"another of the reader's":     {"A", "B", "B"},
		"another of the confirming's": {"A", "A", "A"},
	} {
		lost := func(without exempt) bool {
			l, y, z, d := member("l", 0, "A"), member("y", 0, tt.y), member("z", 0, tt.z), member("d", 0, tt.d)
			old, all := []peers.Member{l, y, z}, []peers.Member{l, y, z, d}
			rl, ry, rz := replica("l", without, old...), replica("y", without, old...), replica("z", without, old...)
			lagging := []*Replica{rz} // it is enough for a complete read
			if tt.z == "A" {
				lagging = append(lagging, ry)
			}
			for _, p := range [][2]*Replica{{rl, ry}, {rl, rz}, {ry, rz}} {
				connect(p[0], p[1])
				exchange(t, p[0], p[1])
			}
			rl.SetMembers(all)
			rd := replica("d", without, all...)
			connect(rl, rd)
			exchange(t, rl, rd)
			if !slices.Contains(lagging, ry) {
				ry.SetMembers(all)
				connect(ry, rd)
				exchange(t, ry, rd)
				exchange(t, rl, ry)
			}
			for _, r := range lagging {
				rl.Disconnected(r.cfg.Self.ID)
				r.Disconnected(l.ID)
			}
			put := putFor(rl, onePut(), peers.TwoSites)
			pump(t, rl, rd)
			var found checkpoints.ReadResult
			rz.Read(keyOf(1), vclock.Context{}, true, func(f checkpoints.ReadResult) { found = f })
			if len(lagging) == 2 {
				pump(t, ry, rz)
			}
			if !found.Complete {
				t.Fatalf("%s: the lagging do not read completely", name)
			}
			was := put.done
			for _, r := range lagging { // they come back, and learn of it
				r.SetMembers(all)
				connect(rl, r)
				exchange(t, rl, r)
			}
			if !put.done || put.err != nil {
				t.Errorf("%s: got %+v once all know of d", name, put)
			}
			return was
		}
		if lost(exempt{}) {
			t.Errorf("%s: a confirmed Put is not in a complete read", name)
		}
		if !lost(exempt{fresh: true}) {
			t.Errorf("%s: the fresh may count", name)
		}
	}
}

// TestNewcomerInItsPlace: who comes for one of its name counts at once, also while another
// lags. That one waits for the one before.
func TestNewcomerInItsPlace(t *testing.T) {
	l, y, z := member("l", 0, "A"), member("y", 0, "B"), member("z", 0, "C")
	rl, rz := replica("l", exempt{}, l, y, z), replica("z", exempt{}, l, y, z)
	for _, p := range [][2]*Replica{{rl, replica("y", exempt{}, l, y, z)}, {rl, rz}} {
		connect(p[0], p[1])
		exchange(t, p[0], p[1])
	}
	rl.Disconnected(z.ID)
	rz.Disconnected(l.ID)
	next := member("y", 1, "B")
	rl.SetMembers([]peers.Member{l, next, z})
	ry := replica("y", exempt{}, l, next, z)
	connect(rl, ry)
	exchange(t, rl, ry)
	put := putFor(rl, onePut(), peers.TwoSites)
	pump(t, rl, ry)
	if !put.done || put.Confirmed != peers.TwoSites {
		t.Errorf("got %+v, want it confirmed", put)
	}
	rz.Read(keyOf(1), vclock.Context{}, true, func(f checkpoints.ReadResult) { t.Errorf("z reads completely alone: %+v", f) })
}

// TestAnotherProcess: what a process had, the next one under the same id has not, also where
// not all actors are known.
func TestAnotherProcess(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "north"), member("c", 0, "south")
	ra, rc := replica("a", exempt{}, a, b, c), replica("c", exempt{}, a, b, c)
	connect(ra, rc)
	put := putFor(ra, onePut(), peers.TwoSites)
	exchange(t, ra, rc)
	if !put.done || put.Confirmed != peers.TwoSites {
		t.Fatalf("got %+v, want it confirmed", put)
	}
	again := NewReplica(ReplicaConfig{Self: c, Actor: vclock.NewActor(), Limits: checkpoints.DefaultLimits()})
	again.SetMembers([]peers.Member{a, b, c})
	connect(ra, again)
	if put = putFor(ra, onePut(), peers.TwoSites); put.done {
		t.Errorf("confirmed by %d keys of the other site", again.Store().Len())
	}
	exchange(t, ra, again)
	if !put.done || again.Store().Len() != 1 {
		t.Errorf("got %+v after an exchange", put)
	}
}

// TestConfirmedByAllWhileRenamed: a member under another id has no peers until the others
// know it by that. It is not all there is.
func TestConfirmedByAllWhileRenamed(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", exempt{}, a, b), replica("b", exempt{}, a, b)
	put := putFor(ra, onePut(), peers.All)
	ra.SetID("a.9")
	ra.SetMembers([]peers.Member{a, b})
	if put.done {
		t.Fatalf("got %+v, and nobody has heard of it", put)
	}
	a.ID = "a.9"
	ra.SetMembers([]peers.Member{a, b})
	rb.SetMembers([]peers.Member{a, b})
	connect(ra, rb)
	exchange(t, ra, rb)
	if !put.done || put.Confirmed != peers.All {
		t.Errorf("got %+v after an exchange", put)
	}
}

// TestRemovalNamesTheDead: after one of two dead members is removed, what was confirmed with
// it may be at the other one only, which is named.
func TestRemovalNamesTheDead(t *testing.T) {
	a, b, c, d := member("a", 0, "north"), member("b", 0, "north"), member("c", 0, "south"), member("d", 0, "south")
	ra := replica("a", exempt{}, a, b, c, d)
	for _, n := range []string{"b", "c", "d"} {
		r := replica(n, exempt{}, a, b, c, d)
		connect(ra, r)
		exchange(t, ra, r)
	}
	ra.Disconnected(c.ID)
	ra.Disconnected(d.ID)
	if !ra.Synced() {
		t.Fatal("not synced")
	}
	ra.SetMembers([]peers.Member{a, b, d})
	if got := ra.Unsynced(); ra.Synced() || !slices.Equal(got, []string{"d"}) {
		t.Errorf("synced but for %v, want d", got)
	}
}
