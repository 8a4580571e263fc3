package checkpointsync

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// world is a cluster of replicas in virtual time: streams that are cut and opened again,
// processes that end and start, configurations that nodes apply one after the other, and
// clients. A graph of all that was ever put tells what each process must have.
type world struct {
	t       testing.TB
	rand    *rand.Rand
	seed    uint64
	now     clock.Instant
	configs [][]peers.Member // in the order of the log
	procs   []*proc          // that are running, in the order of their start
	streams map[[2]string]*link
	open    []*link
	cut     map[[2]string]bool // pairs of ids
	paused  map[string]bool
	without exempt
	never   bool // the lease table passes no token
	starts  int
	token   tokens.Token
	deeds   map[checkpoints.Key][]deed
	failed  error

	gossip bool // a test hands the replicas for members who is in reach
	late   bool // and lets old pushes arrive again
	old    []packet

	disks map[string]*disk // by id; nil: all is in memory
	hasty bool             // members write some time after they have said that it is stored
	deaf  bool             // and are not told of what is dropped
}

// deed is a Put or a Drop of some key, as the graph has it.
type deed struct {
	dot     vclock.Dot // zero: a Drop
	deleted bool
	kills   set // what it came after
}

// set is a set of a key's deeds, by their number.
type set []uint64

func (s set) has(i int) bool { return i/64 < len(s) && s[i/64]>>(i%64)&1 == 1 }

func (s set) with(i int) set {
	for len(s) <= i/64 {
		s = append(s, 0)
	}
	s[i/64] |= 1 << (i % 64)
	return s
}

func (s set) union(o set) set {
	for len(s) < len(o) {
		s = append(s, 0)
	}
	for i := range o {
		s[i] |= o[i]
	}
	return s
}

// proc is a process of a node.
type proc struct {
	peers.Member
	*Replica
	actor   vclock.Actor
	applied int // configurations
	known   map[checkpoints.Key]set
}

// link is the stream of a pair. Each end notices by itself that it is over.
type link struct {
	ends [2]*proc
	open [2]bool
	to   [2][]packet // on the way to an end
	over bool        // what is sent now is lost
}

type packet struct {
	to    string // id
	bytes []byte
	known map[checkpoints.Key]set // what its sender knew of the keys in it
}

const (
	room = 3 // packets
	tick = 100 * time.Millisecond
)

func newWorld(t testing.TB, seed uint64, members ...peers.Member) *world {
	w := &world{
		t: t, seed: seed, rand: rand.New(rand.NewPCG(seed, 0)), configs: [][]peers.Member{members}, token: 1,
		deeds: map[checkpoints.Key][]deed{}, streams: map[[2]string]*link{}, cut: map[[2]string]bool{}, paused: map[string]bool{},
	}
	return w
}

// members is who is in the newest configuration.
func (w *world) members() []peers.Member { return w.configs[len(w.configs)-1] }

func (w *world) fail(format string, args ...any) {
	if w.failed == nil {
		w.failed = fmt.Errorf("seed %d: "+format, append([]any{w.seed}, args...)...)
	}
}

// start starts a process of a node; it applies the configurations that its log has.
func (w *world) start(m peers.Member, applied int) *proc {
	w.starts++
	var actor vclock.Actor
	binary.BigEndian.PutUint64(actor[:], w.rand.Uint64())
	binary.BigEndian.PutUint64(actor[8:], uint64(w.starts))
	p := &proc{Member: m, actor: actor, known: map[checkpoints.Key]set{}, applied: applied}
	c := ReplicaConfig{
		Self: m, Actor: actor, Limits: checkpoints.DefaultLimits(), without: w.without,
		TokenIssued: func(string, tokens.Token) bool { return !w.never },
	}
	w.mount(p, &c)
	p.Replica = NewReplica(c)
	w.load(p)
	w.procs = append(w.procs, p)
	w.apply(p)
	return p
}

