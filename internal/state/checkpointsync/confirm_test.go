package checkpointsync

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// workload writes and reads in a simulated cluster, and checks that reads see confirmed writes.
type workload struct {
	*cluster
	confirmed map[checkpoints.Key][]int // indexes into ops
	plain     bool                      // use local reads instead of complete reads
	reads     int                       // number of complete reads
	open      []func()
}

func newWorkload(t testing.TB, seed uint64, without rules.Set, sites ...string) *workload {
	return newWorkloadWith(t, seed, func(w *cluster) { w.without = without }, sites...)
}

func newWorkloadWith(t testing.TB, seed uint64, set func(*cluster), sites ...string) *workload {
	var members []peers.Member
	for i, s := range sites {
		members = append(members, member(names[i], 0, s))
	}
	w := newCluster(t, seed, members...)
	w.noTokens = true
	set(w)
	for _, m := range members {
		w.start(m, 0)
	}
	s := &workload{cluster: w, confirmed: map[checkpoints.Key][]int{}}
	s.until("all members to sync", s.synced)
	return s
}

// synced reports whether all members run and are synced.
func (s *workload) synced() bool {
	for _, m := range s.members() {
		if p := s.proc(m.ID); p == nil || p.applied < len(s.configs)-1 || !p.Synced() {
			return false
		}
	}
	return true
}

// randomProc returns a running member.
func (s *workload) randomProc() *proc {
	for {
		p := s.procs[s.rand.IntN(len(s.procs))]
		if slices.ContainsFunc(s.members(), func(m peers.Member) bool { return m.ID == p.ID }) {
			return p
		}
	}
}

