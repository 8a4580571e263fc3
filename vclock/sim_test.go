package vclock

import (
	"cmp"
	"errors"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"slices"
)

// This file simulates nodes that store states and clients that read and write at any node. The
// reference model is an explicit causal history: the set of events at each node, and the set that
// precedes each event. It uses no clocks or contexts.

// rule is a rule switch. A simulation can disable one rule.
type rule uint8

const (
	allRules        rule = iota
	newActorOnStart      // disabled: a restart reuses the actor and resets its counter
	newActorOnLoss       // disabled: a restart loses state but keeps actor and counter
	oneCounter           // disabled: each key has its own counter
	gaps                 // disabled: contexts are plain vectors
	wholeStates          // disabled: versions are sent without their context
	wholeSet             // disabled: the policy compares siblings pairwise
)

// Violations that the simulation detects.
var (
	errLost         = errors.New("lost update")
	errFalseSibling = errors.New("false sibling")
	errForm         = errors.New("not a well-formed state")
	errPolicy       = errors.New("a policy's choice depends on the order of arrival")
	errWinner       = errors.New("a replaced version wins")
	errJoin         = errors.New("Join breaks a law")
	errDiverged     = errors.New("nodes differ after they have exchanged")
)

const (
	numNodes   = 3
	numClients = 4
	numKeys    = 2
)

// set is a set of events, by their number.
type set [4]uint64

func (s set) with(i int) set { s[i/64] |= 1 << (i % 64); return s }
func (s set) has(i int) bool { return s[i/64]&(1<<(i%64)) != 0 }
func (s set) or(o set) set   { return s.each(o, func(a, b uint64) uint64 { return a | b }) }
func (s set) not(o set) set  { return s.each(o, func(a, b uint64) uint64 { return a &^ b }) }
func (s set) first() int {
	for i, word := range s {
		if word != 0 {
			return 64*i + bits.TrailingZeros64(word)
		}
	}
	return -1
}

func (s set) each(o set, f func(a, b uint64) uint64) set {
	for i := range s {
		s[i] = f(s[i], o[i])
	}
	return s
}

// event is one write attempt or one Drop.
type event struct {
	before set // the events that it replaces
	n      int // 0 for a Drop
}

// testValue is a version's value. Retries of a write differ only in event.
type testValue struct {
	event, writer, n int
	deleted          bool
}

// nodeKey is a node's state and model for one key.
type nodeKey struct {
	state State[testValue]
	known set // events learned from clients and other nodes
}

type simNode struct {
	actor   Actor
	counter uint64
	keys    [numKeys]nodeKey
}

// clientKey is a client's state for one key.
type clientKey struct {
	context Context
	events  set
	lost    *attempt // a write whose response was lost
}

type attempt struct {
	testValue
	context Context
	before  set
}

type simClient struct {
	n    int // highest n used or read
	keys [numKeys]clientKey
}

// transfer is a state in flight.
type transfer struct {
	to, key int
	nodeKey
}

type simulation struct {
	off     rule
	rng     *rand.Rand
	nodes   [numNodes]simNode
	clients [numClients]simClient
	events  []event
	sent    []transfer
	old     [numKeys][]State[testValue] // a sample of past states
	trace   []func() string
	err     error // the first violation
}

func newSimulation(seed uint64, off rule) *simulation {
	w := &simulation{off: off, rng: rand.New(rand.NewPCG(seed, 1))}
	for i := range w.nodes {
		w.nodes[i].actor = randomActor(w.rng)
	}
	return w
}

func randomActor(rng *rand.Rand) Actor {
	var a Actor
	for i := range a {
		a[i] = byte(rng.Uint32())
	}
	return a
}

func (w *simulation) logf(format string, args ...any) {
	w.trace = append(w.trace, func() string { return fmt.Sprintf(format, args...) })
}

func (w *simulation) fail(kind error, format string, args ...any) {
	if w.err != nil {
		return
	}
	text := fmt.Sprintf(format, args...) + ", after"
	for _, line := range w.trace {
		text += "\n  " + line()
	}
	w.err = fmt.Errorf("%w: %s", kind, text)
}

// addEvent returns the index of the new event.
func (w *simulation) addEvent(e event) int {
	w.events = append(w.events, e)
	return len(w.events) - 1
}

// asContext fills the gaps in c if the gaps rule is disabled.
func (w *simulation) asContext(c Context) Context {
	if w.off != gaps {
		return c
	}
	var all []Interval
	for i := range c.All() {
		all = append(all, Interval{i.Actor, 1, i.To})
	}
	return NewContext(all...)
}

