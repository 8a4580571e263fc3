package checkpointsync

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// event is a Put or Drop in the model, with an explicit set of the events that it replaces.
type event struct {
	id    int
	key   checkpoints.Key
	put   *checkpoints.Put // nil for a Drop
	dot   vclock.Dot
	after map[int]bool // ids of the puts that it replaces
}

// model is a reference implementation. Each member has a set of events, and a join is a set union.
// A put is visible unless another event in the set replaces it.
type model struct {
	events []event
	has    []map[int]bool // by member
}

// versions returns the visible puts of k at a member, greatest first.
func (m *model) versions(member int, k checkpoints.Key) []event {
	removed := map[int]bool{}
	for id := range m.has[member] {
		maps.Copy(removed, m.events[id].after)
	}
	var all []event
	for id := range m.has[member] {
		if e := m.events[id]; e.put != nil && e.key == k && !removed[id] {
			all = append(all, e)
		}
	}
	slices.SortFunc(all, func(a, b event) int {
		for _, c := range []int{
			int(b.put.Token) - int(a.put.Token), int(b.put.N) - int(a.put.N),
			bytes.Compare(b.put.Writer[:], a.put.Writer[:]), b.dot.Compare(a.dot),
		} {
			if c != 0 {
				return c
			}
		}
		return 0
	})
	return all
}

// seen returns a reader's context: all puts of k and those they replaced, except for conflicts.
func (m *model) seen(member int, k checkpoints.Key) map[int]bool {
	seen := map[int]bool{}
	for id := range m.has[member] {
		if e := m.events[id]; e.key == k {
			maps.Copy(seen, e.after)
			seen[id] = true
		}
	}
	maps.DeleteFunc(seen, func(id int, _ bool) bool { return m.events[id].put == nil })
	all := m.versions(member, k)
	for _, e := range all {
		if e.put.Writer != all[0].put.Writer {
			delete(seen, e.id)
		}
	}
	return seen
}

// replaced returns the events that p replaces at a member, including duplicates.
func (m *model) replaced(member int, p sent) map[int]bool {
	after := maps.Clone(p.seen)
	all := m.versions(member, p.put.Key)
	for _, e := range all {
		copies := func(o event) bool {
			return p.seen[o.id] && o.put.Token == e.put.Token && o.put.Writer == e.put.Writer && o.put.N == e.put.N
		}
		if slices.ContainsFunc(all, copies) {
			after[e.id] = true
		}
	}
	return after
}

// newest returns the highest token of a lease at a member.
func (m *model) newest(member int, lease string) (newest tokens.Token) {
	for id := range m.has[member] {
		if e := m.events[id]; e.put != nil && e.key.Lease == lease {
			newest = max(newest, e.put.Token)
		}
	}
	return newest
}

func (m *model) add(member int, e event) {
	e.id = len(m.events)
	m.events = append(m.events, e)
	m.has[member][e.id] = true
}

// modelHandle is a handle together with its context in the model.
type modelHandle struct {
	*handle
	seen map[int]bool
	sent []sent
}

type sent struct {
	put  checkpoints.Put
	seen map[int]bool
}

// simulation runs stores and the model side by side. choose picks each action.
type simulation struct {
	choose       func(n int) int
	stores       mesh
	model        model
	handles      []*modelHandle
	granted      map[string]tokens.Token
	best         map[string]tokens.Token // the winner's token, by member and key
	counts       map[string]int
	checkResults bool // also compare the results of Put with the model
	err          error
}

var simulatedKeys = []checkpoints.Key{{Lease: "a", Name: "1"}, {Lease: "a", Name: "2"}, {Lease: "b", Name: "1"}}

func newSimulation(choose func(n int) int, without rules.Set) *simulation {
	s := &simulation{
		choose: choose, checkResults: true, stores: newMesh(3, checkpoints.DefaultLimits()),
		granted: map[string]tokens.Token{}, best: map[string]tokens.Token{}, counts: map[string]int{},
	}
	for _, store := range s.stores {
		store.rules = without
		s.model.has = append(s.model.has, map[int]bool{})
	}
	return s
}

func (s *simulation) run(steps int) error {
	for range steps {
		switch s.choose(12) {
		case 0:
			s.grant()
		case 1, 2:
			s.read()
		case 3, 4, 5:
			s.put(false)
		case 6:
			s.put(true)
		case 7:
			s.retry()
		case 8:
			s.drop()
		default:
			s.join(s.choose(3), s.choose(3))
		}
		if s.check(); s.err != nil {
			return s.err
		}
	}
	for range 3 {
		for _, w := range s.stores.edges() {
			s.join(w[0], w[1])
		}
	}
	for _, k := range simulatedKeys {
		for _, store := range s.stores {
			if a, b := AppendState(nil, s.stores[0].State(k)), AppendState(nil, store.State(k)); !bytes.Equal(a, b) {
				return fmt.Errorf("%v: members did not converge", k)
			}
		}
	}
	s.check()
	return s.err
}