// apply tells a replica its members.
func (w *world) apply(p *proc) {
	all := w.configs[p.applied]
	if w.gossip {
		all = slices.DeleteFunc(slices.Clone(all), func(m peers.Member) bool { return m.ID != p.ID && !w.reach(p.ID, m.ID) })
	}
	p.SetMembers(all)
	for _, s := range w.links() {
		for i := range s.ends {
			if s.ends[i] == p && s.open[i] && !slices.ContainsFunc(all, func(m peers.Member) bool { return m.ID == s.ends[1-i].ID }) {
				w.close(s, i)
			}
		}
	}
}

// stop ends a process. Others may still read what it has sent.
func (w *world) stop(p *proc) {
	w.procs = slices.DeleteFunc(w.procs, func(q *proc) bool { return q == p })
	for _, s := range w.links() {
		for i := range s.ends {
			if s.ends[i] == p {
				s.open[i], s.over = false, true
			}
		}
	}
}

func (w *world) proc(id string) *proc {
	for _, p := range w.procs {
		if p.ID == id {
			return p
		}
	}
	return nil
}

func pair(a, b string) [2]string { return [2]string{min(a, b), max(a, b)} }

// reach reports whether two nodes can talk.
func (w *world) reach(a, b string) bool {
	return !w.cut[pair(a, b)] && w.proc(a) != nil && w.proc(b) != nil
}

// links are the streams that an end has open yet, in order.
func (w *world) links() []*link {
	w.open = slices.DeleteFunc(w.open, func(s *link) bool { return s.open == [2]bool{} || w.streams[pair(s.ends[0].ID, s.ends[1].ID)] != s })
	return slices.Clone(w.open)
}

// close ends a stream at one end.
func (w *world) close(s *link, end int) {
	s.open[end], s.over, s.to[end] = false, true, nil
	if p := s.ends[end]; w.proc(p.ID) == p {
		p.Disconnected(s.ends[1-end].ID)
	}
}

// dial opens streams between those who can talk and have none, or one that is over.
func (w *world) dial() {
	for i, a := range w.procs {
		for _, b := range w.procs[i+1:] {
			s := w.streams[pair(a.ID, b.ID)]
			if !w.reach(a.ID, b.ID) || s != nil && !s.over || w.rand.IntN(3) > 0 {
				continue
			}
			names := func(p, q *proc) bool {
				return slices.ContainsFunc(w.configs[p.applied], func(m peers.Member) bool { return m.ID == q.ID })
			}
			if !names(a, b) || !names(b, a) {
				if w.rand.IntN(4) > 0 {
					continue
				}
			}
			s = &link{ends: [2]*proc{a, b}, open: [2]bool{true, true}}
			w.streams[pair(a.ID, b.ID)], w.open = s, append(w.open, s)
			a.Connected(b.ID, b.actor)
			b.Connected(a.ID, a.actor)
		}
	}
}

// carry moves some packets.
func (w *world) carry() {
	for _, s := range w.links() {
		for i, p := range s.ends {
			other := s.ends[1-i]
			if s.over && s.open[i] && w.rand.IntN(4) == 0 {
				w.close(s, i) // it notices
			}
			if !s.open[i] || w.paused[p.ID] {
				continue
			}
			if w.cut[pair(p.ID, other.ID)] && w.rand.IntN(8) == 0 {
				s.over = true
			}
			w.receive(s, i)
			if w.cut[pair(p.ID, other.ID)] {
				continue
			}
			for n := w.rand.IntN(room + 1); n > 0 && len(s.to[1-i]) < room; n-- {
				if !w.hasty || w.rand.IntN(3000) == 0 {
					w.flush(p)
				}
				b, ok := p.Next(other.ID)
				if !ok {
					break
				}
				if !s.over {
					s.to[1-i] = append(s.to[1-i], w.pack(p, other, b))
				}
			}
		}
	}
}

// receive lets one end take some of its packets.
func (w *world) receive(s *link, end int) {
	p, other := s.ends[end], s.ends[1-end]
	for n := w.rand.IntN(room + 1); n > 0 && len(s.to[end]) > 0 && s.open[end]; n-- {
		m := s.to[end][0]
		s.to[end] = s.to[end][1:]
		err := p.Receive(other.ID, m.bytes)
		if errors.Is(err, errStranger) {
			w.close(s, end)
			return
		}
		if err != nil {
			w.fail("%s: %v", p.ID, err)
			return
		}
		w.learn(p, m)
	}
}