// read reads all versions except those that match skip. If add is set, it extends the client's
// context instead of replacing it.
func (w *simulation) read(client, node, key int, add bool, skip func(Version[testValue]) bool) {
	c, h := &w.clients[client], &w.nodes[node].keys[key]
	var dots []Dot
	var left set
	for _, v := range h.state.Versions {
		c.n = max(c.n, v.Value.n)
		if skip(v) {
			dots, left = append(dots, v.Dot), left.with(v.Value.event)
		}
	}
	w.logf("client %d reads key %d at node %d, skipping %v", client, key, node, dots)
	k := &c.keys[key]
	if !add {
		k.context, k.events = Context{}, set{}
	}
	k.context = w.asContext(k.context.Union(h.state.Context.Minus(Dots(dots...))))
	k.events = k.events.or(h.known.not(left))
}

func skipNone(Version[testValue]) bool { return false }

// write performs a new write, or retries the previous one if its response was lost.
func (w *simulation) write(client, node, key int, deleted, acked bool) {
	c, n := &w.clients[client], &w.nodes[node]
	k, h := &c.keys[key], &n.keys[key]
	a := k.lost
	if a == nil {
		c.n++
		a = &attempt{testValue{writer: client, n: c.n, deleted: deleted}, k.context, k.events}
	}
	d := w.dot(n, key)
	v := a.testValue
	v.event = w.addEvent(event{a.before, v.n})
	w.logf("client %d writes key %d at node %d: event %d, %v, having seen %v; n %d, deleted %v, acked %v",
		client, key, node, v.event, d, list(a.context), v.n, v.deleted, acked)
	h.state = h.state.Write(a.context, d, v)
	h.known = h.known.or(a.before).with(v.event)
	w.check(node, key)
	if k.lost = a; acked {
		k.lost = nil
		k.context = w.asContext(k.context.Union(a.context).Union(Dots(d)))
		k.events = k.events.or(a.before).with(v.event)
	}
}

func list(c Context) []Interval { return slices.Collect(c.All()) }

func (w *simulation) dot(n *simNode, key int) Dot {
	if w.off != oneCounter {
		n.counter++
		return Dot{n.actor, n.counter}
	}
	var last uint64
	for i := range n.keys[key].state.Context.All() {
		if i.Actor == n.actor {
			last = i.To
		}
	}
	return Dot{n.actor, last + 1}
}

// resolve drops the losing versions of a key at a node.
func (w *simulation) resolve(node, key int) {
	h := &w.nodes[node].keys[key]
	var losers []Dot
	var before set
	for _, v := range h.state.Versions {
		if v.Dot != newest(h.state.Versions)[0].Dot {
			losers, before = append(losers, v.Dot), before.with(v.Value.event)
		}
	}
	drop := w.addEvent(event{before: before})
	w.logf("node %d drops %v of key %d: event %d", node, losers, key, drop)
	h.state, h.known = h.state.Drop(Dots(losers...)), h.known.with(drop)
	w.check(node, key)
}

// push sends a key's state to another node.
func (w *simulation) push(from, to, key int) {
	w.logf("node %d sends key %d to node %d", from, key, to)
	w.sent = append(w.sent, transfer{to, key, w.nodes[from].keys[key]})
}

// deliver merges the i-th state in flight. If again is set, it can be delivered again.
func (w *simulation) deliver(i int, again bool) {
	t := w.sent[i]
	if !again {
		w.sent = slices.Delete(w.sent, i, i+1)
	}
	w.logf("node %d gets key %d", t.to, t.key)
	w.join(t)
}

func (w *simulation) join(t transfer) {
	if w.off == wholeStates {
		var dots []Dot
		for _, v := range t.state.Versions {
			dots = append(dots, v.Dot)
		}
		t.state.Context = Dots(dots...)
	}
	h := &w.nodes[t.to].keys[t.key]
	h.state, h.known = h.state.Join(t.state), h.known.or(t.known)
	w.check(t.to, t.key)
}

// exchange syncs two nodes in both directions.
func (w *simulation) exchange(a, b int) {
	w.logf("nodes %d and %d exchange", a, b)
	for key := range numKeys {
		w.join(transfer{a, key, w.nodes[b].keys[key]})
		w.join(transfer{b, key, w.nodes[a].keys[key]})
	}
}

// restart clears a node's memory. States that it already sent stay in flight.
func (w *simulation) restart(node int) {
	n := &w.nodes[node]
	w.logf("node %d restarts", node)
	next := simNode{actor: randomActor(w.rng)}
	switch w.off {
	case newActorOnStart:
		next.actor = n.actor
	case newActorOnLoss:
		next.actor, next.counter = n.actor, n.counter
	}
	*n = next
}