// grant adds a new holder or a second handle for the current one. Former holders keep writing.
func (s *simulation) grant() {
	k := simulatedKeys[s.choose(len(simulatedKeys))]
	if s.granted[k.Lease] == 0 || s.choose(2) == 0 {
		s.granted[k.Lease]++
	}
	s.handles = append(s.handles,
		&modelHandle{handle: newHandle(k, s.granted[k.Lease], byte(1+len(s.handles)%200)), seen: map[int]bool{}})
	s.counts["grants"]++
}

// pickHandle picks one of the most recent handles.
func (s *simulation) pickHandle() *modelHandle {
	if len(s.handles) == 0 {
		s.grant()
	}
	return s.handles[len(s.handles)-1-s.choose(min(len(s.handles), 6))]
}

func (s *simulation) read() {
	h, member := s.pickHandle(), s.choose(len(s.stores))
	n := h.n
	h.readFrom(s.stores[member])
	if store := s.stores[member]; !store.rules.On(rules.ReadExcludesConflicts) {
		h.context = h.context.Union(store.State(h.key).Context)
	}
	maps.Copy(h.seen, s.model.seen(member, h.key))
	if s.choose(2) == 0 {
		h.n = n // a faulty client that ignores the N it read
	}
}

func (s *simulation) put(remove bool) {
	h := s.pickHandle()
	data := fmt.Sprint("data ", len(s.model.events))
	if remove {
		data = ""
	}
	p := sent{h.next(data), maps.Clone(h.seen)}
	h.sent = append(h.sent, p)
	s.submit(h, s.choose(len(s.stores)), p)
}

func (s *simulation) retry() {
	if h := s.pickHandle(); len(h.sent) > 0 {
		s.submit(h, s.choose(len(s.stores)), h.sent[len(h.sent)-1-s.choose(min(len(h.sent), 3))])
	}
}

// submit applies a Put to both a store and the model.
func (s *simulation) submit(h *modelHandle, member int, p sent) {
	want, known := s.expected(member, p)
	after := s.model.replaced(member, p)
	v, err := s.stores[member].Put(p.put, nil, "node", site(member), 1)
	got := "accepted"
	switch {
	case errors.Is(err, checkpoints.ErrStale):
		got = "stale"
	case errors.Is(err, leases.ErrInvalid):
		got = "invalid"
	case err != nil:
		got = err.Error()
	case v.Dot == known:
		got = "known"
	}
	if s.counts[got]++; got != want && s.checkResults {
		s.err = fmt.Errorf("member %s, put of token %v, n %d: got %s, want %s",
			site(member), p.put.Token, p.put.N, got, want)
		return
	}
	if got != "accepted" {
		return
	}
	s.model.add(member, event{key: p.put.Key, put: &p.put, dot: v.Dot, after: after})
	if s.choose(4) > 0 { // otherwise the response is lost
		h.context, h.read = h.context.Union(p.put.Next(v.Dot)), max(h.read, p.put.Token)
		h.seen[len(s.model.events)-1] = true
	}
}

// expected returns the model's result for p and, for a duplicate, the existing dot.
func (s *simulation) expected(member int, p sent) (string, vclock.Dot) {
	all := s.model.versions(member, p.put.Key)
	for _, e := range all {
		if e.put.Writer == p.put.Writer && e.put.N >= p.put.N {
			return "known", e.dot
		}
	}
	if s.model.newest(member, p.put.Key.Lease) > p.put.Token {
		return "stale", vclock.Dot{}
	}
	for id := range p.seen {
		if s.model.events[id].put.Token > p.put.Token {
			return "stale", vclock.Dot{}
		}
	}
	for _, e := range all {
		if p.seen[e.id] && e.put.Token == p.put.Token && e.put.N >= p.put.N {
			return "invalid", vclock.Dot{}
		}
	}
	return "accepted", vclock.Dot{}
}

func (s *simulation) drop() {
	k, member := simulatedKeys[s.choose(len(simulatedKeys))], s.choose(len(s.stores))
	all := s.model.versions(member, k)
	var others []event
	for _, e := range all {
		if e.put.Writer != all[0].put.Writer {
			others = append(others, e)
		}
	}
	if len(others) == 0 {
		return
	}
	drop := others[s.choose(len(others))]
	removed := map[int]bool{}
	for _, e := range others {
		removed[e.id] = e.put.Token == drop.put.Token && e.put.Writer == drop.put.Writer && e.put.N == drop.put.N
	}
	maps.DeleteFunc(removed, func(_ int, ok bool) bool { return !ok })
	if err := s.stores[member].Drop(k, drop.dot); err != nil {
		s.err = fmt.Errorf("drop %v: %w", drop.dot, err)
	}
	s.model.add(member, event{key: k, after: removed})
	s.counts["drops"]++
}