// save writes k and records the write if it is confirmed.
func (s *workload) save(p *proc, k checkpoints.Key, want peers.Confirmation) {
	id := len(s.ops[k])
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

// read starts a complete read and checks its result.
func (s *workload) read(p *proc, k checkpoints.Key) {
	required := slices.Clone(s.confirmed[k])
	s.open = append(s.open, p.Read(k, vclock.Context{}, !s.plain, func(f checkpoints.ReadResult) {
		if f.Complete || s.plain {
			s.reads++
			s.check(p, f, required)
		} else if len(f.Missing) == 0 {
			s.fail("%s: incomplete read of %v lists no missing members", p.ID, k)
		}
	}))
}

// check verifies that f contains each required write, or a write that replaced it.
func (s *workload) check(p *proc, f checkpoints.ReadResult, required []int) {
	k := f.View.Key
	var got []vclock.Dot
	if f.View.Winner != nil {
		for _, v := range append([]checkpoints.Version{*f.View.Winner}, f.View.Others...) {
			got = append(got, v.Dot)
		}
	}
	var has, removed set
	for i := len(s.ops[k]) - 1; i >= 0; i-- {
		d := s.ops[k][i]
		if f.View.Context.Has(d.dot) || slices.Contains(got, d.dot) || removed.has(i) {
			has, removed = has.with(i), removed.union(d.replaces)
		}
	}
	for _, i := range required {
		if d := s.ops[k][i]; !has.has(i) {
			s.fail("%s: complete read of %v has not seen confirmed write %v", p.ID, k, d.dot)
		} else if !removed.has(i) && !slices.Contains(got, d.dot) {
			s.fail("%s: complete read of %v lost confirmed write %v", p.ID, k, d.dot)
		}
	}
}

// injectFault randomly partitions, pauses, heals or restarts members.
func (s *workload) injectFault() {
	switch s.rand.IntN(8) {
	case 0:
		s.split(false)
	case 1: // a site is lost
		site := s.randomProc().Site
		s.split(true)
		for _, p := range s.procs {
			for _, q := range s.procs {
				if p.Site == site && q.Site != site {
					s.cut[pair(p.ID, q.ID)] = true
				}
			}
		}
	case 2:
		s.paused[s.randomProc().ID] = true
	case 3, 4:
		s.split(true)
	case 5:
		clear(s.paused)
	case 6, 7:
		s.restart(s.randomProc())
	}
}

// restart restarts p if all other members are synced.
func (s *workload) restart(p *proc) {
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

// runRandom runs a random mix of writes, reads and faults.
func (s *workload) runRandom() {
	for range 40 {
		for range s.rand.IntN(6) {
			s.step()
		}
		k := keyOf(s.rand.IntN(2))
		switch s.rand.IntN(5) {
		case 0, 1:
			s.save(s.randomProc(), k, peers.TwoSites)
		case 2, 3:
			s.read(s.randomProc(), k)
		default:
			s.injectFault()
		}
		if s.failed != nil {
			return
		}
	}
	s.finish()
}

// finish heals the cluster and reads every key at every member.
func (s *workload) finish() {
	for _, cancel := range s.open {
		cancel()
	}
	s.split(true)
	clear(s.paused)
	s.until("all members to resync", s.synced)
	before := s.reads
	for k := range s.confirmed {
		for _, m := range s.members() {
			s.read(s.proc(m.ID), k)
			before++
		}
	}
	s.until("all reads to complete", func() bool { return s.reads >= before })
}

var topologies = [][]string{
	{"north", "north", "south"},
	{"north", "north", "south", "south"},
	{"north", "south", "west"},
	{"north", "north", "north"},
}

func TestCompleteReadsSeeConfirmedWrites(t *testing.T) {
	reads, confirmed := 0, 0
	for seed := range tier.Seeds(t, 100, 1000) {
		s := newWorkload(t, seed, rules.Set{}, topologies[seed%4]...)
		s.runRandom()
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

func TestCompleteReadsFailWithoutEachRule(t *testing.T) {
	for _, c := range []struct {
		name    string
		without rules.Set
		plain   bool
	}{
		{"synced members", rules.Without(rules.ReadSynced), false},
		{"a complete read", rules.Set{}, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(400) {
				s := newWorkload(t, seed, c.without, topologies[seed%4]...)
				s.plain = c.plain
				s.runRandom()
				if s.failed != nil {
					t.Log(s.failed)
					return
				}
			}
			t.Error("no seed detected the fault")
		})
	}
}

// The members have no disks. Even a Local write made just before Drain must survive.
func TestRollingRestartLosesNoWrites(t *testing.T) {
	for seed := range tier.Seeds(t, 4, 40) {
		s := newWorkload(t, seed, rules.Set{}, topologies[seed%4]...)
		for _, m := range s.members() {
			s.runClients(20)
			p := s.proc(m.ID)
			id := len(s.ops[keyOf(1)])
			s.put(p, keyOf(1), false, peers.Local, func(peers.Receipt, error) {})
			drained := false
			p.Drain(func(string) bool { return false }, func() { drained = true })
			s.until("drain", func() bool { return drained })
			s.stop(p)
			s.confirmed[keyOf(1)] = append(s.confirmed[keyOf(1)], id)
			s.runClients(10)
			s.start(m, len(s.configs)-1)
			s.until("all members to sync", func() bool { s.runClients(1); return s.synced() })
		}
		s.finish()
		if s.failed != nil {
			t.Fatal(s.failed)
		}
	}
}

// runClients issues random writes and reads for the given number of steps.
func (s *workload) runClients(steps int) {
	for range steps {
		s.step()
		if s.rand.IntN(3) == 0 {
			s.save(s.randomProc(), keyOf(s.rand.IntN(2)), peers.TwoSites)
		}
		if s.rand.IntN(3) == 0 {
			s.read(s.randomProc(), keyOf(s.rand.IntN(2)))
		}
	}
}

// replaceAll replaces each member in turn, under random partitions. The old member is removed once
// the new one has joined and all are synced.
func (s *workload) replaceAll() {
	for i, m := range slices.Clone(s.members()) {
		next := member(m.Name, i+1, m.Site)
		s.configs = append(s.configs, append(slices.Clone(s.members()), next))
		s.start(next, len(s.configs)-1)
		s.until("all members to sync", func() bool { s.runClients(1); return s.synced() })
		if s.rand.IntN(2) == 0 {
			s.split(false)
		}
		s.runClients(s.rand.IntN(20))
		old := s.proc(m.ID)
		s.configs = append(s.configs,
			slices.DeleteFunc(slices.Clone(s.members()), func(o peers.Member) bool { return o.ID == m.ID }))
		s.runClients(s.rand.IntN(20))
		if s.rand.IntN(2) == 0 {
			s.split(false)
		}
		s.runClients(s.rand.IntN(20))
		s.split(true)
		s.until("all members to resync", func() bool { s.runClients(1); return s.synced() })
		s.stop(old)
		if s.failed != nil {
			return
		}
	}
	s.finish()
}

func TestReplacingAllMembersLosesNoWrites(t *testing.T) {
	for seed := range tier.Seeds(t, 4, 40) {
		s := newWorkload(t, seed, rules.Set{}, topologies[seed%4]...)
		s.replaceAll()
		if s.failed != nil {
			t.Fatal(s.failed)
		}
	}
}

func TestReplacingMembersFailsWithoutEachRule(t *testing.T) {
	race.SkipSlow(t)
	for name, without := range map[string]rules.Set{
		"resync after removal":       rules.Without(rules.MembersResync),
		"new members do not confirm": rules.Without(rules.MembersNew),
	} {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(400) {
				s := newWorkload(t, seed, without, topologies[seed%4]...)
				s.replaceAll()
				if s.failed != nil {
					t.Log(s.failed)
					return
				}
			}
			t.Error("no seed detected the fault")
		})
	}
}

func TestCanceledPutIsUnconfirmedAndRetryable(t *testing.T) {
	s := newWorkload(t, 1, rules.Set{}, "north", "north", "south")
	a, b, c := s.procs[0], s.procs[1], s.procs[2]
	s.cut[pair(a.ID, c.ID)] = true
	put := checkpoints.Put{Key: keyOf(1), Token: 1, Writer: checkpoints.Writer{1}, N: 1}
	s.ops[put.Key] = []op{{dot: vclock.Dot{Actor: a.actor, Counter: 1}}}
	a.known[put.Key] = set{1}
	var got peers.Receipt
	var err error
	cancel := a.Put(put, nil, 0, peers.TwoSites, func(r peers.Receipt, e error) { got, err = r, e })
	s.run(30 * time.Second)
	if err != nil || got.Dot != (vclock.Dot{}) {
		t.Fatalf("got %v, %v, want no response yet", got, err)
	}
	cancel()
	cancel()
	if !errors.Is(err, peers.ErrUnconfirmed) || got.Confirmed != peers.Local || fmt.Sprint(got.Missing) != "[c]" {
		t.Errorf("got %v, %v, want Local with c missing", got, err)
	}
	// A retry at another member confirms the original write.
	b.Put(put, nil, 0, peers.All, func(r peers.Receipt, e error) { got, err = r, e })
	s.split(true)
	s.until("confirmation by all members", func() bool { return err == nil })
	if got.Confirmed != peers.All || got.Dot.Actor != a.actor {
		t.Errorf("got %v, %v", got, err)
	}
	if s.failed != nil {
		t.Error(s.failed)
	}
}

// outcome is the result of a Put.
type outcome struct {
	peers.Receipt
	err  error
	done bool
}

func putFor(r *Replica, p checkpoints.Put, want peers.Confirmation) *outcome {
	o := &outcome{}
	r.Put(p, nil, 0, want, func(got peers.Receipt, err error) { *o = outcome{got, err, true} })
	return o
}

func onePut() checkpoints.Put {
	return checkpoints.Put{Key: keyOf(1), Token: 1, Writer: checkpoints.Writer{1}, N: 1}
}

// Lagging members are partitioned before they learn of member d. Their complete reads would miss
// any write that d confirms.
func TestNewMemberCannotConfirmUntilKnown(t *testing.T) {
	for name, tt := range map[string]struct{ y, z, d string }{
		"joins a third site":      {"A", "B", "C"},
		"joins a second site":     {"A", "A", "B"},
		"joins the reader's site": {"A", "B", "B"},
		"joins the writer's site": {"A", "A", "A"},
	} {
		lost := func(without rules.Set) bool {
			l, y, z, d := member("l", 0, "A"), member("y", 0, tt.y), member("z", 0, tt.z), member("d", 0, tt.d)
			old, all := []peers.Member{l, y, z}, []peers.Member{l, y, z, d}
			rl, ry, rz := replica("l", without, old...), replica("y", without, old...), replica("z", without, old...)
			lagging := []*Replica{rz} // enough members for a complete read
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
				t.Fatalf("%s: read at the lagging members is incomplete", name)
			}
			prev := put.done
			for _, r := range lagging { // they reconnect and learn of d
				r.SetMembers(all)
				connect(rl, r)
				exchange(t, rl, r)
			}
			if !put.done || put.err != nil {
				t.Errorf("%s: got %+v once all know of d", name, put)
			}
			return prev
		}
		if lost(rules.Set{}) {
			t.Errorf("%s: complete read missed a confirmed Put", name)
		}
		if !lost(rules.Without(rules.MembersNew)) {
			t.Errorf("%s: disabling the new-member rule lost no write", name)
		}
	}
}