// compact syncs all nodes and discards the key's states in flight. It then removes the key if it is
// deleted, and otherwise its retired actors.
func (w *simulation) compact(key int) {
	w.sent = slices.DeleteFunc(w.sent, func(t transfer) bool { return t.key == key })
	w.exchangeAll()
	state := w.nodes[0].keys[key].state
	for i := range w.nodes {
		if !same(state, w.nodes[i].keys[key].state) {
			w.fail(errDiverged, "key %d", key)
			return
		}
	}
	deleted := !slices.ContainsFunc(state.Versions, func(v Version[testValue]) bool { return !v.Value.deleted })
	w.logf("key %d is compacted; removed: %v", key, deleted)
	for i := range w.nodes {
		h := &w.nodes[i].keys[key]
		if deleted {
			*h = nodeKey{}
			continue
		}
		h.state = h.state.Compact(func(a Actor) bool {
			return !slices.ContainsFunc(w.nodes[:], func(n simNode) bool { return n.actor == a })
		})
		w.check(i, key)
	}
}

func (w *simulation) exchangeAll() {
	for range 2 {
		for i := range w.nodes {
			w.exchange(i, (i+1)%numNodes)
		}
	}
}

func same(a, b State[testValue]) bool {
	return a.Context.Equal(b.Context) && slices.Equal(a.Versions, b.Versions)
}

// check compares a node's state of a key with the model.
func (w *simulation) check(node, key int) {
	h := w.nodes[node].keys[key]
	var live, replaced, got set
	greatest := 0
	for i, e := range w.events {
		if !h.known.has(i) {
			continue
		}
		replaced = replaced.or(e.before)
		greatest = max(greatest, e.n)
		if e.n > 0 {
			live = live.with(i)
		}
	}
	live = live.not(replaced)
	for i, v := range h.state.Versions {
		got = got.with(v.Value.event)
		if !h.state.Context.Has(v.Dot) || i > 0 && h.state.Versions[i-1].Dot.Compare(v.Dot) >= 0 {
			w.fail(errForm, "%v of key %d at node %d", v.Dot, key, node)
		}
	}
	if i := live.not(got).first(); i >= 0 {
		w.fail(errLost, "event %d of key %d at node %d", i, key, node)
	}
	if i := got.not(live).first(); i >= 0 {
		w.fail(errFalseSibling, "event %d of key %d at node %d", i, key, node)
	}
	if winner := newest(h.state.Versions); len(winner) > 0 && winner[0].Value.n != greatest {
		w.fail(errWinner, "n %d, not %d, of key %d at node %d", winner[0].Value.n, greatest, key, node)
	}
	w.checkPolicy(h.state.Versions)
	w.checkJoin(key, h.state)
}

// newest is the default policy.
var newest = Greatest(func(a, b Version[testValue]) int {
	return cmp.Or(cmp.Compare(a.Value.n, b.Value.n), cmp.Compare(a.Value.writer, b.Value.writer))
})

// pairwise is a faulty policy. It compares by n within a writer and by dot between writers.
func pairwise(siblings []Version[testValue]) []Version[testValue] {
	winner := siblings[0]
	for _, v := range siblings[1:] {
		order := v.Dot.Compare(winner.Dot)
		if v.Value.writer == winner.Value.writer {
			order = cmp.Or(cmp.Compare(v.Value.n, winner.Value.n), order)
		}
		if order > 0 {
			winner = v
		}
	}
	return []Version[testValue]{winner}
}

func (w *simulation) checkPolicy(versions []Version[testValue]) {
	if len(versions) == 0 {
		return
	}
	policy := newest
	if w.off == wholeSet {
		policy = pairwise
	}
	want := policy(versions)
	for i := range versions {
		arrived := slices.Concat(versions[i:], versions[:i], versions[i:i+1])
		for range 2 {
			if got := policy(arrived); !slices.Equal(got, want) {
				w.fail(errPolicy, "got %v and %v", want, got)
			}
			slices.Reverse(arrived)
		}
	}
}

// checkJoin checks the CRDT laws on s and two past states.
func (w *simulation) checkJoin(key int, s State[testValue]) {
	old := &w.old[key]
	if len(*old) < 8 {
		*old = append(*old, s)
		return
	}
	a, b := (*old)[w.rng.IntN(8)], (*old)[w.rng.IntN(8)]
	(*old)[w.rng.IntN(8)] = s
	if !same(s.Join(s), s) {
		w.fail(errJoin, "not idempotent: %v", s)
	}
	if !same(a.Join(b), b.Join(a)) {
		w.fail(errJoin, "not commutative: %v, %v", a, b)
	}
	if !same(a.Join(b).Join(s), a.Join(b.Join(s))) {
		w.fail(errJoin, "not associative: %v, %v, %v", a, b, s)
	}
}
