package checkpointsync

import (
	"slices"
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// disk simulates a node's storage. A process flushes its changes before it sends a message.
type disk struct {
	states map[checkpoints.Key]checkpoints.State
	known  map[checkpoints.Key]set
	dirty  map[checkpoints.Key]bool // keys that the running process has not flushed

	syncState, nextSyncState string // flushed and not yet flushed
}

// enableDisks must be called before any process starts.
func (w *cluster) enableDisks() { w.disks = map[string]*disk{} }

// mount attaches the node's disk to a new process.
func (w *cluster) mount(p *proc, c *ReplicaConfig) {
	if w.disks == nil {
		return
	}
	d := w.disks[p.ID]
	if d == nil {
		d = &disk{states: map[checkpoints.Key]checkpoints.State{}, known: map[checkpoints.Key]set{}}
		w.disks[p.ID] = d
	}
	d.dirty = map[checkpoints.Key]bool{}
	c.Changed, c.Dropped = func(k checkpoints.Key) { d.dirty[k] = true }, func(k checkpoints.Key) { d.dirty[k] = true }
	d.nextSyncState = d.syncState
	c.SyncChanged = func(s string) { d.nextSyncState = s }
	if w.ignoreDropped {
		c.Dropped = nil
	}
}

// load restores a new process's store from its disk.
func (w *cluster) load(p *proc) {
	if w.disks == nil {
		return
	}
	d := w.disks[p.ID]
	for k, s := range d.states {
		p.Store().Join(k, s)
	}
	for k, known := range d.known {
		p.known[k] = slices.Clone(known)
	}
	clear(d.dirty)
	p.Restore(ParseSyncState(d.syncState))
}

// flush writes the dirty keys.
func (w *cluster) flush(p *proc) {
	if w.disks == nil {
		return
	}
	d := w.disks[p.ID]
	if d.syncState = d.nextSyncState; len(d.dirty) == 0 {
		return
	}
	for k := range d.dirty {
		if d.states[k] = p.Store().State(k); d.states[k].IsZero() {
			delete(d.states, k)
		}
		d.known[k] = slices.Clone(p.known[k])
	}
	clear(d.dirty)
	if w.rand.IntN(20) == 0 {
		w.compare(p)
	}
}

// compare checks that the disk matches the store.
func (w *cluster) compare(p *proc) {
	d := w.disks[p.ID]
	for k, s := range d.states {
		if string(AppendState(nil, s)) != string(AppendState(nil, p.Store().State(k))) {
			w.fail("%s: %v differs between disk and memory", p.ID, k)
		}
	}
	if len(d.states) != p.Store().Len() {
		w.fail("%s has %d keys on disk and %d in memory", p.ID, len(d.states), p.Store().Len())
	}
}

// blackout stops all processes at once and restarts them after random delays.
func (s *workload) blackout() {
	procs := slices.Clone(s.procs)
	for _, p := range procs {
		s.stop(p)
	}
	clear(s.paused)
	for _, p := range procs {
		for range s.rand.IntN(10) {
			s.step()
		}
		s.start(p.Member, p.applied)
	}
}

// newDurable returns a workload whose members have disks.
func newDurable(t testing.TB, seed uint64, set func(*cluster)) *workload {
	return newWorkloadWith(t, seed, func(w *cluster) { w.enableDisks(); set(w) }, topologies[seed%4]...)
}

// runBlackouts mixes repeated full outages with partitions and single restarts.
func (s *workload) runBlackouts() {
	for range 4 {
		s.runClients(s.rand.IntN(20))
		switch s.rand.IntN(3) {
		case 0:
			s.split(s.rand.IntN(2) == 0)
		case 1: // restart without waiting for sync
			p := s.randomProc()
			s.stop(p)
			s.runClients(s.rand.IntN(10))
			s.start(p.Member, p.applied)
		}
		s.runClients(s.rand.IntN(20))
		s.blackout()
		if s.failed != nil {
			return
		}
	}
	s.finish()
}

func TestConfirmedWritesSurviveFullOutage(t *testing.T) {
	race.SkipSlow(t)
	reads, confirmed := 0, 0
	for seed := range tier.Seeds(t, 40, 300) {
		s := newDurable(t, seed, func(*cluster) {})
		s.runBlackouts()
		if s.failed != nil {
			t.Fatal(s.failed)
		}
		reads += s.reads
		for _, all := range s.confirmed {
			confirmed += len(all)
		}
	}
	t.Logf("%d complete reads, %d confirmed puts", reads, confirmed)
	if confirmed == 0 {
		t.Error("nothing was confirmed")
	}
}

func TestFullOutageLosesWritesWithoutEachRule(t *testing.T) {
	for _, c := range []struct {
		name string
		set  func(*cluster)
	}{
		{"flush before send", func(w *cluster) { w.lateFlush = true }},
		{"disks", func(w *cluster) { w.disks = nil }},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(400) {
				s := newDurable(t, seed, c.set)
				s.runBlackouts()
				if s.failed != nil {
					t.Log(s.failed)
					return
				}
			}
			t.Error("no seed detected the fault")
		})
	}
}

// Across restarts from disk, deleted keys must not reappear and garbage must be removed.
func TestCompactionIsPersisted(t *testing.T) {
	race.SkipSlow(t)
	for seed := range tier.Seeds(t, 1, 3) {
		w := churn(t, seed, 150, (*cluster).enableDisks)
		w.finish()
		for _, p := range w.procs {
			w.flush(p)
			w.compare(p)
			for k, s := range w.disks[p.ID].states {
				if len(alive(s)) == 0 {
					w.fail("%s still has deleted key %v on disk", p.ID, k)
				}
			}
		}
		if w.failed != nil {
			t.Error(w.failed)
		}
	}
}

