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

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// event is a Put or a Drop as the model keeps it: with every event that it replaces by
// name, for ever.
type event struct {
	id    int
	key   checkpoints.Key
	put   *checkpoints.Put // nil: a Drop
	dot   vclock.Dot
	after map[int]bool // ids of the puts that it replaces
}

// model is what the members have to show, told another way: each has a set of events, to
// join is to unite, and a put is there unless an event that is there replaces it.
type model struct {
	events []event
	has    []map[int]bool // by member
}

// versions are the puts of a key that a member has, the greatest first.
func (m *model) versions(member int, k checkpoints.Key) []event {
	gone := map[int]bool{}
	for id := range m.has[member] {
		maps.Copy(gone, m.events[id].after)
	}
	var all []event
	for id := range m.has[member] {
		if e := m.events[id]; e.put != nil && e.key == k && !gone[id] {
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

// seen are the events that a reader at a member has read: the puts of the key and what
// they have replaced, but not those in conflict with the winner.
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

// replaced are the events that a Put replaces at a member: what its writer has read, and
// other copies of what it replaces there.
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

// newest is the greatest token of a lease's events that a member has.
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

// simulated is a handle, with what it has read as the model names it.
type simulated struct {
	*hand
	seen map[int]bool
	sent []sent
}

type sent struct {
	put  checkpoints.Put
	seen map[int]bool
}

// simulation is some members and clients; what they do is drawn by choose.
type simulation struct {
	choose  func(n int) int
	stores  mesh
	model   model
	hands   []*simulated
	granted map[string]tokens.Token
	best    map[string]tokens.Token // by member and key, the winner's
	counts  map[string]int
	answers bool // what members answer is compared with the model too
	against error
}

var simulatedKeys = []checkpoints.Key{{Lease: "a", Name: "1"}, {Lease: "a", Name: "2"}, {Lease: "b", Name: "1"}}

func newSimulation(choose func(n int) int, without lifted) *simulation {
	s := &simulation{choose: choose, answers: true, stores: newMesh(3, checkpoints.DefaultLimits()), granted: map[string]tokens.Token{}, best: map[string]tokens.Token{}, counts: map[string]int{}}
	for _, store := range s.stores {
		store.without = without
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
			s.again()
		case 8:
			s.drop()
		default:
			s.join(s.choose(3), s.choose(3))
		}
		if s.check(); s.against != nil {
			return s.against
		}
	}
	for range 3 {
		for _, w := range s.stores.ways() {
			s.join(w[0], w[1])
		}
	}
	for _, k := range simulatedKeys {
		for _, store := range s.stores {
			if a, b := AppendState(nil, s.stores[0].State(k)), AppendState(nil, store.State(k)); !bytes.Equal(a, b) {
				return fmt.Errorf("%v: members differ in the end", k)
			}
		}
	}
	s.check()
	return s.against
}

// grant makes a new holder, or a second handle of the last; those before go on as zombies.
func (s *simulation) grant() {
	k := simulatedKeys[s.choose(len(simulatedKeys))]
	if s.granted[k.Lease] == 0 || s.choose(2) == 0 {
		s.granted[k.Lease]++
	}
	s.hands = append(s.hands, &simulated{hand: newHand(k, s.granted[k.Lease], byte(1+len(s.hands)%200)), seen: map[int]bool{}})
	s.counts["grants"]++
}

// hand draws one of the last few.
func (s *simulation) hand() *simulated {
	if len(s.hands) == 0 {
		s.grant()
	}
	return s.hands[len(s.hands)-1-s.choose(min(len(s.hands), 6))]
}

func (s *simulation) read() {
	h, member := s.hand(), s.choose(len(s.stores))
	n := h.n
	h.see(s.stores[member])
	if store := s.stores[member]; store.without.apart {
		h.context = h.context.Union(store.State(h.key).Context)
	}
	maps.Copy(h.seen, s.model.seen(member, h.key))
	if s.choose(2) == 0 {
		h.n = n // a client that does not count what it reads
	}
}

func (s *simulation) put(remove bool) {
	h := s.hand()
	data := fmt.Sprint("data ", len(s.model.events))
	if remove {
		data = ""
	}
	p := sent{h.next(data), maps.Clone(h.seen)}
	h.sent = append(h.sent, p)
	s.offer(h, s.choose(len(s.stores)), p)
}

func (s *simulation) again() {
	if h := s.hand(); len(h.sent) > 0 {
		s.offer(h, s.choose(len(s.stores)), h.sent[len(h.sent)-1-s.choose(min(len(h.sent), 3))])
	}
}

// offer lets a member and the model judge a Put.
func (s *simulation) offer(h *simulated, member int, p sent) {
	want, known := s.judge(member, p)
	after := s.model.replaced(member, p)
	v, err := s.stores[member].Put(p.put, "node", site(member), 1)
	got := "taken"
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
	if s.counts[got]++; got != want && s.answers {
		s.against = fmt.Errorf("member %s, put of token %v, n %d: got %s, want %s", site(member), p.put.Token, p.put.N, got, want)
		return
	}
	if got != "taken" {
		return
	}
	s.model.add(member, event{key: p.put.Key, put: &p.put, dot: v.Dot, after: after})
	if s.choose(4) > 0 { // else the answer is lost
		h.context, h.read = h.context.Union(p.put.Next(v.Dot)), max(h.read, p.put.Token)
		h.seen[len(s.model.events)-1] = true
	}
}

// judge says what a member has to do with a Put, and under which dot it has it already.
func (s *simulation) judge(member int, p sent) (string, vclock.Dot) {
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
	return "taken", vclock.Dot{}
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
	gone := map[int]bool{}
	for _, e := range others {
		gone[e.id] = e.put.Token == drop.put.Token && e.put.Writer == drop.put.Writer && e.put.N == drop.put.N
	}
	maps.DeleteFunc(gone, func(_ int, is bool) bool { return !is })
	if err := s.stores[member].Drop(k, drop.dot); err != nil {
		s.against = fmt.Errorf("drop %v: %w", drop.dot, err)
	}
	s.model.add(member, event{key: k, after: gone})
	s.counts["drops"]++
}

func (s *simulation) join(to, from int) {
	if to != from && s.stores.join(to, from) {
		s.counts["joins"]++
	}
	maps.Copy(s.model.has[to], s.model.has[from])
}

// check compares all members with the model, and each winner with the one before it.
func (s *simulation) check() {
	for i, store := range s.stores {
		if err := recount(store); err != nil && s.against == nil {
			s.against = fmt.Errorf("member %s: %w", site(i), err)
		}
		for _, k := range simulatedKeys {
			if err := s.checkKey(i, k); err != nil && s.against == nil {
				s.against = fmt.Errorf("member %s, %v: %w", site(i), k, err)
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
	place := fmt.Sprint(member, k)
	if best, now := s.best[place], v.Winner.Value.Token; now < best {
		return fmt.Errorf("token %v has replaced token %v", now, best)
	}
	s.best[place] = v.Winner.Value.Token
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
		if repeat := last != nil && e.put.Token == last.Token && e.put.N == last.N && e.put.Writer == last.Writer; e.put.Writer != all[0].put.Writer && !repeat {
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

// The store does what the model does, and what fails is made small.
func TestModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		choice := rapid.IntRange(0, 1<<20)
		s := newSimulation(func(n int) int { return choice.Draw(t, "") % n }, lifted{})
		if err := s.run(rapid.IntRange(10, 50).Draw(t, "steps")); err != nil {
			t.Fatal(err)
		}
	})
}

func seeded(seed uint64, without lifted) *simulation {
	r := rand.New(rand.NewPCG(seed, 1))
	return newSimulation(r.IntN, without)
}

// Longer runs, which must have shown enough.
func TestModelSeeds(t *testing.T) {
	total := map[string]int{}
	for seed := range uint64(60) {
		s := seeded(seed, lifted{})
		if err := s.run(100); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		for what, n := range s.counts {
			total[what] += n
		}
	}
	for _, what := range []string{"grants", "taken", "known", "stale", "invalid", "drops", "joins", "conflicts"} {
		if total[what] < 10 {
			t.Errorf("%s: %d times, want more: %v", what, total[what], total)
		}
	}
}

// Without any of these rules the simulation finds something wrong.
func TestModelNeedsRules(t *testing.T) {
	for name, tt := range map[string]struct {
		without lifted
		finds   string
	}{
		"door":  {lifted{door: true}, "got taken, want stale"},
		"late":  {lifted{late: true}, "got taken, want known"},
		"read":  {lifted{read: true}, "has replaced token"},
		"grows": {lifted{grows: true}, "got taken, want invalid"},
		"apart": {lifted{apart: true}, "versions: got"},
		"again": {lifted{again: true}, "versions: got"},
	} {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(1000) {
				s := seeded(seed, tt.without)
				s.answers = strings.Contains(tt.finds, "want")
				if err := s.run(60); err != nil {
					if !strings.Contains(err.Error(), tt.finds) {
						t.Errorf("seed %d: got %v, want %q", seed, err, tt.finds)
					}
					return
				}
			}
			t.Error("nothing wrong was found")
		})
	}
}