// This is safe because a lagging member still waits for the previous incarnation.
func TestReplacementMemberConfirmsImmediately(t *testing.T) {
	l, y, z := member("l", 0, "A"), member("y", 0, "B"), member("z", 0, "C")
	rl, rz := replica("l", rules.Set{}, l, y, z), replica("z", rules.Set{}, l, y, z)
	for _, p := range [][2]*Replica{{rl, replica("y", rules.Set{}, l, y, z)}, {rl, rz}} {
		connect(p[0], p[1])
		exchange(t, p[0], p[1])
	}
	rl.Disconnected(z.ID)
	rz.Disconnected(l.ID)
	next := member("y", 1, "B")
	rl.SetMembers([]peers.Member{l, next, z})
	ry := replica("y", rules.Set{}, l, next, z)
	connect(rl, ry)
	exchange(t, rl, ry)
	put := putFor(rl, onePut(), peers.TwoSites)
	pump(t, rl, ry)
	if !put.done || put.Confirmed != peers.TwoSites {
		t.Errorf("got %+v, want it confirmed", put)
	}
	rz.Read(keyOf(1), vclock.Context{}, true, func(f checkpoints.ReadResult) {
		t.Errorf("z completed a read alone: %+v", f)
	})
}

// This must hold even while some actors are unknown and the generation does not change.
func TestPeerRestartResetsConfirmation(t *testing.T) {
	a, b, c := member("a", 0, "north"), member("b", 0, "north"), member("c", 0, "south")
	ra, rc := replica("a", rules.Set{}, a, b, c), replica("c", rules.Set{}, a, b, c)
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
		t.Errorf("confirmed although the other site has %d keys", again.Store().Len())
	}
	exchange(t, ra, again)
	if !put.done || again.Store().Len() != 1 {
		t.Errorf("got %+v after an exchange", put)
	}
}

