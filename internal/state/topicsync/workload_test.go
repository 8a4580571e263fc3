package topicsync

import (
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// bits is a bitmap of message numbers.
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

// workload runs publishers and subscribers at two sites through a temporary partition. It records
// the true dependencies in order to check causal delivery.
type workload struct {
	*cluster
	broken    rules.Set
	count     int    // number of messages to publish
	deps      []bits // dependencies of each message
	topic     string
	nonAtomic bool // subscribers do not save position and sum atomically
	pubs      []*publisher
	subs      []*subscriber
}

// publisher is a client that publishes and optionally reads.
type publisher struct {
	*workload
	id       byte
	at       *node
	reads    bool
	position vclock.Context
	own      vclock.Context // the dot of its last message
	seen     bits
	count    uint64
	number   int // message awaiting a response, or -1
	msg      topics.Publish
	busy     bool
}

// subscriber sums the messages that it receives, and saves the sum with its position.
type subscriber struct {
	*workload
	name    string
	at      *node
	reader  *Reader
	busy    bool
	state   state
	saved   state
	sum     int  // rolled back on restart unless nonAtomic is set
	applied bits // messages included in sum
}

// state is a subscriber's checkpoint.
type state struct {
	position  vclock.Context
	sum       int
	delivered bits
}

func newWorkload(seed uint64, broken rules.Set, count int, nonAtomic bool) *workload {
	s := &workload{
		cluster: newCluster(seed, broken, testLimits, twoSites...), broken: broken, count: count, topic: "stock",
		nonAtomic: nonAtomic,
	}
	for i := range 5 {
		// The first two share a member and never read.
		s.pubs = append(s.pubs, &publisher{
			workload: s, id: byte(i + 1), at: s.nodes[max(i, 1)-1], reads: i > 1, seen: s.none(), number: -1,
		})
	}
	for i := range 3 {
		s.subs = append(s.subs,
			&subscriber{
				workload: s, name: fmt.Sprintf("s%d", i), at: s.nodes[i+1], state: state{delivered: s.none()},
				saved: state{delivered: s.none()}, applied: s.none(),
			})
	}
	return s
}

func (s *workload) none() bits { return make(bits, (s.count+63)/64) }

func value(m *topics.Message) int { return int(binary.BigEndian.Uint32(m.Payload)) }

// run returns the first violation.
func (s *workload) run() error {
	for len(s.deps) < s.count && s.err == nil {
		switch n := len(s.deps); {
		case n == s.count/4 && !s.cut[[2]string{"id0", "id4"}]:
			s.partition(eastern)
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
		s.quiesce()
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
	s.quiesce()
	for range 2 { // the first read may only open the subscription
		for _, sub := range s.subs {
			sub.read(s.count)
		}
	}
	s.checkConverged(s.topic)
	s.checkCausal(s.topic)
	s.checkSums()
	s.checkPairs()
	return s.err
}

func (s *workload) checkSums() {
	for _, sub := range s.subs {
		if want := s.count * (s.count - 1) / 2; sub.sum != want {
			s.fail("%s has the sum %d, want %d", sub.name, sub.sum, want)
		}
	}
}

// checkPairs compares the order of random message pairs with the true dependencies.
func (s *workload) checkPairs() {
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

func (s *workload) order(a, b int) vclock.Order {
	switch {
	case a == b:
		return vclock.Equal
	case s.deps[b].has(a):
		return vclock.Before
	case s.deps[a].has(b):
		return vclock.After
	}
	return vclock.Concurrent
}

// act reads, publishes or retries.
func (p *publisher) act() {
	switch {
	case p.busy:
	case p.number >= 0:
		if p.IntN(3) == 0 {
			p.send()
		}
	case p.reads && p.IntN(2) == 0:
		p.read()
	case len(p.deps) < p.workload.count:
		p.begin()
		p.send()
	}
}

// read receives messages, on which later publishes depend.
func (p *publisher) read() {
	b := p.at.Read(p.topic, p.position, 1+p.IntN(20))
	for _, d := range b.Deliveries {
		p.seen.add(value(d.Message))
	}
	p.position = b.Position
}

func (p *publisher) begin() {
	p.number, p.count = len(p.deps), p.count+1
	p.deps = append(p.deps, slices.Clone(p.seen))
	p.msg = topics.Publish{
		Topic: p.topic, After: p.position.Union(p.own), ID: topics.ID{Publisher: [16]byte{p.id}, Count: p.count},
		Payload: binary.BigEndian.AppendUint32(nil, uint32(p.number)),
	}
}

// send publishes the current message. Some responses are lost, causing a retry at a random member.
func (p *publisher) send() {
	at, lost := p.at, p.IntN(5) == 0
	p.busy = true
	at.Publish(p.msg, nil, peers.Confirmation(p.IntN(2)), at.now.Add(2*time.Second), func(r peers.Receipt, err error) {
		p.busy = false
		if err != nil || lost {
			p.at = p.randomNode()
			return
		}
		p.own = vclock.Dots(r.Dot)
		p.seen.add(p.number)
		p.number = -1
	})
}

func (p *publisher) finish() {
	if p.number >= 0 && !p.busy {
		p.send()
	}
}

// act reads, saves or restarts.
func (u *subscriber) act() {
	switch n := u.IntN(40); {
	case u.busy:
	case n == 0:
		u.restart()
	case n < 8 && u.reader != nil:
		u.saved = state{u.state.position, u.sum, slices.Clone(u.state.delivered)}
	default:
		u.read(1 + u.IntN(30))
	}
}

// restart resumes from the saved state at the other site.
func (u *subscriber) restart() {
	to := slices.DeleteFunc(u.shuffled(), func(n *node) bool { return n.Site == u.at.Site })
	u.at, u.reader = to[0], nil
	u.state = state{position: u.saved.position, delivered: slices.Clone(u.saved.delivered)}
	if !u.nonAtomic {
		u.sum, u.applied = u.saved.sum, slices.Clone(u.saved.delivered)
	}
}

func (u *subscriber) read(limit int) {
	if u.reader == nil {
		u.busy = true
		at := u.at
		at.Await(u.topic, u.state.position, at.now.Add(time.Second), func(err error) {
			u.busy = false
			if err == nil {
				u.reader = at.Reader(u.topic, u.state.position)
			}
		})
	}
	if u.reader == nil {
		return
	}
	b := u.reader.Read(limit)
	if !b.Missed.IsEmpty() {
		u.fail("%s missed %v", u.name, b.Missed)
	}
	for _, d := range b.Deliveries {
		u.deliver(d)
	}
	u.state.position = b.Position
}

func (u *subscriber) deliver(d Delivery) {
	i := value(d.Message)
	switch {
	case u.state.delivered.has(i):
		u.fail("%s received message %d twice from one position", u.name, i)
	case u.applied.has(i) && !u.nonAtomic:
		u.fail("%s already applied message %d", u.name, i)
	case !u.state.delivered.covers(u.deps[i]):
		u.fail("%s received message %d before a dependency", u.name, i)
	}
	if !u.applied.has(i) {
		u.sum += i // without atomic saves, the application deduplicates by ID
	}
	u.state.delivered.add(i)
	u.applied.add(i)
}

func TestCausalDeliverySurvivesPartition(t *testing.T) {
	race.SkipSlow(t)
	count := tier.Size(300, 2000)
	for _, nonAtomic := range []bool{false, true} {
		t.Run("nonAtomic="+strconv.FormatBool(nonAtomic), func(t *testing.T) {
			if err := newWorkload(1, rules.Set{}, count, nonAtomic).run(); err != nil {
				t.Fatalf("seed 1: %v", err)
			}
		})
	}
	for seed := range tier.Seeds(t, 2, 10) {
		if err := newWorkload(seed, rules.Set{}, 200, seed%2 == 1).run(); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
	}
}

func TestSimulationDetectsEachBrokenRule(t *testing.T) {
	race.SkipSlow(t)
	runWorkload := func(seed uint64, broken rules.Set) error { return newWorkload(seed, broken, 200, false).run() }
	for _, c := range []struct {
		name   string
		broken rules.Set
		run    func(seed uint64, broken rules.Set) error
	}{
		{"positions are plain vectors", rules.Without(rules.TopicGaps), runWorkload},
		{"messages depend on the whole log", rules.Without(rules.TopicDependencies), runWorkload},
		{"members pull in any order", rules.Without(rules.TopicOrder), runWorkload},
		{"no deduplication", rules.Without(rules.TopicDeduplicate), runWorkload},
		{"digests omit the floor", rules.Without(rules.TopicFloors), chaos},
		{"no backfill", rules.Without(rules.TopicBackfill), chaos},
		{"restarts forget the floor", rules.Without(rules.TopicSavedFloor), crashes},
		{"empty members count as intact", rules.Without(rules.TopicIntact), crashes},
		{"unreachable messages count as lost", rules.Without(rules.TopicLoss), crashes},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := range uint64(20) {
				if err := c.run(seed, c.broken); err != nil {
					t.Logf("seed %d: %v", seed, err)
					return
				}
			}
			t.Error("got no failure in 20 seeds, want one")
		})
	}
}
