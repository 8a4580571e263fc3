package topicsync

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// cluster is a deterministic simulation of members and their ordered streams, in virtual time.
type cluster struct {
	*rand.Rand
	now    clock.Instant
	nodes  []*node
	queues map[[2]string][][]byte // batches in flight, by sender and receiver
	cut    map[[2]string]bool     // partitioned pairs
	actors byte
	bytes  int // total delivered
	err    error
}

// node is one member. Its Replica is nil while it is down.
type node struct {
	peers.Member
	*Replica
	cfg     Config
	actor   vclock.Actor
	cluster *cluster
	disk    *disk // nil without a data directory
}

// maxInFlight limits the batches in flight on one stream.
const maxInFlight = 4

var testLimits = topics.Limits{Messages: 10_000, Bytes: 16 << 20, Age: 24 * time.Hour}

// newCluster creates members m0, m1 and so on, one for each entry in sites.
func newCluster(seed uint64, broken rules.Set, b topics.Limits, sites ...string) *cluster {
	w := &cluster{Rand: rand.New(rand.NewPCG(seed, 7)), queues: map[[2]string][][]byte{}, cut: map[[2]string]bool{}}
	for i, site := range sites {
		n := &node{
			Member: peers.Member{ID: fmt.Sprintf("id%d", i), Name: fmt.Sprintf("m%d", i), Site: site}, cluster: w,
		}
		n.cfg = Config{Self: n.Member, Limits: b, Journal: b, Topics: 100, Total: 1 << 30}
		w.nodes = append(w.nodes, n)
		w.start(n, broken)
	}
	for _, n := range w.nodes {
		w.connect(n)
	}
	return w
}

// start gives n a new replica, which is empty unless n has a disk.
func (w *cluster) start(n *node, broken rules.Set) {
	w.actors++
	w.startAs(n, vclock.Actor{w.actors}, broken)
}

func (w *cluster) startAs(n *node, actor vclock.Actor, broken rules.Set) {
	n.actor = actor
	n.cfg.Actor = n.actor
	n.Replica = New(n.cfg)
	n.rules = broken
	var all []peers.Member
	for _, o := range w.nodes {
		all = append(all, o.Member)
	}
	n.Tick(w.now)
	n.disk.load(n)
	n.SetMembers(all)
	for _, o := range w.nodes {
		if o != n && o.Replica != nil {
			o.SetMembers(all)
		}
	}
}

// connect opens streams from n to all reachable members.
func (w *cluster) connect(n *node) {
	for _, o := range w.nodes {
		if w.reachable(n, o) {
			w.open(n, o)
		}
	}
}

func (w *cluster) reachable(a, b *node) bool {
	return a != b && a.Replica != nil && b.Replica != nil && !w.cut[[2]string{a.ID, b.ID}]
}

func (w *cluster) open(a, b *node) {
	w.close(a, b)
	var all []peers.Member
	for _, n := range w.nodes {
		all = append(all, n.Member)
	}
	a.SetMembers(all)
	b.SetMembers(all)
	a.Connected(b.ID, b.actor)
	b.Connected(a.ID, a.actor)
}

func (w *cluster) close(a, b *node) {
	delete(w.queues, [2]string{a.ID, b.ID})
	delete(w.queues, [2]string{b.ID, a.ID})
	for _, p := range [][2]*node{{a, b}, {b, a}} {
		if p[0].Replica != nil {
			p[0].Disconnected(p[1].ID)
		}
	}
}

func (w *cluster) crash(n *node) {
	for _, o := range w.nodes {
		if o != n {
			w.close(n, o)
		}
	}
	n.Replica = nil
}

func (w *cluster) restart(n *node, broken rules.Set) {
	w.crash(n)
	w.start(n, broken)
	w.connect(n)
}

// partition closes the streams between members for which side differs. heal reopens them.
func (w *cluster) partition(side func(*node) bool) { w.each(side, w.close, true) }
func (w *cluster) heal(side func(*node) bool)      { w.each(side, w.open, false) }

func (w *cluster) each(side func(*node) bool, do func(a, b *node), cut bool) {
	for i, a := range w.nodes {
		for _, b := range w.nodes[i+1:] {
			if side(a) != side(b) {
				w.cut[[2]string{a.ID, b.ID}], w.cut[[2]string{b.ID, a.ID}] = cut, cut
				if a.Replica != nil && b.Replica != nil {
					do(a, b)
				}
			}
		}
	}
}

// deliver advances the stream from a to b by one step and reports whether it did anything.
func (w *cluster) deliver(a, b *node) bool {
	if !w.reachable(a, b) {
		return false
	}
	k := [2]string{a.ID, b.ID}
	moved := false
	if len(w.queues[k]) < maxInFlight {
		if m, ok := a.Next(b.ID); ok {
			a.disk.flush(a, math.MaxInt)
			if len(m) > maxBatch {
				w.fail("%s sends %d bytes, more than %d", a.Name, len(m), maxBatch)
			}
			w.queues[k] = append(w.queues[k], m)
			moved = true
		}
	}
	if q := w.queues[k]; len(q) > 0 && (!moved || w.IntN(2) == 0) {
		w.queues[k] = q[1:]
		w.bytes += len(q[0])
		if err := b.Receive(a.ID, q[0]); err != nil {
			w.fail("%s: %v", b.Name, err)
		}
		moved = true
	}
	return moved
}

