package topicsync

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// world is some members and the ordered streams between them, in virtual time from one
// seed.
type world struct {
	*rand.Rand
	now    clock.Instant
	nodes  []*node
	queues map[[2]string][][]byte // by sender and receiver: what is on its way
	cut    map[[2]string]bool     // no stream
	actors byte
	bytes  int // that were delivered
	err    error
}

// node is one member; its replica is gone while it is down.
type node struct {
	peers.Member
	*Replica
	cfg   Config
	actor vclock.Actor
	world *world
}

// queued bounds what is on its way on one stream.
const queued = 4

var testBounds = topics.Limits{Messages: 10_000, Bytes: 16 << 20, Age: 24 * time.Hour}

// newWorld has members m0, m1, …, one at each of the sites that are named.
func newWorld(seed uint64, broken breach, b topics.Limits, sites ...string) *world {
	w := &world{Rand: rand.New(rand.NewPCG(seed, 7)), queues: map[[2]string][][]byte{}, cut: map[[2]string]bool{}}
	for i, site := range sites {
		n := &node{Member: peers.Member{ID: fmt.Sprintf("id%d", i), Name: fmt.Sprintf("m%d", i), Site: site}, world: w}
		n.cfg = Config{Self: n.Member, Limits: b, Journal: b, Topics: 100, Total: 1 << 30}
		w.nodes = append(w.nodes, n)
		w.start(n, broken)
	}
	for _, n := range w.nodes {
		w.connect(n)
	}
	return w
}

// start starts a process with an empty memory.
func (w *world) start(n *node, broken breach) {
	w.actors++
	n.actor = vclock.Actor{w.actors}
	n.cfg.Actor = n.actor
	n.Replica = New(n.cfg)
	n.broken = broken
	var all []peers.Member
	for _, o := range w.nodes {
		all = append(all, o.Member)
	}
	n.SetMembers(all)
	n.Tick(w.now)
	for _, o := range w.nodes {
		if o != n && o.Replica != nil {
			o.SetMembers(all)
		}
	}
}

// connect opens streams between n and all others that it reaches.
func (w *world) connect(n *node) {
	for _, o := range w.nodes {
		if w.reach(n, o) {
			w.open(n, o)
		}
	}
}

func (w *world) reach(a, b *node) bool {
	return a != b && a.Replica != nil && b.Replica != nil && !w.cut[[2]string{a.ID, b.ID}]
}

func (w *world) open(a, b *node) {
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

func (w *world) close(a, b *node) {
	delete(w.queues, [2]string{a.ID, b.ID})
	delete(w.queues, [2]string{b.ID, a.ID})
	for _, p := range [][2]*node{{a, b}, {b, a}} {
		if p[0].Replica != nil {
			p[0].Disconnected(p[1].ID)
		}
	}
}

// crash ends a process and its streams.
func (w *world) crash(n *node) {
	for _, o := range w.nodes {
		if o != n {
			w.close(n, o)
		}
	}
	n.Replica = nil
}

// restart starts n anew, with an empty memory.
func (w *world) restart(n *node, broken breach) {
	w.crash(n)
	w.start(n, broken)
	w.connect(n)
}

// part cuts every stream between members that differ in side; heal opens them again.
func (w *world) part(side func(*node) bool) { w.each(side, w.close, true) }
func (w *world) heal(side func(*node) bool) { w.each(side, w.open, false) }

func (w *world) each(side func(*node) bool, do func(a, b *node), cut bool) {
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

// carry takes one step of one stream and reports whether there was one to take.
func (w *world) carry(a, b *node) bool {
	if !w.reach(a, b) {
		return false
	}
	k := [2]string{a.ID, b.ID}
	moved := false
	if len(w.queues[k]) < queued {
		if m, ok := a.Next(b.ID); ok {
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

func (w *world) fail(format string, args ...any) {
	if w.err == nil {
		w.err = fmt.Errorf(format, args...)
	}
}

// step lets some stream go on, and a little time pass.
func (w *world) step() {
	a, b := w.any(), w.any()
	w.carry(a, b)
	if w.IntN(20) == 0 {
		w.pass(time.Duration(w.IntN(50)) * time.Millisecond)
	}
}

func (w *world) any() *node { return w.nodes[w.IntN(len(w.nodes))] }

func (w *world) pass(d time.Duration) {
	w.now = w.now.Add(d)
	for _, n := range w.nodes {
		if n.Replica != nil {
			n.Tick(w.now)
		}
	}
}

// flow lets all streams go on until they rest.
func (w *world) flow() {
	for moved, rounds := true, 0; moved && w.err == nil; rounds++ {
		moved = false
		for _, a := range w.nodes {
			for _, b := range w.nodes {
				moved = w.carry(a, b) || moved
			}
		}
		if rounds > 100_000 {
			w.fail("the members do not come to rest")
		}
	}
}

// rest lets everything settle, those waits too that time ends.
func (w *world) rest() {
	for range 4 {
		w.flow()
		w.pass(tellEvery)
	}
	w.flow()
}

// Read reads once, as soon as it can be.
func (n *node) Read(topic string, from vclock.Context, most int) Batch {
	d := n.Reader(topic, from)
	b := d.Read(most)
	for i := 0; b.Blocked && i < 20; i++ {
		n.world.flow()
		if b = d.Read(most); b.Blocked {
			n.world.pass(time.Second)
		}
	}
	return b
}

// contents is the messages of a topic at a member, in its order.
func (n *node) contents(topic string) (all []*topics.Message) {
	if l := n.logs[topic]; l != nil {
		for _, r := range l.records {
			all = append(all, r.Message)
		}
	}
	return all
}

// kept is the dots of the messages of a topic at a member that is up.
func (n *node) kept(topic string) vclock.Context {
	if n.Replica == nil || n.logs[topic] == nil {
		return vclock.Context{}
	}
	return n.logs[topic].has.Minus(n.logs[topic].floor)
}

// same fails unless all members that are up have the same of a topic.
func (w *world) same(topic string) {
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

// causal fails unless the log of each member is in an order that causality allows.
func (w *world) causal(topic string) {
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
			w.fail("%s has %v, but keeps or dropped %v", n.Name, l.has, seen)
		}
	}
}

// publish publishes at a member and returns the receipt, if there is one already.
func (n *node) publish(p topics.Publish, want peers.Confirmation) (receipt peers.Receipt, err error, done bool) {
	n.Publish(p, want, n.now.Add(time.Minute), func(r peers.Receipt, e error) { receipt, err, done = r, e, true })
	return receipt, err, done
}

// must publishes locally what cannot fail.
func (n *node) must(topic, payload string, after vclock.Context) vclock.Dot {
	r, err, done := n.publish(topics.Publish{Topic: topic, Payload: []byte(payload), After: after}, peers.Local)
	if err != nil || !done {
		panic(fmt.Sprintf("publish at %s: %v, done: %v", n.Name, err, done))
	}
	return r.Dot
}

// texts is the payloads of a batch.
func (b Batch) texts() (all []string) {
	for _, d := range b.Deliveries {
		all = append(all, string(d.Message.Payload))
	}
	return all
}

func eastern(n *node) bool { return n.Site == "east" }

var twoSites = []string{"east", "east", "east", "west", "west"}

// shuffled is all nodes in some order.
func (w *world) shuffled() []*node {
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
