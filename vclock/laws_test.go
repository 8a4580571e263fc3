package vclock

import (
	"errors"
	"testing"

	"github.com/coordd/coordd/internal/testing/tier"
)

// runRandom runs a random simulation and returns the first violation.
func runRandom(seed uint64, off rule) error {
	w := newSimulation(seed, off)
	for step := 0; step < 150 && w.err == nil; step++ {
		w.step()
	}
	w.sent = nil
	w.exchangeAll()
	for key := range numKeys {
		for i := range w.nodes {
			if !same(w.nodes[0].keys[key].state, w.nodes[i].keys[key].state) {
				w.fail(errDiverged, "key %d at nodes 0 and %d", key, i)
			}
		}
	}
	return w.err
}

// step performs one random action.
func (w *simulation) step() {
	client, node, key := w.rng.IntN(numClients), w.rng.IntN(numNodes), w.rng.IntN(numKeys)
	other := (node + 1 + w.rng.IntN(numNodes-1)) % numNodes
	switch n := w.rng.IntN(100); {
	case n < 25:
		w.read(client, node, key, w.oneIn(2), func(Version[testValue]) bool { return w.oneIn(3) })
	case n < 55:
		w.write(client, node, key, w.oneIn(4), !w.oneIn(4))
	case n < 70:
		w.push(node, other, key)
	case n < 80 && len(w.sent) > 0:
		w.deliver(w.rng.IntN(len(w.sent)), w.oneIn(3))
	case n < 88:
		w.exchange(node, other)
	case n < 92:
		w.restart(node)
	case n < 95:
		w.resolve(node, key)
	default:
		w.compact(key)
	}
}

func (w *simulation) oneIn(n int) bool { return w.rng.IntN(n) == 0 }

// searchSeeds is the number of seeds in which a disabled rule must be detected.
const searchSeeds = 100

func TestStateMatchesCausalHistory(t *testing.T) {
	for seed := range tier.Seeds(t, 30, 100) {
		if err := runRandom(seed, allRules); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
	}
}

// Disabling a rule must cause the specific failure that it prevents.
func TestSimulationDetectsEachDisabledRule(t *testing.T) {
	for _, c := range []struct {
		name string
		off  rule
		want error
	}{
		{"new actor at each start", newActorOnStart, errLost},
		{"new actor after state loss", newActorOnLoss, errLost},
		{"one counter over all keys", oneCounter, errLost},
		{"context with gaps", gaps, errLost},
		{"whole states", wholeStates, errFalseSibling},
		{"policy over the whole set", wholeSet, errPolicy},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(searchSeeds) {
				if err := runRandom(seed, c.off); errors.Is(err, c.want) {
					t.Logf("seed %d", seed)
					return
				}
			}
			t.Errorf("rule disabled: no seed below %d produced %q", searchSeeds, c.want)
		})
	}
}

func TestEachRuleHasMinimalCounterexample(t *testing.T) {
	for _, c := range []struct {
		name string
		off  rule
		want error
		run  func(w *simulation)
	}{
		// Node 0 reuses dot 0:1, which node 1 already has.
		{"new actor at each start", newActorOnStart, errLost, func(w *simulation) {
			w.write(0, 0, 0, false, true)
			w.exchange(0, 1)
			w.restart(0)
			w.write(1, 0, 0, false, true)
			w.exchange(0, 1)
		}},
		// Writing 0:2 marks 0:1 as seen, although node 0 has lost that version.
		{"new actor after state loss", newActorOnLoss, errLost, func(w *simulation) {
			w.write(0, 0, 0, false, true)
			w.exchange(0, 1)
			w.restart(0)
			w.write(1, 0, 0, false, true)
			w.exchange(0, 1)
		}},
		// The key is compacted after client 0 has seen 0:1 and 0:2. A per-key counter would give
		// client 1's write dot 0:1 again.
		{"one counter over all keys", oneCounter, errLost, func(w *simulation) {
			w.write(0, 0, 0, false, true)
			w.write(0, 0, 0, true, true)
			w.compact(0)
			w.write(1, 0, 0, false, true)
			w.write(0, 0, 0, false, true)
		}},
		// Two clients write at one node, and a third reads only the later version.
		{"context with gaps", gaps, errLost, func(w *simulation) {
			w.write(0, 0, 0, false, true)
			w.write(1, 0, 0, false, true)
			w.read(2, 0, 0, false, func(v Version[testValue]) bool { return v.Value.writer == 0 })
			w.write(2, 1, 0, false, true)
			w.exchange(0, 1)
		}},
		// Node 1 never learns that the second version replaced the first.
		{"whole states", wholeStates, errFalseSibling, func(w *simulation) {
			w.write(0, 0, 0, false, true)
			w.exchange(0, 1)
			w.write(0, 0, 0, false, true)
			w.exchange(0, 1)
		}},
		// A cycle: client 0's second write beats its first, which beats client 1's by dot, which
		// beats client 0's second.
		{"policy over the whole set", wholeSet, errPolicy, func(w *simulation) {
			for i := range w.nodes {
				w.nodes[i].actor = Actor{byte(i + 1)}
			}
			w.write(0, 2, 0, false, true)
			w.write(1, 1, 0, false, true)
			w.read(0, 0, 0, false, skipNone)
			w.write(0, 0, 0, false, true)
			w.exchangeAll()
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newSimulation(1, allRules)
			if c.run(w); w.err != nil {
				t.Errorf("got %v", w.err)
			}
			w = newSimulation(1, c.off)
			if c.run(w); !errors.Is(w.err, c.want) {
				t.Errorf("rule disabled: got %v, want %v", w.err, c.want)
			}
		})
	}
}

// A retry at another node creates a second version. If the first was already replaced, the second
// remains as a losing sibling.
func TestRetriedWriteLosesToItsReplacement(t *testing.T) {
	w := newSimulation(1, allRules)
	w.write(0, 0, 0, false, false)
	w.read(1, 0, 0, false, skipNone)
	w.write(1, 0, 0, false, true)
	w.write(0, 1, 0, false, true)
	w.exchange(0, 1)
	versions := w.nodes[0].keys[0].state.Versions
	if w.err != nil || len(versions) != 2 {
		t.Fatalf("got %v, %v, want two versions", versions, w.err)
	}
	if got := newest(versions)[0].Value.writer; got != 1 {
		t.Errorf("got the write of client %d, want client 1's", got)
	}
}
