package checkpointsync

import (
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

var names = []string{"a", "b", "c", "d", "e", "f", "g", "h"}

func siteOf(i int) string { return [...]string{"north", "south", "west"}[i%3] }

// churn runs eight members with random writes and faults until the given number of process starts.
func churn(t testing.TB, seed uint64, starts int, set func(*cluster)) *cluster {
	var members []peers.Member
	for i, n := range names {
		members = append(members, member(n, 0, siteOf(i)))
	}
	w := newCluster(t, seed, members...)
	if set != nil {
		set(w)
	}
	for _, m := range members {
		w.start(m, 0)
	}
	down := map[string]int{} // applied configuration of each stopped member
	for w.starts < starts && w.failed == nil {
		w.step()
		w.randomAction(down)
	}
	w.split(true)
	clear(w.cut)
	for _, m := range w.members() {
		if applied, ok := down[m.ID]; ok {
			w.start(m, applied)
		}
	}
	return w
}

func (w *cluster) randomAction(down map[string]int) {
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
			if applied, ok := down[m.ID]; ok {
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
		w.checkContexts()
	}
}

// write makes a random change at p, usually based on a local read.
func (w *cluster) write(p *proc) {
	k := keyOf(w.rand.IntN(12))
	none := func(peers.Receipt, error) {}
	switch n := w.rand.IntN(10); {
	case n < 5:
		w.put(p, k, false, peers.Local, none)
	case n < 8:
		w.put(p, k, true, peers.Local, none)
	case n < 9:
		w.resolve(p, k)
	default: // use a context read at another node
		q := w.procs[w.rand.IntN(len(w.procs))]
		v := checkpoints.NewView(k, q.Store().State(k))
		w.putWith(p, k, v.Context, v.N+1, w.rand.IntN(2) == 0, peers.Local, none)
	}
}

// replace gives a random member a new incarnation.
func (w *cluster) replace(down map[string]int) {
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

// remove removes members permanently.
func (w *cluster) remove(ids ...string) {
	left := slices.DeleteFunc(slices.Clone(w.members()), func(m peers.Member) bool {
		return slices.Contains(ids, m.ID)
	})
	w.configs = append(w.configs, left)
	for _, id := range ids {
		if p := w.proc(id); p != nil {
			w.stop(p)
		}
	}
}

// compacted reports whether all members agree and hold no garbage.
func (w *cluster) compacted() bool {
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
				if !present[i.Actor] && !slices.ContainsFunc(s.Versions, func(v checkpoints.Version) bool {
					return v.Dot.Actor == i.Actor
				}) {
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

// finish resolves all conflicts, waits for compaction, and checks the result against the model.
func (w *cluster) finish() {
	w.until("convergence", func() bool {
		return !slices.ContainsFunc(w.procs, func(p *proc) bool {
			return p.Hash() != w.procs[0].Hash() || p.applied < len(w.configs)-1
		})
	})
	for i := range 12 {
		for range 16 {
			w.resolve(w.procs[0], keyOf(i))
		}
	}
	w.until("compaction", w.compacted)
	w.checkContexts()
	for k := range w.procs[0].Store().Keys() {
		var all set
		for _, p := range w.procs {
			all = all.union(p.known[k])
		}
		for _, p := range w.procs {
			if want, got := w.alive(k, all), alive(p.Store().State(k)); !slices.Equal(want, got) {
				w.fail("final state: %s has versions %v of %v, want %v", p.ID, got, k, want)
			}
		}
	}
}

func TestCompactionRemovesGarbageUnderChurn(t *testing.T) {
	race.SkipSlow(t)
	for seed := range tier.Seeds(t, 1, 3) {
		w := churn(t, seed, 200, nil)
		var removed []string
		for _, m := range w.members()[:4] {
			removed = append(removed, m.ID)
		}
		w.remove(removed...)
		w.finish()
		if w.failed != nil {
			t.Error(w.failed)
		}
	}
}

// Each case disables a rule or breaks an assumption, and must lose or resurrect a version.
func TestCompactionFailsWithoutEachRule(t *testing.T) {
	race.SkipSlow(t)
	for _, c := range []struct {
		name string
		set  func(*cluster)
	}{
		{"membership includes unreachable members", func(w *cluster) { w.reachableOnly = true }},
		{"ordered streams", func(w *cluster) { w.replay = true }},
		{
			"tombstones replicate to members without the key", func(w *cluster) {
				w.without = rules.Without(rules.CompactTombstones)
			},
		},
		{"two phases", func(w *cluster) { w.without = rules.Without(rules.CompactTwoPhases) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(20) {
				w := churn(t, seed, 80, c.set)
				if w.failed == nil {
					w.reachableOnly, w.replay = false, false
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

func TestCompactionWaitsUntilDownMemberIsRemoved(t *testing.T) {
	for seed := range tier.Seeds(t, 1, 5) {
		w := churn(t, seed, 40, nil)
		w.finish()
		removed := w.procs[w.rand.IntN(len(w.procs))]
		w.stop(removed)
		k := checkpoints.Key{Lease: "jobs/late", Name: "k"}
		p := w.procs[0]
		w.put(p, k, false, peers.Local, func(peers.Receipt, error) {})
		w.run(20 * time.Second)
		w.put(p, k, true, peers.Local, func(peers.Receipt, error) {})
		w.run(2 * time.Minute)
		for _, p := range w.procs {
			if got := p.Waiting(); !slices.Equal(got, []string{removed.Name}) {
				w.fail("%s waits for %v, want %s", p.ID, got, removed.Name)
			}
			if p.Store().State(k).IsZero() {
				w.fail("%s removed a tombstone that %s has not seen", p.ID, removed.ID)
			}
		}
		w.remove(removed.ID)
		w.finish()
		if w.failed != nil {
			t.Error(w.failed)
		}
	}
}

// One writer outlives all members and never reads. It writes once at each of them.
func TestReplacingMembersKeepsContextsSmall(t *testing.T) {
	race.SkipSlow(t)
	for permanent := range 2 {
		w := newWorkload(t, 1, rules.Set{}, "north", "north", "north")
		w.unmodeled = true
		writer := newHandle(keyOf(0), 1, 1)

		for i := range tier.Size(300, 3000) {
			m := member(fmt.Sprint("new", i), 0, "north")
			w.configs = append(w.configs, append(slices.Clone(w.members()), m))
			p := w.start(m, len(w.configs)-1)
			w.until("the new member to sync", w.synced)
			w.remove(w.members()[permanent].ID)
			w.until("the members to sync", w.synced)

			confirmed := false
			p.Put(writer.next("x"), nil, 0, peers.All, func(r peers.Receipt, err error) {
				writer.context, confirmed = r.Context, err == nil
			})
			w.until("the confirmation", func() bool { return confirmed })
			if i%3 == 2 { // the end of a deploy
				w.until("compaction", w.compacted)
			}
		}
		if w.failed != nil {
			t.Fatal(w.failed)
		}

		if n := writer.context.Len(); n > smallContext {
			t.Errorf("the writer's context has %d intervals", n)
		}
		for _, p := range w.procs {
			if s := p.Store().State(writer.key); len(s.Versions) != 1 || s.Context.Len() > 3 {
				t.Errorf("%s has %d versions and %d intervals", p.ID, len(s.Versions), s.Context.Len())
			}
			if n := len(p.dropped) + len(p.streams) + len(p.newMembers) + len(p.durablePeers); n > maxDropped {
				t.Errorf("%s has %d entries for other processes", p.ID, n)
			}
		}
	}
}
