package topicsync

import (
	"encoding/binary"
	"fmt"
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// bits is a set of messages by their number.
type bits []uint64

func (b bits) has(i int) bool { return b[i/64]>>(i%64)&1 == 1 }
func (b bits) add(i int)      { b[i/64] |= 1 << (i % 64) }

func (b bits) covers(o bits) bool {
	for i := range b {
		if o[i]&^b[i] != 0 {
			return false
		}
	}
	return true
}

// story is workers that publish and subscribe through members of two sites, which a
// partition keeps apart for a while. It knows who knew what: the graph that causality
// is checked against.
type story struct {
	*world
	broken breach
	count  int    // of messages
	knew   []bits // by message: what its publisher knew
	topic  string
	apart  bool // subscribers save their position apart from their sum
	pubs   []*publisher
	subs   []*subscriber
}

// publisher is one client. It reads some of what there is, if it is one who does.
type publisher struct {
	*story
	id     byte
	at     *node
	reads  bool
	place  vclock.Context // what it was delivered
	own    vclock.Context // the dot of its last message
	knows  bits
	count  uint64
	number int // of the message that is not answered yet; -1: there is none
	msg    topics.Publish
	busy   bool
}

// subscriber adds up what it is told, and saves the position with the sum.
type subscriber struct {
	*story
	name   string
	at     *node
	reader *Reader
	busy   bool
	state  state
	saved  state
	sum    int  // of the effects, which are kept with saved unless they are apart
	had    bits // whose effects are in sum
}

// state is a position, with the sum and the messages of all that was delivered up to it.
type state struct {
	place vclock.Context
	sum   int // when it was saved
	told  bits
}

func newStory(seed uint64, broken breach, count int, apart bool) *story {
	s := &story{world: newWorld(seed, broken, testBounds, twoSites...), broken: broken, count: count, topic: "stock", apart: apart}
	for i := range 5 {
		// The first two are behind one member, and read nothing.
		s.pubs = append(s.pubs, &publisher{story: s, id: byte(i + 1), at: s.nodes[max(i, 1)-1], reads: i > 1, knows: s.none(), number: -1})
	}
	for i := range 3 {
		s.subs = append(s.subs, &subscriber{story: s, name: fmt.Sprintf("s%d", i), at: s.nodes[i+1], state: state{told: s.none()}, saved: state{told: s.none()}, had: s.none()})
	}
	return s
}

func (s *story) none() bits { return make(bits, (s.count+63)/64) }

func value(m *topics.Message) int { return int(binary.BigEndian.Uint32(m.Payload)) }

// tell runs the story and returns what went wrong.
func (s *story) tell() error {
	for len(s.knew) < s.count && s.err == nil {
		switch n := len(s.knew); {
		case n == s.count/4 && !s.cut[[2]string{"id0", "id4"}]:
			s.part(eastern)
		case n == 3*s.count/4 && s.cut[[2]string{"id0", "id4"}]:
			s.heal(eastern)
		}
		for range 6 {
			s.step()
		}
		s.pubs[s.IntN(len(s.pubs))].act()
		s.subs[s.IntN(len(s.subs))].act()
	}
	for range 50 {
		s.rest()
		for _, p := range s.pubs {
			p.finish()
		}
		for _, sub := range s.subs {
			sub.read(s.count)
		}
		if !slices.ContainsFunc(s.pubs, func(p *publisher) bool { return p.number >= 0 }) {
			break
		}
	}
	s.rest()
	for range 2 { // a subscription may have to begin first
		for _, sub := range s.subs {
			sub.read(s.count)
		}
	}
	s.same(s.topic)
	s.causal(s.topic)
	s.checkSums()
	s.checkPairs()
	return s.err
}

func (s *story) checkSums() {
	for _, sub := range s.subs {
		if want := s.count * (s.count - 1) / 2; sub.sum != want {
			s.fail("%s has the sum %d, want %d", sub.name, sub.sum, want)
		}
	}
}

// checkPairs compares what members say of pairs of messages with the graph.
func (s *story) checkPairs() {
	for _, n := range s.nodes {
		all := n.contents(s.topic)
		for range 20_000 {
			if s.err != nil || len(all) == 0 {
				return
			}
			a, b := all[s.IntN(len(all))], all[s.IntN(len(all))]
			if got, want := n.Order(a, b), s.order(value(a), value(b)); got != want {
				s.fail("at %s messages %d and %d are %v, want %v", n.Name, value(a), value(b), got, want)
			}
		}
	}
}

func (s *story) order(a, b int) vclock.Order {
	switch {
	case a == b:
		return vclock.Equal
	case s.knew[b].has(a):
		return vclock.Before
	case s.knew[a].has(b):
		return vclock.After
	}
	return vclock.Concurrent
}

// act reads, publishes, or goes on with what was not answered.
func (p *publisher) act() {
	switch {
	case p.busy:
	case p.number >= 0:
		if p.IntN(3) == 0 {
			p.send()
		}
	case p.reads && p.IntN(2) == 0:
		p.read()
	case len(p.knew) < p.story.count:
		p.begin()
		p.send()
	}
}

// read is an own subscription's: what it is told it knows.
func (p *publisher) read() {
	b := p.at.Read(p.topic, p.place, 1+p.IntN(20))
	for _, d := range b.Deliveries {
		p.knows.add(value(d.Message))
	}
	p.place = b.Position
}

func (p *publisher) begin() {
	p.number, p.count = len(p.knew), p.count+1
	p.knew = append(p.knew, slices.Clone(p.knows))
	p.msg = topics.Publish{Topic: p.topic, After: p.place.Union(p.own), ID: topics.ID{Publisher: [16]byte{p.id}, Count: p.count}, Payload: binary.BigEndian.AppendUint32(nil, uint32(p.number))}
}

// send publishes; the answer is lost sometimes, and then the same is published again,
// elsewhere.
func (p *publisher) send() {
	at, lost := p.at, p.IntN(5) == 0
	p.busy = true
	at.Publish(p.msg, peers.Confirmation(p.IntN(2)), at.now.Add(2*time.Second), func(r peers.Receipt, err error) {
		p.busy = false
		if err != nil || lost {
			p.at = p.any()
			return
		}
		p.own = vclock.Dots(r.Dot)
		p.knows.add(p.number)
		p.number = -1
	})
}

func (p *publisher) finish() {
	if p.number >= 0 && !p.busy {
		p.send()
	}
}

// act subscribes, reads, saves, or is killed and comes back elsewhere.
func (u *subscriber) act() {
	switch n := u.IntN(40); {
	case u.busy:
	case n == 0:
		u.comeBack()
	case n < 8 && u.reader != nil:
		u.saved = state{u.state.place, u.sum, slices.Clone(u.state.told)}
	default:
		u.read(1 + u.IntN(30))
	}
}

// comeBack is a kill, and a new subscription at the other site with what was saved.
func (u *subscriber) comeBack() {
	to := slices.DeleteFunc(u.shuffled(), func(n *node) bool { return n.Site == u.at.Site })
	u.at, u.reader = to[0], nil
	u.state = state{place: u.saved.place, told: slices.Clone(u.saved.told)}
	if !u.apart {
		u.sum, u.had = u.saved.sum, slices.Clone(u.saved.told)
	}
}

func (u *subscriber) read(most int) {
	if u.reader == nil {
		u.busy = true
		at := u.at
		at.Await(u.topic, u.state.place, at.now.Add(time.Second), func(err error) {
			u.busy = false
			if err == nil {
				u.reader = at.Reader(u.topic, u.state.place)
			}
		})
	}
	if u.reader == nil {
		return
	}
	b := u.reader.Read(most)
	if !b.Missed.IsEmpty() {
		u.fail("%s missed %v", u.name, b.Missed)
	}
	for _, d := range b.Deliveries {
		u.deliver(d)
	}
	u.state.place = b.Position
}

func (u *subscriber) deliver(d Delivery) {
	i := value(d.Message)
	switch {
	case u.state.told.has(i):
		u.fail("%s was told message %d twice from one position", u.name, i)
	case u.had.has(i) && !u.apart:
		u.fail("%s has the effect of message %d already", u.name, i)
	case !u.state.told.covers(u.knew[i]):
		u.fail("%s was told message %d before one that it is after", u.name, i)
	}
	if !u.had.has(i) {
		u.sum += i // where they are apart, an application tells repeats by their ID
	}
	u.state.told.add(i)
	u.had.add(i)
}

func TestWorkersThroughAPartition(t *testing.T) {
	count := 2000
	if race.Enabled { // it is slow, and there is one goroutine
		count = 300
	}
	for _, apart := range []bool{false, true} {
		t.Run("apart "+strconv.FormatBool(apart), func(t *testing.T) {
			if err := newStory(1, breach{}, count, apart).tell(); err != nil {
				t.Fatalf("seed 1: %v", err)
			}
		})
	}
	for seed := range seeds(t, 10) {
		if err := newStory(seed, breach{}, 200, seed%2 == 1).tell(); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
	}
}

// Without any one rule it goes wrong.
func TestRulesAreNeeded(t *testing.T) {
	story := func(seed uint64, broken breach) error { return newStory(seed, broken, 200, false).tell() }
	for _, c := range []struct {
		name   string
		broken breach
		tell   func(seed uint64, broken breach) error
	}{
		{"positions are plain vectors", breach{vectors: true}, story},
		{"a message is after all that its member has", breach{nodeClock: true}, story},
		{"members pull in any order", breach{anyOrder: true}, story},
		{"what is published again is another", breach{noRepeats: true}, story},
		{"nobody tells what was dropped", breach{noFloors: true}, chaos},
		{"a reader misses what one member has dropped", breach{ownFloors: true}, chaos},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(20) {
				if err := c.tell(seed, c.broken); err != nil {
					t.Logf("seed %d: %v", seed, err)
					return
				}
			}
			t.Error("got no failure in 20 seeds, want one")
		})
	}
}

// seeds is the seeds that are tried: few, or as many as COORDD_SEEDS says.
func seeds(t *testing.T, few uint64) uint64 {
	t.Helper()
	s := os.Getenv("COORDD_SEEDS")
	switch {
	case s == "" && race.Enabled:
		return few / 5
	case s == "":
		return few
	}
	n, err := strconv.ParseUint(s, 10, 32)
	if err != nil || n == 0 {
		t.Fatalf("COORDD_SEEDS=%q: want a number of seeds from 1", s)
	}
	return n
}