func (s *simulation) join(to, from int) {
	if to != from && s.stores.join(to, from) {
		s.counts["joins"]++
	}
	maps.Copy(s.model.has[to], s.model.has[from])
}

// check compares all stores with the model and verifies that winning tokens never decrease.
func (s *simulation) check() {
	for i, store := range s.stores {
		if err := recount(store); err != nil && s.err == nil {
			s.err = fmt.Errorf("member %s: %w", site(i), err)
		}
		for _, k := range simulatedKeys {
			if err := s.checkKey(i, k); err != nil && s.err == nil {
				s.err = fmt.Errorf("member %s, %v: %w", site(i), k, err)
			}
		}
	}
}

func (s *simulation) checkKey(member int, k checkpoints.Key) error {
	var got, want []vclock.Dot
	for _, v := range s.stores[member].State(k).Versions {
		got = append(got, v.Dot)
	}
	all := s.model.versions(member, k)
	for _, e := range all {
		want = append(want, e.dot)
	}
	v := checkpoints.NewView(k, s.stores[member].State(k))
	if len(all) == 0 {
		if v.Winner != nil {
			return fmt.Errorf("got %v, want nothing", v.Winner.Dot)
		}
		return nil
	}
	id := fmt.Sprint(member, k)
	if best, now := s.best[id], v.Winner.Value.Token; now < best {
		return fmt.Errorf("token %v has replaced token %v", now, best)
	}
	s.best[id] = v.Winner.Value.Token
	if v.Winner.Dot != want[0] {
		return fmt.Errorf("winner: got %v, want %v", v.Winner.Dot, want[0])
	}
	slices.SortFunc(want, vclock.Dot.Compare)
	if !slices.Equal(got, want) {
		return fmt.Errorf("versions: got %v, want %v", got, want)
	}
	return s.checkOthers(v, all)
}

func (s *simulation) checkOthers(v checkpoints.View, all []event) error {
	var want []vclock.Dot
	var last *checkpoints.Put
	for _, e := range all {
		if repeat := last != nil && e.put.Token == last.Token && e.put.N == last.N &&
			e.put.Writer == last.Writer; e.put.Writer != all[0].put.Writer && !repeat {
			want = append(want, e.dot)
		}
		last = e.put
	}
	if !slices.EqualFunc(v.Others, want, func(o checkpoints.Version, d vclock.Dot) bool { return o.Dot == d }) {
		return fmt.Errorf("others: got %v, want %v", v.Others, want)
	}
	s.counts["conflicts"] += len(want)
	return nil
}

func TestStoreMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		choice := rapid.IntRange(0, 1<<20)
		s := newSimulation(func(n int) int { return choice.Draw(t, "") % n }, rules.Set{})
		if err := s.run(rapid.IntRange(10, 50).Draw(t, "steps")); err != nil {
			t.Fatal(err)
		}
	})
}

func seeded(seed uint64, without rules.Set) *simulation {
	r := rand.New(rand.NewPCG(seed, 1))
	return newSimulation(r.IntN, without)
}

// These longer runs must exercise every kind of outcome.
func TestStoreMatchesModelInLongRuns(t *testing.T) {
	race.SkipSlow(t)
	total := map[string]int{}
	for seed := range uint64(60) {
		s := seeded(seed, rules.Set{})
		if err := s.run(100); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		for what, n := range s.counts {
			total[what] += n
		}
	}
	for _, what := range []string{"grants", "accepted", "known", "stale", "invalid", "drops", "joins", "conflicts"} {
		if total[what] < 10 {
			t.Errorf("%s: %d times, want more: %v", what, total[what], total)
		}
	}
}

func TestModelDetectsEachDisabledRule(t *testing.T) {
	race.SkipSlow(t)
	for name, tt := range map[string]struct {
		without rules.Set
		finds   string
	}{
		"stale token":        {rules.Without(rules.PutStaleToken), "got accepted, want stale"},
		"deduplicate":        {rules.Without(rules.PutDeduplicate), "got accepted, want known"},
		"read token":         {rules.Without(rules.PutReadToken), "has replaced token"},
		"increasing n":       {rules.Without(rules.PutIncreasingN), "got accepted, want invalid"},
		"exclude conflicts":  {rules.Without(rules.ReadExcludesConflicts), "versions: got"},
		"replace duplicates": {rules.Without(rules.PutDuplicates), "versions: got"},
	} {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(1000) {
				s := seeded(seed, tt.without)
				s.checkResults = strings.Contains(tt.finds, "want")
				if err := s.run(60); err != nil {
					if !strings.Contains(err.Error(), tt.finds) {
						t.Errorf("seed %d: got %v, want %q", seed, err, tt.finds)
					}
					return
				}
			}
			t.Error("no seed detected the fault")
		})
	}
}