// learn notes in the graph what a packet has told.
func (w *world) learn(p *proc, m packet) {
	for k, known := range m.known {
		p.known[k] = p.known[k].union(known)
		w.look(p, k)
	}
	if w.late && len(m.known) > 0 && kind(m.bytes[0]) == kindPush {
		w.old = append(w.old, m)
	}
}

// repeat lets an old push arrive again.
func (w *world) repeat() {
	if len(w.old) == 0 {
		return
	}
	m := w.old[w.rand.IntN(len(w.old))]
	p := w.proc(m.to)
	if p == nil {
		return
	}
	c, err := readCarried(m.bytes[1:])
	if err != nil {
		w.t.Fatal(err)
	}
	for _, from := range p.order {
		p.take(from, c)
		w.learn(p, m)
		return
	}
}

func (w *world) pack(p, to *proc, b []byte) packet {
	m := packet{to: to.ID, bytes: b, known: map[checkpoints.Key]set{}}
	for _, k := range keysIn(w.t, b) {
		m.known[k] = slices.Clone(p.known[k])
	}
	return m
}

// keysIn is the keys whose states are in a message.
func keysIn(t testing.TB, b []byte) (all []checkpoints.Key) {
	t.Helper()
	var states []carried
	var err error
	switch kind(b[0]) {
	case kindPush:
		var c carried
		c, err = readCarried(b[1:])
		states = append(states, c)
	case kindGive, kindReturn:
		states, err = readStates(b[1:])
	case kindAnswer:
		var a answer
		if a, err = readAnswer(b[1:]); !a.Carried.State.IsZero() {
			states = append(states, a.Carried)
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range states {
		all = append(all, c.Key)
	}
	return all
}

// alive is the puts of a key that are known, no deletion and not behind another deed that
// is known.
func (w *world) alive(k checkpoints.Key, known set) (dots []vclock.Dot) {
	var gone set
	for i, d := range w.deeds[k] {
		if known.has(i) {
			gone = gone.union(d.kills)
		}
	}
	for i, d := range w.deeds[k] {
		if known.has(i) && !gone.has(i) && !d.deleted && !d.dot.IsZero() {
			dots = append(dots, d.dot)
		}
	}
	slices.SortFunc(dots, vclock.Dot.Compare)
	return dots
}

func alive(s checkpoints.State) (dots []vclock.Dot) {
	for _, v := range s.Versions {
		if !v.Value.Deleted {
			dots = append(dots, v.Dot)
		}
	}
	return dots
}

// look compares what a process has of a key with the graph.
func (w *world) look(p *proc, k checkpoints.Key) {
	if want, got := w.alive(k, p.known[k]), alive(p.Store().State(k)); !slices.Equal(want, got) {
		w.fail("%s has versions %v of %v, want %v", p.ID, got, k, want)
	}
}

// relations compares how every kept version lies to what every process has seen with the
// graph.
func (w *world) relations() {
	for k := range w.deeds {
		kept := map[vclock.Dot]bool{}
		for _, p := range w.procs {
			for _, d := range alive(p.Store().State(k)) {
				kept[d] = true
			}
		}
		for _, p := range w.procs {
			w.relate(p, k, kept)
		}
	}
}

func (w *world) relate(p *proc, k checkpoints.Key, kept map[vclock.Dot]bool) {
	seen := slices.Clone(p.known[k])
	for i, d := range w.deeds[k] {
		if p.known[k].has(i) {
			seen = seen.union(d.kills)
		}
	}
	for i, d := range w.deeds[k] {
		if got := p.Store().State(k).Context.Has(d.dot); kept[d.dot] && got != seen.has(i) {
			w.fail("%s has seen %v of %v: %v, want %v", p.ID, d.dot, k, got, seen.has(i))
		}
	}
}

// step lets 100 ms go by.
func (w *world) step() {
	w.now = w.now.Add(tick)
	w.dial()
	for range 3 {
		w.carry()
	}
	for _, p := range w.procs {
		if w.paused[p.ID] {
			continue
		}
		if p.applied < len(w.configs)-1 && w.rand.IntN(10) == 0 {
			p.applied++
			w.apply(p)
		}
		if w.gossip {
			w.apply(p)
		}
		p.Tick(w.now)
	}
	if w.late && w.rand.IntN(5) == 0 {
		w.repeat()
	}
}

// run lets some time go by.
func (w *world) run(d time.Duration) {
	for end := w.now.Add(d); w.now.Before(end) && w.failed == nil; {
		w.step()
	}
}

// until lets time go by until something is so.
func (w *world) until(what string, is func() bool) {
	for range 3000 {
		if w.failed != nil || is() {
			return
		}
		w.step()
	}
	w.fail("in five minutes it did not come true that %s", what)
}

// put puts, as a client does that has just read at the same node.
func (w *world) put(p *proc, k checkpoints.Key, del bool, want peers.Confirmation, done func(peers.Receipt, error)) int {
	v := checkpoints.NewView(k, p.Store().State(k))
	return w.putWith(p, k, v.Context, v.N+1, del, want, done)
}

func (w *world) putWith(p *proc, k checkpoints.Key, context vclock.Context, n uint64, del bool, want peers.Confirmation, done func(peers.Receipt, error)) int {
	if w.rand.IntN(3) == 0 {
		w.token++
	}
	var writer checkpoints.Writer
	binary.BigEndian.PutUint64(writer[:], w.rand.Uint64())
	put := checkpoints.Put{Key: k, Token: max(w.token, p.Store().Newest(k.Lease)), Writer: writer, N: n, Delete: del, Context: context}
	if !del {
		put.Data = []byte{1, 2, 3}
	}
	e := deed{deleted: del}
	seen := context.Minus(p.unheard(put))
	for i, f := range w.deeds[k] {
		if seen.Has(f.dot) {
			e.kills = e.kills.with(i)
		}
	}
	id := len(w.deeds[k])
	w.deeds[k] = append(w.deeds[k], deed{})
	before := p.Store().counter
	p.put(put, 0, want, done) // nobody is asked for what p lacks of the context
	if p.Store().counter == before {
		return -1
	}
	e.dot = vclock.Dot{Actor: p.actor, Counter: p.Store().counter}
	w.deeds[k][id] = e
	p.known[k] = p.known[k].with(id)
	w.look(p, k)
	return id
}

// resolve drops what is in conflict.
func (w *world) resolve(p *proc, k checkpoints.Key) {
	v := checkpoints.NewView(k, p.Store().State(k))
	if len(v.Others) == 0 {
		return
	}
	before := p.Store().State(k)
	p.Drop(k, []vclock.Dot{v.Others[0].Dot}, peers.Local, func(peers.Receipt, error) {})
	after := p.Store().State(k)
	var e deed
	for i, f := range w.deeds[k] {
		_, was := before.Get(f.dot)
		if _, is := after.Get(f.dot); was && !is {
			e.kills = e.kills.with(i)
		}
	}
	w.deeds[k] = append(w.deeds[k], e)
	p.known[k] = p.known[k].with(len(w.deeds[k]) - 1)
	w.look(p, k)
}

// split parts the nodes in two, or heals all.
func (w *world) split(heal bool) {
	clear(w.cut)
	if heal {
		return
	}
	sides := map[string]int{}
	for _, p := range w.procs {
		sides[p.ID] = w.rand.IntN(2)
	}
	for i, a := range w.procs {
		for _, b := range w.procs[i+1:] {
			if sides[a.ID] != sides[b.ID] {
				w.cut[pair(a.ID, b.ID)] = true
			}
		}
	}
}

func keyOf(i int) checkpoints.Key {
	return checkpoints.Key{Lease: fmt.Sprintf("jobs/%d", i%3), Name: fmt.Sprint("k", i)}
}

func member(name string, incarnation int, site string) peers.Member {
	return peers.Member{ID: fmt.Sprintf("%s.%d", name, incarnation), Name: name, Site: site}
}

// seeds are some seeds, or as many as COORDD_SEEDS says.
func seeds(n uint64) uint64 {
	if s, err := strconv.ParseUint(os.Getenv("COORDD_SEEDS"), 10, 32); err == nil {
		return s
	}
	return n
}