func (w *cluster) fail(format string, args ...any) {
	if w.err == nil {
		w.err = fmt.Errorf(format, args...)
	}
}

// step advances a random stream, and sometimes the clock.
func (w *cluster) step() {
	a, b := w.randomNode(), w.randomNode()
	w.deliver(a, b)
	if w.IntN(20) == 0 {
		w.advanceTime(time.Duration(w.IntN(50)) * time.Millisecond)
	}
}

func (w *cluster) randomNode() *node { return w.nodes[w.IntN(len(w.nodes))] }

func (w *cluster) advanceTime(d time.Duration) {
	w.now = w.now.Add(d)
	for _, n := range w.nodes {
		if n.Replica != nil {
			n.Tick(w.now)
		}
	}
}

// deliverAll runs all streams until they are idle.
func (w *cluster) deliverAll() {
	for moved, rounds := true, 0; moved && w.err == nil; rounds++ {
		moved = false
		for _, a := range w.nodes {
			for _, b := range w.nodes {
				moved = w.deliver(a, b) || moved
			}
		}
		if rounds > 100_000 {
			w.fail("streams never became idle")
		}
	}
}

// quiesce is like deliverAll, but also lets timeouts expire.
func (w *cluster) quiesce() {
	for range 4 {
		w.deliverAll()
		w.advanceTime(digestInterval)
	}
	w.deliverAll()
}

// Read returns one batch, running the cluster while the reader is blocked.
func (n *node) Read(topic string, from vclock.Context, limit int) Batch {
	d := n.Reader(topic, from)
	b := d.Read(limit)
	for i := 0; b.Blocked && i < 20; i++ {
		n.cluster.deliverAll()
		if b = d.Read(limit); b.Blocked {
			n.cluster.advanceTime(time.Second)
		}
	}
	return b
}

// contents returns the retained messages in log order.
func (n *node) contents(topic string) (all []*topics.Message) {
	if l := n.logs[topic]; l != nil {
		for _, r := range l.records {
			all = append(all, r.Message)
		}
	}
	return all
}

// retained returns the dots of the retained messages, or none if n is down.
func (n *node) retained(topic string) vclock.Context {
	if n.Replica == nil || n.logs[topic] == nil {
		return vclock.Context{}
	}
	return n.logs[topic].has.Minus(n.logs[topic].floor)
}

// checkConverged verifies that all running members have seen the same dots.
func (w *cluster) checkConverged(topic string) {
	var first *node
	for _, n := range w.nodes {
		switch {
		case n.Replica == nil:
		case first == nil:
			first = n
		case !n.log(topic).has.Equal(first.log(topic).has):
			w.fail("%s has %v of the topic, %s has %v", n.Name, n.log(topic).has, first.Name, first.log(topic).has)
		}
	}
}

// checkCausal verifies that every log is in causal order.
func (w *cluster) checkCausal(topic string) {
	for _, n := range w.nodes {
		if n.Replica == nil {
			continue
		}
		l := n.log(topic)
		seen := l.floor
		for _, r := range l.records {
			if !seen.Covers(r.After) {
				w.fail("at %s message %v comes before %v", n.Name, r.Dot, r.After.Minus(seen))
			}
			seen = seen.Union(vclock.Dots(r.Dot))
		}
		if !seen.Equal(l.has) {
			w.fail("%s has %v, but its records and floor cover %v", n.Name, l.has, seen)
		}
	}
}

// publish calls Publish. done reports whether it completed synchronously.
func (n *node) publish(p topics.Publish, want peers.Confirmation) (receipt peers.Receipt, err error, done bool) {
	n.Publish(p, nil, want, n.now.Add(time.Minute), func(r peers.Receipt, e error) { receipt, err, done = r, e, true })
	return receipt, err, done
}

// mustPublish publishes with Local confirmation and panics on failure.
func (n *node) mustPublish(topic, payload string, after vclock.Context) vclock.Dot {
	r, err, done := n.publish(topics.Publish{Topic: topic, Payload: []byte(payload), After: after}, peers.Local)
	if err != nil || !done {
		panic(fmt.Sprintf("publish at %s: %v, done: %v", n.Name, err, done))
	}
	return r.Dot
}

// texts returns the payloads.
func (b Batch) texts() (all []string) {
	for _, d := range b.Deliveries {
		all = append(all, string(d.Message.Payload))
	}
	return all
}

func eastern(n *node) bool { return n.Site == "east" }

var twoSites = []string{"east", "east", "east", "west", "west"}

func (w *cluster) shuffled() []*node {
	all := slices.Clone(w.nodes)
	w.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all
}

// Order is like Message.Order, but also considers the dots of duplicates that n has stored.
func (n *node) Order(a, b *topics.Message) vclock.Order {
	ids := n.logs[a.Topic].ids
	x, y := *a, *b
	for _, x.Dot = range ids[a.ID] {
		for _, y.Dot = range ids[b.ID] {
			if order := x.Order(&y); order != vclock.Concurrent {
				return order
			}
		}
	}
	return a.Order(b)
}
