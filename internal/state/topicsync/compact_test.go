package topicsync

import (
	"encoding/binary"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// deployment is a cluster of three ephemeral members that use one topic.
type deployment struct {
	*cluster
	broken    rules.Set
	topic     string
	permanent int // number of members that are never replaced
	started   int
}

func newDeployment(seed uint64, broken rules.Set, topic string, retained int) *deployment {
	limits := topics.Limits{Messages: retained, Bytes: 1 << 30, Age: 24 * time.Hour}
	d := &deployment{cluster: newCluster(seed, broken, limits, "east", "east", "east"), broken: broken, topic: topic}
	for _, n := range d.nodes {
		n.cfg.Compact = true
		d.restart(n, broken)
	}
	return d
}

// replace replaces the oldest member, and returns the new one.
func (d *deployment) replace() *node {
	old := d.nodes[d.permanent]
	d.crash(old)

	d.started++
	name := fmt.Sprint("new", d.started)
	n := &node{Member: peers.Member{ID: name, Name: name, Site: old.Site}, cfg: old.cfg, cluster: d.cluster}
	n.cfg.Self = n.Member
	d.nodes = append(slices.Delete(d.nodes, d.permanent, d.permanent+1), n)

	binary.BigEndian.PutUint64(n.actor[:], d.Uint64())
	d.startAs(n, n.actor, d.broken)
	d.connect(n)
	d.deliverAll()
	return n
}

func (d *deployment) publish(n *node, after vclock.Context) {
	if !isReserved(d.topic) {
		n.mustPublish(d.topic, "", after)
	} else if _, err := n.PublishReserved(d.topic, nil, 0); err != nil {
		d.fail("PublishReserved: %v", err)
	}
	d.deliverAll()
}

// resume subscribes at n, as a client with a saved position does.
func (d *deployment) resume(n *node, from vclock.Context) (b Batch, lost vclock.Context) {
	verified := false
	rd := n.Reader(d.topic, from)
	rd.Verify(d.now.Add(time.Second), func(c vclock.Context, err error) { verified, lost = err == nil, c })
	if !verified {
		d.deliverAll()
	}
	if !verified {
		d.fail("%s did not verify a position of %d intervals", n.Name, from.Len())
	}
	return n.Read(d.topic, rd.Position(), 1000), lost
}

// follow is like resume for a reader that has kept up.
func (d *deployment) follow(n *node, from vclock.Context, messages int) vclock.Context {
	b, lost := d.resume(n, from)
	if len(b.Deliveries) != messages || !b.Missed.IsEmpty() || !lost.IsEmpty() {
		d.fail("at %s a reader got %d of %d messages, missed %d and lost %d",
			n.Name, len(b.Deliveries), messages, b.Missed.Count(), lost.Count())
	}
	return b.Position
}

// largestContext returns the most intervals in any context that the members hold.
func (d *deployment) largestContext() (n int) {
	for _, m := range d.nodes {
		l := m.log(d.topic)
		n = max(n, l.has.Len(), l.compacted.Len(), l.compaction.seen.Len(), len(l.actors))
		for _, r := range l.records {
			n = max(n, r.After.Len())
		}
		for _, p := range m.sortedPeers {
			n = max(n, p.view(d.topic).has.Len(), p.view(d.topic).floor.Len())
		}
	}
	return n
}

// run replaces members, each of which publishes once. It checks readers, and the size of all contexts.
func (d *deployment) run(replacements, maxIntervals int) error {
	var position, stale vclock.Context
	subscription := d.nodes[0].Reader(d.topic, none)
	for i := 0; i < replacements && d.err == nil; i++ {
		d.publish(d.replace(), position)
		position = d.follow(d.randomNode(), position, 1)
		if i == 10 {
			stale = position
		}

		// The reader moves from a member that may have begun a round to one that has not heard of it.
		d.now = d.now.Add(digestInterval)
		for _, n := range d.shuffled() {
			position = d.follow(n, position, 0)
			n.Tick(d.now)
			position = d.follow(n, position, 0)
		}
		d.deliverAll()

		if d.permanent > 0 {
			if b := subscription.Read(10); len(b.Deliveries) != 1 || !b.Missed.IsEmpty() {
				d.fail("a subscription got %d messages and missed %d", len(b.Deliveries), b.Missed.Count())
			}
		}
		if n := max(d.largestContext(), position.Len(), subscription.Position().Len()); n > maxIntervals {
			d.fail("a context has %d intervals after %d replacements", n, i)
		}
	}

	d.checkConverged(d.topic)
	d.checkCausal(d.topic)
	if b, _ := d.resume(d.randomNode(), stale); b.Missed.IsEmpty() {
		d.fail("a reader with an old position missed nothing")
	}
	return d.err
}

func TestReplacingMembersKeepsContextsSmall(t *testing.T) {
	race.SkipSlow(t)
	for _, topic := range []string{"t", topics.Journal} {
		for permanent := range 2 {
			d := newDeployment(1, rules.Set{}, topic, 10)
			d.permanent = permanent
			if err := d.run(tier.Size(300, 3000), 4*minRoundIntervals); err != nil {
				t.Errorf("topic %s, %d permanent members: %v", topic, permanent, err)
			}
		}
	}
}

func TestReplacingMembersWithinRetentionKeepsContextsSmall(t *testing.T) {
	tier.Require(t, tier.Soak)
	if err := newDeployment(1, rules.Set{}, topics.Journal, 10_000).run(1500, 5*maxRetainedActors); err != nil {
		t.Error(err)
	}
}

func TestPositionsMustOutlastFloors(t *testing.T) {
	if newDeployment(1, rules.Without(rules.TopicCompactStages), "t", 10).run(200, topics.MaxContext) == nil {
		t.Error("a reader that changed members noticed nothing")
	}
}

// The messages expire one by one. No later message could tell a reader that it missed some of them.
func TestCompactionWaitsForLaterMessage(t *testing.T) {
	race.SkipSlow(t)
	for _, c := range []struct {
		broken rules.Set
		ok     bool
	}{{rules.Set{}, true}, {rules.Without(rules.TopicCompactLater), false}} {
		d := newDeployment(1, c.broken, "t", 10_000)
		first := d.replace().mustPublish("t", "", none)
		d.deliverAll()
		for range maxRetainedActors + 10 {
			d.publish(d.replace(), none)
			d.advanceTime(5 * time.Minute)
		}
		want(t, "retained messages", len(d.nodes[0].contents("t")), maxRetainedActors)
		position := d.nodes[0].log("t").has.Minus(vclock.Dots(first))

		for range 25 {
			d.advanceTime(time.Hour)
			d.quiesce()
		}
		b, lost := d.resume(d.replace(), position)
		want(t, "missed the first message", b.Missed.Has(first), c.ok)
		want(t, "lost nothing", lost.IsEmpty(), c.ok)
		d.check(t)
	}
}

// faultyDeploy replaces members during partitions, while a reader that often lags moves between them.
func faultyDeploy(seed uint64) error {
	d := newDeployment(seed, rules.Set{}, "t", 6)
	var position, delivered vclock.Context
	for range 400 {
		newest, isolated := d.replace(), d.randomNode()
		side := func(n *node) bool { return n == isolated }
		newest.log("t").limits.Messages = 3 + d.IntN(10)
		d.advanceTime(digestInterval)
		for range d.IntN(20) {
			d.step()
		}

		d.partition(side)
		d.publish(newest, newest.log("t").has)
		d.publish(isolated, isolated.log("t").has)
		if d.IntN(4) == 0 {
			b := d.randomNode().Read("t", position, 100)
			if again := intersect(b.Missed, delivered); !again.IsEmpty() {
				d.fail("a reader missed %v after it was delivered", again)
			}
			for _, m := range b.Deliveries {
				if delivered.Has(m.Message.Dot) {
					d.fail("%v was delivered twice", m.Message.Dot)
				}
				delivered = delivered.Union(vclock.Dots(m.Message.Dot))
			}
			position = b.Position
		}

		d.heal(side)
		d.deliverAll()
		d.checkCausal("t")
	}

	d.quiesce()
	d.checkConverged("t")
	if n := d.largestContext(); n > 5*minRoundIntervals {
		d.fail("a context has %d intervals", n)
	}
	return d.err
}

func TestCompactionSurvivesPartitions(t *testing.T) {
	race.SkipSlow(t)
	for seed := range tier.Seeds(t, 1, 5) {
		if err := faultyDeploy(seed); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
	}
}
