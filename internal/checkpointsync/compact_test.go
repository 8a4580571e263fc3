package checkpointsync

import (
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

var names = []string{"a", "b", "c", "d", "e", "f", "g", "h"}

func siteOf(i int) string { return [...]string{"north", "south", "west"}[i%3] }

// churn lets processes come, write and go under eight names, of which four are removed for
// good at the end.
func churn(t testing.TB, seed uint64, starts int, set func(*world)) *world {
	var members []peers.Member
	for i, n := range names {
		members = append(members, member(n, 0, siteOf(i)))
	}
	w := newWorld(t, seed, members...)
	if set != nil {
		set(w)
	}
	for _, m := range members {
		w.start(m, 0)
	}
	down := map[string]int{} // members without a process, and what they had applied
	for w.starts < starts && w.failed == nil {
		w.step()
		w.disturb(down)
	}
	w.split(true)
	clear(w.cut)
	for _, m := range w.members() {
		if applied, is := down[m.ID]; is {
			w.start(m, applied)
		}
	}
	return w
}

// disturb does one thing at random.
func (w *world) disturb(down map[string]int) {
	if len(w.procs) == 0 {
		clear(w.cut)
	}
	switch n := w.rand.IntN(100); {
	case n < 40 && len(w.procs) > 0:
		p := w.procs[w.rand.IntN(len(w.procs))]
		w.write(p)
	case n < 50 && len(w.procs) > 2:
		p := w.procs[w.rand.IntN(len(w.procs))]
		w.stop(p)
		down[p.ID] = p.applied
	case n < 62:
		for _, m := range w.members() {
			if applied, is := down[m.ID]; is {
				w.start(m, applied)
				delete(down, m.ID)
				break
			}
		}
	case n < 64:
		w.split(false)
	case n < 70:
		w.split(true)
	case n < 72:
		w.replace(down)
	}
	if w.rand.IntN(50) == 0 {
		w.run(20 * time.Second)
	}
	if w.rand.IntN(10) == 0 {
		w.relations()
	}
}

// write changes something at a node, mostly as one that has read there.
func (w *world) write(p *proc) {
	k := keyOf(w.rand.IntN(12))
	none := func(peers.Receipt, error) {}
	switch n := w.rand.IntN(10); {
	case n < 5:
		w.put(p, k, false, peers.Local, none)
	case n < 8:
		w.put(p, k, true, peers.Local, none)
	case n < 9:
		w.resolve(p, k)
	default: // it has read elsewhere
		q := w.procs[w.rand.IntN(len(w.procs))]
		v := checkpoints.NewView(k, q.Store().State(k))
		w.putWith(p, k, v.Context, v.N+1, w.rand.IntN(2) == 0, peers.Local, none)
	}
}

// replace removes a member and lets another come under its name.
func (w *world) replace(down map[string]int) {
	all := slices.Clone(w.members())
	i := w.rand.IntN(len(all))
	old := all[i]
	if p := w.proc(old.ID); p != nil {
		w.stop(p)
	}
	delete(down, old.ID)
	all[i].ID = member(old.Name, len(w.configs), "").ID
	w.configs = append(w.configs, all)
	down[all[i].ID] = len(w.configs) - 1
}

// remove takes members out for good.
func (w *world) remove(ids ...string) {
	left := slices.DeleteFunc(slices.Clone(w.members()), func(m peers.Member) bool { return slices.Contains(ids, m.ID) })
	w.configs = append(w.configs, left)
	for _, id := range ids {
		if p := w.proc(id); p != nil {
			w.stop(p)
		}
	}
}

// clean reports whether nothing is left anywhere that nobody needs.
func (w *world) clean() bool {
	present := map[vclock.Actor]bool{}
	for _, p := range w.procs {
		present[p.actor] = true
	}
	for _, p := range w.procs {
		for _, s := range p.Store().Keys() {
			if len(alive(s)) == 0 {
				return false
			}
			for i := range s.Context.All() {
				if !present[i.Actor] && !slices.ContainsFunc(s.Versions, func(v checkpoints.Version) bool { return v.Dot.Actor == i.Actor }) {
					return false
				}
			}
		}
		if p.Hash() != w.procs[0].Hash() || p.Store().Len() != w.procs[0].Store().Len() || len(p.Waiting()) > 0 {
			return false
		}
	}
	return true
}

// finish drops conflicts, so that a tombstone stands alone or is replaced, and waits until
// all is clean.
func (w *world) finish() {
	w.until("all have the same", func() bool {
		return !slices.ContainsFunc(w.procs, func(p *proc) bool { return p.Hash() != w.procs[0].Hash() || p.applied < len(w.configs)-1 })
	})
	for i := range 12 {
		for range 16 {
			w.resolve(w.procs[0], keyOf(i))
		}
	}
	w.until("nothing is left that nobody needs", w.clean)
	w.relations()
	for k := range w.procs[0].Store().Keys() {
		var all set
		for _, p := range w.procs {
			all = all.union(p.known[k])
		}
		for _, p := range w.procs {
			if want, got := w.alive(k, all), alive(p.Store().State(k)); !slices.Equal(want, got) {
				w.fail("in the end %s has versions %v of %v, want %v", p.ID, got, k, want)
			}
		}
	}
}

func TestCompaction(t *testing.T) {
	for seed := range seeds(3) {
		w := churn(t, seed, 200, nil)
		var gone []string
		for _, m := range w.members()[:4] {
			gone = append(gone, m.ID)
		}
		w.remove(gone...)
		w.finish()
		if w.failed != nil {
			t.Error(w.failed)
		}
	}
}

// TestCompactionNeeds lifts a rule, or breaks what the replicas are promised, and finds a
// schedule in which something comes back or goes.
func TestCompactionNeeds(t *testing.T) {
	for _, c := range []struct {
		name string
		set  func(*world)
	}{
		{"members of the configuration, not those in reach", func(w *world) { w.gossip = true }},
		{"an ordered stream", func(w *world) { w.late = true }},
		{"tombstones for who lacks the key", func(w *world) { w.without.lacking = true }},
		{"both steps", func(w *world) { w.without.steps = true }},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(20) {
				w := churn(t, seed, 80, c.set)
				if w.failed == nil {
					w.gossip, w.late = false, false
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

// TestCompactionWaits has a member down: nothing is dropped, the others name it, and
// without it they go on.
func TestCompactionWaits(t *testing.T) {
	for seed := range seeds(5) {
		w := churn(t, seed, 40, nil)
		w.finish()
		gone := w.procs[w.rand.IntN(len(w.procs))]
		w.stop(gone)
		k := checkpoints.Key{Lease: "jobs/late", Name: "k"}
		p := w.procs[0]
		w.put(p, k, false, peers.Local, func(peers.Receipt, error) {})
		w.run(20 * time.Second)
		w.put(p, k, true, peers.Local, func(peers.Receipt, error) {})
		w.run(2 * time.Minute)
		for _, p := range w.procs {
			if got := p.Waiting(); !slices.Equal(got, []string{gone.Name}) {
				w.fail("%s waits for %v, want %s", p.ID, got, gone.Name)
			}
			if p.Store().State(k).IsZero() {
				w.fail("%s has dropped a tombstone that %s does not know", p.ID, gone.ID)
			}
		}
		w.remove(gone.ID)
		w.finish()
		if w.failed != nil {
			t.Error(w.failed)
		}
	}
}
