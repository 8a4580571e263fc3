package checkpointsync

import (
	"slices"
	"testing"

	"github.com/coordd/coordd/vclock/checkpoints"
)

// disk is what the processes of a node keep: they write all that has changed before they
// say of anything that it is stored.
type disk struct {
	states map[checkpoints.Key]checkpoints.State
	known  map[checkpoints.Key]set
	dirty  map[checkpoints.Key]bool // of the process that runs
}

// keep gives all nodes disks, before their processes start.
func (w *world) keep() { w.disks = map[string]*disk{} }

// mount lets a process go on from its node's disk.
func (w *world) mount(p *proc, c *ReplicaConfig) {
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
	if w.deaf {
		c.Dropped = nil
	}
}

// load joins what is on its disk into a process that has not begun.
func (w *world) load(p *proc) {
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
}

// flush writes what has changed. All of the disk is then as the store.
func (w *world) flush(p *proc) {
	if w.disks == nil || len(w.disks[p.ID].dirty) == 0 {
		return
	}
	d := w.disks[p.ID]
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

// compare looks whether a disk has what the store has.
func (w *world) compare(p *proc) {
	d := w.disks[p.ID]
	for k, s := range d.states {
		if string(AppendState(nil, s)) != string(AppendState(nil, p.Store().State(k))) {
			w.fail("%s keeps another state of %v than it has", p.ID, k)
		}
	}
	if len(d.states) != p.Store().Len() {
		w.fail("%s keeps %d keys, and has %d", p.ID, len(d.states), p.Store().Len())
	}
}

// blackout ends all processes at once, some members' for longer, and starts them again.
func (s *saver) blackout() {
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

// newDurable is a saver whose members have disks.
func newDurable(t testing.TB, seed uint64, set func(*world)) *saver {
	return newSaverWith(t, seed, func(w *world) { w.keep(); set(w) }, shapes[seed%4]...)
}

// dark is a schedule in which all members end at once, again and again, and any of them
// at any time.
func (s *saver) dark() {
	for range 4 {
		s.busy(s.rand.IntN(20))
		switch s.rand.IntN(3) {
		case 0:
			s.split(s.rand.IntN(2) == 0)
		case 1: // nobody is waited for
			p := s.any()
			s.stop(p)
			s.busy(s.rand.IntN(10))
			s.start(p.Member, p.applied)
		}
		s.busy(s.rand.IntN(20))
		s.blackout()
		if s.failed != nil {
			return
		}
	}
	s.finish()
}

// TestBlackout ends all members at once, in the midst of everything. With disks all become
// synced again, and what was confirmed is there.
func TestBlackout(t *testing.T) {
	reads, confirmed := 0, 0
	for seed := range seeds(300) {
		s := newDurable(t, seed, func(*world) {})
		s.dark()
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

// TestBlackoutNeeds has members that say of something that it is stored before it is, and
// those that have no disks.
func TestBlackoutNeeds(t *testing.T) {
	for _, c := range []struct {
		name string
		set  func(*world)
	}{
		{"to be written before it is said", func(w *world) { w.hasty = true }},
		{"disks", func(w *world) { w.disks = nil }},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(400) {
				s := newDurable(t, seed, c.set)
				s.dark()
				if s.failed != nil {
					t.Log(s.failed)
					return
				}
			}
			t.Error("nothing failed")
		})
	}
}

// TestCompactionOfDisks lets processes end at any time, and go on from their disks: nothing
// that was deleted comes back, and nothing is kept for ever.
func TestCompactionOfDisks(t *testing.T) {
	for seed := range seeds(3) {
		w := churn(t, seed, 150, (*world).keep)
		w.finish()
		for _, p := range w.procs {
			w.flush(p)
			w.compare(p)
			for k, s := range w.disks[p.ID].states {
				if len(alive(s)) == 0 {
					w.fail("%s keeps %v, which was deleted", p.ID, k)
				}
			}
		}
		if w.failed != nil {
			t.Error(w.failed)
		}
	}
}

// TestCompactionOfDisksNeeds has them say more than they have written, and not hear what is
// dropped.
func TestCompactionOfDisksNeeds(t *testing.T) {
	for _, c := range []struct {
		name string
		set  func(*world)
	}{
		{"to be written before it is said", func(w *world) { w.hasty = true }},
		{"to write what was dropped", func(w *world) { w.deaf = true }},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(20) {
				w := churn(t, seed, 100, func(w *world) { w.keep(); c.set(w) })
				if w.failed == nil {
					w.finish()
				}
				if w.failed != nil {
					t.Log(w.failed)
					return
				}
			}
			t.Error("nothing failed")
		})
	}
}
