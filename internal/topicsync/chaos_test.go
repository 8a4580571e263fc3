package topicsync

import (
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// wanderer reads at one member after another, from the position that it has come to.
type wanderer struct {
	place  vclock.Context
	missed vclock.Context
	told   vclock.Context
	at     *Replica
	reader *Reader // waits there for what others keep
}

// read checks one batch against the log that it came from, and reports whether there was one.
func (v *wanderer) read(w *world, n *node, topic string, most int) bool {
	if v.at != n.Replica {
		v.at, v.reader = n.Replica, n.Reader(topic, v.place)
	}
	l, before := n.log(topic), v.place
	b := v.reader.Read(most)
	if b.Blocked {
		return false
	}
	if !l.floor.Minus(before).Covers(b.Missed) {
		w.fail("at %s a reader missed %v, of which %v was not dropped", n.Name, b.Missed, b.Missed.Minus(l.floor.Minus(before)))
	}
	for _, o := range w.nodes {
		if p := n.peers[o.ID]; !w.reach(n, o) || p.late[topic] || n.now.Sub(v.reader.since) >= patience && !v.at.broken.ownFloors {
			continue // one that does not answer for long counts as out of reach
		}
		if kept := meet(b.Missed, o.kept(topic)); !kept.IsEmpty() {
			w.fail("at %s a reader missed %v, which %s keeps", n.Name, kept, o.Name)
		}
	}
	v.missed = v.missed.Union(b.Missed)
	at := before.Union(b.Missed)
	for _, d := range b.Deliveries {
		m := d.Message
		switch {
		case at.Has(m.Dot):
			w.fail("at %s a reader was told %v twice", n.Name, m.Dot)
		case !at.Union(m.After.Minus(l.has)).Covers(m.After):
			w.fail("at %s a reader was told %v before %v", n.Name, m.Dot, m.After.Minus(at))
		case !d.Position.Has(m.Dot) || !d.Position.Covers(at):
			w.fail("at %s the position after %v is %v", n.Name, m.Dot, d.Position)
		}
		at = d.Position
		v.told = v.told.Union(vclock.Dots(m.Dot))
	}
	if got := b.Position.Minus(before).Count(); got != b.Missed.Count()+uint64(len(b.Deliveries)) {
		w.fail("at %s the position grew by %d, want %d missed and %d told", n.Name, got, b.Missed.Count(), len(b.Deliveries))
	}
	if !b.More && !b.Position.Covers(l.has) {
		w.fail("at %s a reader lacks %v, and there is no more", n.Name, l.has.Minus(b.Position))
	}
	v.place = b.Position
	return true
}

// ordeal is members of small memory that publish, part, crash and start anew.
type ordeal struct {
	*world
	broken  breach
	parted  bool
	topics  []string
	readers map[string]*wanderer // by topic
}

func (o *ordeal) act() {
	n, topic := o.any(), o.topics[o.IntN(len(o.topics))]
	switch k := o.IntN(100); {
	case k < 25:
		v, most := o.readers[topic], 1+o.IntN(8)
		for _, at := range o.nodes {
			if at.Replica == v.at && o.IntN(4) > 0 {
				n = at // it may wait there
			}
		}
		v.read(o.world, n, topic, most)
	case k < 40 && topic == topics.Journal:
		if _, err := n.PublishReserved(topic, nil, 0); err != nil {
			o.fail("note: %v", err)
		}
	case k < 40:
		p := topics.Publish{Topic: topic, Payload: make([]byte, o.IntN(100)), After: o.readers[topic].place}
		n.Publish(p, peers.Confirmation(o.IntN(3)), o.now.Add(time.Second), func(peers.Receipt, error) {})
	case k == 40 && o.IntN(4) == 0:
		o.restart(n, o.broken)
	case k == 41 && o.IntN(3) == 0:
		if o.parted = !o.parted; o.parted {
			o.part(eastern)
		} else {
			o.heal(eastern)
		}
	case k == 42:
		o.pass(3 * time.Second)
	}
}

// chaos is an ordeal from one seed. It returns what went wrong.
func chaos(seed uint64, broken breach) error {
	o := &ordeal{
		world:  newWorld(seed, broken, topics.Limits{Messages: 12, Bytes: 1 << 20, Age: time.Minute}, twoSites...),
		broken: broken, topics: []string{"t", "u", topics.Journal}, readers: map[string]*wanderer{},
	}
	for _, topic := range o.topics {
		o.readers[topic] = &wanderer{}
	}
	for i := 0; i < 3000 && o.err == nil; i++ {
		o.step()
		o.step()
		o.act()
	}
	o.heal(eastern)
	o.rest()
	for _, topic := range o.topics {
		o.same(topic)
		o.causal(topic)
		v := o.readers[topic]
		for range 20 {
			if !v.read(o.world, o.nodes[0], topic, 20) {
				o.flow()
			}
		}
		if !v.place.Covers(o.nodes[0].log(topic).has) {
			o.fail("in topic %s a reader lacks %v in the end", topic, o.nodes[0].log(topic).has.Minus(v.place))
		}
		if both := v.told.Minus(v.told.Minus(v.missed)); !both.IsEmpty() {
			o.fail("in topic %s a reader was told %v, and that it missed them", topic, both)
		}
	}
	for _, n := range o.nodes {
		if len(n.waits)+len(n.pending) > 0 {
			o.fail("%s still has %d waits and %d publishes", n.Name, len(n.waits), len(n.pending))
		}
	}
	return o.err
}

// Whatever happens, a reader is told of each message once: that, or that it missed it.
func TestChaos(t *testing.T) {
	for seed := range seeds(t, 25) {
		if err := chaos(seed, breach{}); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
	}
}

// The same seed makes the same history.
func TestDeterministic(t *testing.T) {
	tell := func() string {
		s := newStory(3, breach{}, 100, false)
		err := s.tell()
		all := fmt.Sprint(err, s.bytes, s.now)
		for _, n := range s.nodes {
			for _, m := range n.contents(s.topic) {
				all += m.Dot.String()
			}
		}
		return all
	}
	if a, b := tell(), tell(); a != b {
		t.Errorf("got two histories of %d and %d bytes, want one", len(a), len(b))
	}
}