// During an ID change a member has no peers, which must not count as confirmation by all.
func TestIDChangeDoesNotConfirmPendingWrites(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	ra, rb := replica("a", rules.Set{}, a, b), replica("b", rules.Set{}, a, b)
	put := putFor(ra, onePut(), peers.All)
	ra.SetID("a.9")
	ra.SetMembers([]peers.Member{a, b})
	if put.done {
		t.Fatalf("got %+v before replication", put)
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

// A removal can leave a write at only one site. The members that stand in for the removed one must fetch it.
func TestRemovalRequiresResync(t *testing.T) {
	a, b, c, d := member("a", 0, "north"), member("b", 0, "north"), member("c", 0, "south"), member("d", 0, "south")
	e := member("e", 0, "west")
	for _, tt := range []struct {
		name      string
		remaining []peers.Member
		waitsFor  []string
	}{
		{"at the same site", []peers.Member{a, c, d, e}, []string{"c", "d", "e"}},
		{"at another site", []peers.Member{a, b, d, e}, nil},
		{"of a whole site", []peers.Member{a, b, c, d}, []string{"c", "d"}},
	} {
		ra := replica("a", rules.Set{}, a, b, c, d, e)
		for _, n := range []string{"b", "c", "d", "e"} {
			r := replica(n, rules.Set{}, a, b, c, d, e)
			connect(ra, r)
			exchange(t, ra, r)
		}
		if !ra.Synced() {
			t.Fatal("not synced")
		}
		ra.SetMembers(tt.remaining)
		if got := ra.Unsynced(); ra.Synced() != (tt.waitsFor == nil) || !slices.Equal(got, tt.waitsFor) {
			t.Errorf("after a removal %s: Unsynced() = %v, want %v", tt.name, got, tt.waitsFor)
		}
	}
}

func TestSingleMemberConfirms(t *testing.T) {
	r := replica("a", rules.Set{}, member("a", 0, "north"))
	if put := putFor(r, onePut(), peers.TwoSites); !put.done || put.err != nil || put.Confirmed != peers.All {
		t.Errorf("got %+v, want it confirmed by all", put)
	}
}
