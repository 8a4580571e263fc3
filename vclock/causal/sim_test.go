package causal

import (
	"container/heap"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/coordd/coordd/vclock"
)

// simulation runs a group deterministically over a broker that loses, duplicates, reorders and
// delays up to 30% of frames. It tracks causality independently of the messages' clocks.
type simulation struct {
	rng        *rand.Rand
	config     Config
	now        int
	wire       wire
	procs      []*process // includes crashed processes
	sent       []*event   // by the number in the payload
	faults     int        // percent
	missed     int        // messages that were missed
	early      int        // missed messages that a reachable process still retained
	violations []string
}

// event is the model's record of a published message.
type event struct {
	by     *process
	dot    vclock.Dot
	causes []vclock.Dot // the publisher's previous message and those seen since
	got    int          // how many others have delivered it
}

type process struct {
	*Endpoint
	dead, cut bool
	counts    map[vclock.Actor]uint64  // messages seen per actor
	got       map[uint64]bool          // delivered, by the number in the payload
	missed    map[vclock.Actor][]Range // reported as missed
	since     []vclock.Dot             // seen since its last publish
}

type packet struct {
	at, order int
	from, to  *process
	frame     []byte
}

type wire []packet

func (w wire) Len() int { return len(w) }
func (w wire) Less(i, j int) bool {
	return w[i].at < w[j].at || w[i].at == w[j].at && w[i].order < w[j].order
}
func (w wire) Swap(i, j int) { w[i], w[j] = w[j], w[i] }
func (w *wire) Push(p any)   { *w = append(*w, p.(packet)) }
func (w *wire) Pop() any {
	last := len(*w) - 1
	p := (*w)[last]
	*w = (*w)[:last]
	return p
}

func newSimulation(seed uint64, n int, c Config) *simulation {
	w := &simulation{rng: rand.New(rand.NewPCG(seed, 0)), config: c, faults: 30}
	for range n {
		w.start(w.actor())
	}
	return w
}

// actor returns a pseudorandom actor.
func (w *simulation) actor() (a vclock.Actor) {
	binary.BigEndian.PutUint64(a[:], w.rng.Uint64())
	return a
}

func (w *simulation) start(a vclock.Actor) *process {
	c := w.config
	c.Actor = a
	e, err := New(c)
	if err != nil {
		panic(err)
	}
	p := &process{
		Endpoint: e, counts: map[vclock.Actor]uint64{}, got: map[uint64]bool{}, missed: map[vclock.Actor][]Range{},
	}
	w.procs = append(w.procs, p)
	return p
}

func (w *simulation) fail(format string, args ...any) {
	w.violations = append(w.violations, fmt.Sprintf("tick %d: ", w.now)+fmt.Sprintf(format, args...))
}

func (w *simulation) running() (all []*process) {
	return slices.DeleteFunc(slices.Clone(w.procs), func(p *process) bool { return p.dead })
}

func (w *simulation) broadcast(from *process, frame []byte) {
	for _, p := range w.running() {
		w.send(from, p, frame) // brokers also echo to the sender
	}
}

func (w *simulation) send(from, to *process, frame []byte) {
	copies := 1
	if w.chance() {
		copies = 0
	} else if w.chance() {
		copies = 2
	}
	for range copies {
		delay := 1
		if w.chance() {
			delay += w.rng.IntN(5) // reorder
		}
		if w.chance() {
			delay += w.rng.IntN(60) // delay by several rounds
		}
		w.put(packet{at: w.now + delay, from: from, to: to, frame: frame})
	}
}

func (w *simulation) put(p packet) {
	p.order = w.rng.Int()
	heap.Push(&w.wire, p)
}

func (w *simulation) chance() bool { return w.rng.IntN(100) < w.faults }

// tick delivers the frames that are due. Each process runs a round every 20 ticks.
func (w *simulation) tick() {
	w.now++
	for len(w.wire) > 0 && w.wire[0].at <= w.now {
		p := heap.Pop(&w.wire).(packet)
		if !p.to.dead && (p.to == p.from || !p.to.cut && !p.from.cut) {
			w.receive(p.to, p.frame)
		}
	}
	for i, p := range w.procs {
		if !p.dead && (w.now+4*i)%20 == 0 {
			w.broadcast(p, p.Round())
		}
	}
}

func (w *simulation) receive(p *process, frame []byte) {
	out, responses, err := p.Receive(frame)
	if err != nil {
		w.fail("rejected: %v", err)
	}
	w.deliver(p, out)
	for _, a := range responses {
		for _, to := range w.running() {
			if to.Actor() == a.To {
				w.send(p, to, a.Frame)
			}
		}
	}
	if n := len(p.held.held); n > w.config.HoldBack {
		w.fail("%d messages are held", n)
	}
}

// publish sends one more message and returns its frame.
func (w *simulation) publish(p *process) []byte {
	m, frame, err := p.Publish(binary.BigEndian.AppendUint64(nil, uint64(len(w.sent))))
	if err != nil {
		w.fail("publish: %v", err)
		return nil
	}
	if got, want := m.Clock, clockOf(p.counts); got.Compare(want) != vclock.Equal {
		w.fail("clock of message %v does not match what its publisher has seen", m.Dot)
	}
	w.sent = append(w.sent, &event{by: p, dot: m.Dot, causes: p.since})
	p.got[uint64(len(w.sent)-1)] = true
	p.counts[m.Dot.Actor]++
	p.since = []vclock.Dot{m.Dot}
	return frame
}