func TestPersistedCompactionFailsWithoutEachRule(t *testing.T) {
	race.SkipSlow(t)
	for _, c := range []struct {
		name string
		set  func(*cluster)
	}{
		{"flush before send", func(w *cluster) { w.lateFlush = true }},
		{"persist compaction", func(w *cluster) { w.ignoreDropped = true }},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(20) {
				w := churn(t, seed, 100, func(w *cluster) { w.enableDisks(); c.set(w) })
				if w.failed == nil {
					w.finish()
				}
				if w.failed != nil {
					t.Log(w.failed)
					return
				}
			}
			t.Error("no seed detected the fault")
		})
	}
}

func TestTwoOfThreeDisksCompleteReads(t *testing.T) {
	for _, sites := range [][]string{{"north", "north", "north"}, {"north", "south", "west"}} {
		for down := range 3 {
			s := newWorkloadWith(t, uint64(down), (*cluster).enableDisks, sites...)
			s.runClients(30)
			for _, p := range slices.Clone(s.procs) {
				s.stop(p)
			}
			for i, m := range s.members() {
				if i != down && !s.start(m, 0).Synced() {
					t.Errorf("%s is not synced after a restart from its disk", m.ID)
				}
			}
			before := s.reads
			s.read(s.procs[0], keyOf(0))
			s.read(s.procs[1], keyOf(1))
			s.until("both reads to complete", func() bool { return s.reads == before+2 })
			if s.failed != nil {
				t.Errorf("%v without member %d: %v", sites, down, s.failed)
			}
		}
	}
}

// changeMembersWhileDown adds or removes a member while another one is down. Then all members
// restart, and clients continue under partitions. A removed member's disk is gone.
func (s *workload) changeMembersWhileDown() {
	down := s.randomProc()
	s.stop(down)
	s.runClients(20)
	if s.rand.IntN(2) == 0 {
		added := member("z", 0, down.Site)
		s.configs = append(s.configs, append(slices.Clone(s.members()), added))
		s.start(added, 1)
		s.until("the addition to be applied", func() bool {
			return !slices.ContainsFunc(s.procs, func(p *proc) bool { return p.applied == 0 })
		})
		s.run(DefaultInterval * 2)
		s.blackout()
		s.runClients(40)
	} else {
		removed := s.randomProc()
		s.stop(removed)
		s.configs = append(s.configs,
			slices.DeleteFunc(slices.Clone(s.members()), func(m peers.Member) bool { return m == removed.Member }))
		s.runClients(20)
	}
	s.start(down.Member, s.rand.IntN(2))
	s.split(false)
	s.runClients(40)
	s.finish()
}

func TestDisksCountAcrossMembershipChanges(t *testing.T) {
	race.SkipSlow(t)
	run := func(seed uint64, without rules.Set) error {
		s := newDurable(t, seed, func(w *cluster) { w.without = without })
		s.changeMembersWhileDown()
		return s.failed
	}
	for seed := range tier.Seeds(t, 60, 600) {
		if err := run(seed, rules.Set{}); err != nil {
			t.Fatal(err)
		}
	}
	for seed := range uint64(400) {
		if err := run(seed, rules.Without(rules.MembersSaved)); err != nil {
			t.Log(err)
			return
		}
	}
	t.Error("no seed detected that the member list was not saved")
}

// removeAtLostSite stops a site and removes one of its members. The others return later, perhaps
// without knowing of the removal, and clients continue under partitions.
func (s *workload) removeAtLostSite() {
	s.split(false)
	s.runClients(30)
	removed := s.randomProc().Member
	remaining := slices.DeleteFunc(slices.Clone(s.members()), func(m peers.Member) bool { return m == removed })
	lost := slices.DeleteFunc(slices.Clone(remaining), func(m peers.Member) bool { return m.Site != removed.Site })
	for _, m := range append(lost, removed) {
		s.stop(s.proc(m.ID))
	}
	s.configs = append(s.configs, remaining)
	s.runClients(20)
	s.split(false)
	for _, m := range lost {
		s.start(m, s.rand.IntN(2))
	}
	s.runClients(40)
	s.split(false)
	s.runClients(40)
	s.finish()
}

func TestRemovalAtALostSiteLosesNoWrites(t *testing.T) {
	race.SkipSlow(t)
	sites := [][]string{{"north", "north", "south", "south"}, {"north", "north", "south", "west"}}
	run := func(seed uint64, without rules.Set) error {
		s := newWorkloadWith(t, seed, func(w *cluster) { w.enableDisks(); w.without = without }, sites[seed%2]...)
		s.removeAtLostSite()
		return s.failed
	}
	for seed := range tier.Seeds(t, 60, 600) {
		if err := run(seed, rules.Set{}); err != nil {
			t.Fatal(err)
		}
	}
	for seed := range uint64(400) {
		if err := run(seed, rules.Without(rules.MembersResync)); err != nil {
			t.Log(err)
			return
		}
	}
	t.Error("no seed detected that no member synced again")
}

// An old directory lacks the writes that its replacement confirmed.
func TestReplacedDiskMustSyncAgain(t *testing.T) {
	a, b := member("a", 0, "north"), member("b", 0, "south")
	r := NewReplica(ReplicaConfig{Self: a, SyncChanged: func(string) {}})
	r.Restore(SyncState{Synced: true, Members: []peers.Member{a, b}})
	r.SetMembers([]peers.Member{member("a", 1, "north"), b})
	r.SetMembers([]peers.Member{a, b})
	if r.Synced() {
		t.Error("synced without an exchange")
	}
}
