package topicsync

import (
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// roamingReader moves between members, resuming from its position.
type roamingReader struct {
	position  vclock.Context
	missed    vclock.Context
	delivered vclock.Context
	at        *Replica
	reader    *Reader // may be blocked on backfill
}

// read reads and verifies one batch. It returns false if the reader is blocked.
func (v *roamingReader) read(w *cluster, n *node, topic string, limit int) bool {
	if v.at != n.Replica {
		v.at, v.reader = n.Replica, n.Reader(topic, v.position)
	}
	l, before := n.log(topic), v.position
	b := v.reader.Read(limit)
	if b.Blocked {
		return false
	}
	if !l.floor.Minus(before).Covers(b.Missed) {
		w.fail("at %s a reader missed %v, of which %v was not dropped",
			n.Name, b.Missed, b.Missed.Minus(l.floor.Minus(before)))
	}
	for _, o := range w.nodes {
		if p := n.peers[o.ID]; !w.reachable(n, o) || p.unresponsive[topic] ||
			n.now.Sub(v.reader.since) >= peerTimeout && v.at.rules.On(rules.TopicBackfill) {
			continue // an unresponsive peer counts as unreachable
		}
		if kept := intersect(b.Missed, o.retained(topic)); !kept.IsEmpty() {
			w.fail("at %s a reader missed %v, which %s keeps", n.Name, kept, o.Name)
		}
	}
	v.missed = v.missed.Union(b.Missed)
	at := before.Union(b.Missed)
	for _, d := range b.Deliveries {
		m := d.Message
		switch {
		case at.Has(m.Dot):
			w.fail("at %s a reader received %v twice", n.Name, m.Dot)
		case !at.Union(m.After.Minus(l.has)).Covers(m.After):
			w.fail("at %s a reader received %v before %v", n.Name, m.Dot, m.After.Minus(at))
		case !d.Position.Has(m.Dot) || !d.Position.Covers(at):
			w.fail("at %s the position after %v is %v", n.Name, m.Dot, d.Position)
		}
		at = d.Position
		v.delivered = v.delivered.Union(vclock.Dots(m.Dot))
	}
	if got := b.Position.Minus(before).Count(); got != b.Missed.Count()+uint64(len(b.Deliveries)) {
		w.fail("at %s the position grew by %d, want %d missed and %d delivered",
			n.Name, got, b.Missed.Count(), len(b.Deliveries))
	}
	if !b.More && !b.Position.Covers(l.has) {
		w.fail("at %s a reader lacks %v, but More is false", n.Name, l.has.Minus(b.Position))
	}
	v.position = b.Position
	return true
}

// chaosRun publishes and reads under partitions, restarts and low retention limits.
type chaosRun struct {
	*cluster
	broken      rules.Set
	partitioned bool
	topics      []string
	readers     map[string]*roamingReader // by topic
}

func (o *chaosRun) act() {
	n, topic := o.randomNode(), o.topics[o.IntN(len(o.topics))]
	switch k := o.IntN(100); {
	case k < 25:
		v, limit := o.readers[topic], 1+o.IntN(8)
		for _, at := range o.nodes {
			if at.Replica == v.at && o.IntN(4) > 0 {
				n = at // stay, since the reader may be blocked there
			}
		}
		v.read(o.cluster, n, topic, limit)
	case k < 40 && topic == topics.Journal:
		if _, err := n.PublishReserved(topic, nil, 0); err != nil {
			o.fail("PublishReserved: %v", err)
		}
	case k < 40:
		p := topics.Publish{Topic: topic, Payload: make([]byte, o.IntN(100)), After: o.readers[topic].position}
		n.Publish(p, nil, peers.Confirmation(o.IntN(3)), o.now.Add(time.Second), func(peers.Receipt, error) {})
	case k == 40 && o.IntN(4) == 0:
		o.restart(n, o.broken)
	case k == 41 && o.IntN(3) == 0:
		if o.partitioned = !o.partitioned; o.partitioned {
			o.partition(eastern)
		} else {
			o.heal(eastern)
		}
	case k == 42:
		o.advanceTime(3 * time.Second)
	}
}

// chaos runs one seed and returns the first violation.
func chaos(seed uint64, broken rules.Set) error {
	o := &chaosRun{
		cluster: newCluster(seed, broken, topics.Limits{Messages: 12, Bytes: 1 << 20, Age: time.Minute}, twoSites...),
		broken:  broken, topics: []string{"t", "u", topics.Journal}, readers: map[string]*roamingReader{},
	}
	for _, topic := range o.topics {
		o.readers[topic] = &roamingReader{}
	}
	for i := 0; i < 3000 && o.err == nil; i++ {
		o.step()
		o.step()
		o.act()
	}
	o.heal(eastern)
	o.quiesce()
	for _, topic := range o.topics {
		o.checkConverged(topic)
		o.checkCausal(topic)
		v := o.readers[topic]
		for range 20 {
			if !v.read(o.cluster, o.nodes[0], topic, 20) {
				o.deliverAll()
			}
		}
		if !v.position.Covers(o.nodes[0].log(topic).has) {
			o.fail("topic %s: final position lacks %v", topic, o.nodes[0].log(topic).has.Minus(v.position))
		}
		if both := v.delivered.Minus(v.delivered.Minus(v.missed)); !both.IsEmpty() {
			o.fail("topic %s: %v were both delivered and missed", topic, both)
		}
	}
	for _, n := range o.nodes {
		if len(n.waiters)+len(n.pending) > 0 {
			o.fail("%s still has %d waiters and %d publishes", n.Name, len(n.waiters), len(n.pending))
		}
	}
	return o.err
}

func TestEachMessageIsDeliveredOrMissedOnce(t *testing.T) {
	race.SkipSlow(t)
	for seed := range tier.Seeds(t, 5, 25) {
		if err := chaos(seed, rules.Set{}); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
	}
}

func TestSimulationIsDeterministic(t *testing.T) {
	race.SkipSlow(t)
	run := func() string {
		s := newWorkload(3, rules.Set{}, 100, false)
		err := s.run()
		all := fmt.Sprint(err, s.bytes, s.now)
		for _, n := range s.nodes {
			for _, m := range n.contents(s.topic) {
				all += m.Dot.String()
			}
		}
		return all
	}
	if a, b := run(), run(); a != b {
		t.Errorf("histories differ (%d and %d bytes)", len(a), len(b))
	}
}