func clockOf(counts map[vclock.Actor]uint64) vclock.Clock {
	var entries []vclock.Entry
	for a, n := range counts {
		entries = append(entries, vclock.Entry{Actor: a, Counter: n})
	}
	return vclock.NewClock(entries...)
}

// deliver checks that each message is delivered once, after its dependencies.
func (w *simulation) deliver(p *process, out []Delivery) {
	for _, d := range out {
		if len(d.Missed) > 0 {
			w.miss(p, d.Missed)
			continue
		}
		n := binary.BigEndian.Uint64(d.Message.Payload)
		e := w.sent[n]
		if p.got[n] {
			w.fail("message %d is delivered twice", n)
		}
		w.see(p, e.dot, e.dot)
		for _, cause := range e.causes {
			if p.counts[cause.Actor] < cause.Counter {
				w.fail("message %d is delivered before %v, which it depends on", n, cause)
			}
		}
		p.got[n] = true
		e.got++
	}
}

// miss checks that the dependencies of missed messages were seen earlier or are also missed.
func (w *simulation) miss(p *process, ranges []Range) {
	for _, r := range ranges {
		w.see(p, vclock.Dot{Actor: r.Actor, Counter: r.From}, vclock.Dot{Actor: r.Actor, Counter: r.To})
		p.missed[r.Actor] = append(p.missed[r.Actor], r)
	}
	kept := w.kept()
	for _, e := range w.sent {
		if !slices.ContainsFunc(ranges, func(r Range) bool { return within(r, e.dot) }) {
			continue
		}
		w.missed++
		if kept[e.dot] {
			w.early++
		}
		for _, cause := range e.causes {
			if p.counts[cause.Actor] < cause.Counter {
				w.fail("%v is missed before %v, which it depends on", e.dot, cause)
			}
		}
	}
}

// kept returns the messages that a reachable process retains.
func (w *simulation) kept() map[vclock.Dot]bool {
	kept := map[vclock.Dot]bool{}
	for _, p := range w.running() {
		for _, q := range []queue{p.Endpoint.kept.own, p.Endpoint.kept.others} {
			for _, m := range q {
				kept[m.Dot] = !p.cut || kept[m.Dot]
			}
		}
	}
	return kept
}

func (w *simulation) see(p *process, from, to vclock.Dot) {
	if p.counts[from.Actor]+1 != from.Counter {
		w.fail("%v is reported after counter %d", from, p.counts[from.Actor])
	}
	p.counts[from.Actor] = to.Counter
	p.since = append(p.since, to)
}

func within(r Range, d vclock.Dot) bool {
	return r.Actor == d.Actor && r.From <= d.Counter && d.Counter <= r.To
}

func (w *simulation) checkNothingMissed() {
	for _, p := range w.running() {
		if len(p.missed) > 0 {
			w.fail("%v missed retained messages: %v", p.Actor(), p.missed)
		}
	}
}

// checkConfirmed verifies that each confirmed message was delivered by another process.
func (w *simulation) checkConfirmed() {
	for n, e := range w.sent {
		if e.got == 0 && e.by.Confirmed(e.dot) {
			w.fail("message %d is confirmed but was never delivered", n)
		}
	}
}

// converge runs until all clocks are equal, and checks that every message is accounted for.
func (w *simulation) converge(ticks int) {
	for range ticks {
		if w.converged() && len(w.unconfirmed()) == 0 {
			break
		}
		w.tick()
	}
	if !w.converged() {
		w.fail("the clocks are not the same")
	}
	if n := len(w.unconfirmed()); n > 0 {
		w.fail("%d messages that were delivered are not confirmed", n)
	}
	for n, e := range w.sent {
		for _, p := range w.running() {
			delivered := p.got[uint64(n)] ||
				slices.ContainsFunc(p.missed[e.dot.Actor], func(r Range) bool { return within(r, e.dot) })
			if !delivered && (!e.by.dead || e.got > 0 && !w.lost(e)) {
				w.fail("message %d is neither delivered nor missed by %v", n, p.Actor())
			}
		}
	}
}

// lost reports whether no running process has seen e.
func (w *simulation) lost(e *event) bool {
	return !slices.ContainsFunc(w.running(), func(p *process) bool { return p.counts[e.dot.Actor] >= e.dot.Counter })
}

func (w *simulation) converged() bool {
	all := w.running()
	for _, p := range all[1:] {
		if p.Clock().Compare(all[0].Clock()) != vclock.Equal {
			return false
		}
	}
	return true
}

// unconfirmed returns the messages that should be confirmed but are not: another running process
// delivered them and missed no later message from their publisher.
func (w *simulation) unconfirmed() (all []*event) {
	for n, e := range w.sent {
		if e.by.dead || e.by.Confirmed(e.dot) {
			continue
		}
		for _, p := range w.running() {
			ranges := p.missed[e.dot.Actor]
			if p != e.by && p.got[uint64(n)] && (len(ranges) == 0 || ranges[len(ranges)-1].To < e.dot.Counter) {
				all = append(all, e)
				break
			}
		}
	}
	return all
}
