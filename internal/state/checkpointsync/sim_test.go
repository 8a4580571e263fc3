package checkpointsync

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// cluster simulates replicas in virtual time, with partitions, restarts and delayed configuration
// changes. A model of all operations determines what each process must store.
type cluster struct {
	t        testing.TB
	rand     *rand.Rand
	seed     uint64
	now      clock.Instant
	configs  [][]peers.Member // in log order
	procs    []*proc          // running processes, in start order
	streams  map[[2]string]*link
	open     []*link
	cut      map[[2]string]bool // pairs of ids
	paused   map[string]bool
	without  rules.Set
	noTokens bool // TokenIssued always returns false
	starts   int
	token    tokens.Token
	ops      map[checkpoints.Key][]op
	failed   error

	unmodeled bool // the test writes directly to the replicas, so ops is empty

	reachableOnly bool // fault: membership includes only reachable members
	replay        bool // fault: old pushes are delivered again
	old           []packet

	disks         map[string]*disk // by ID; nil if members have no disks
	lateFlush     bool             // fault: members send before they flush
	ignoreDropped bool             // fault: compaction is not persisted
}

// op is a Put or Drop in the model.
type op struct {
	dot      vclock.Dot // zero for a Drop
	deleted  bool
	replaces set
}

// set is a bitmap of indexes into a key's ops.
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
	applied int // index into configs
	known   map[checkpoints.Key]set
}

// link is the stream between two processes. Each end detects a failure independently.
type link struct {
	ends   [2]*proc
	open   [2]bool
	to     [2][]packet // packets in flight to each end
	broken bool        // further packets are lost
}

type packet struct {
	to    string // id
	bytes []byte
	known map[checkpoints.Key]set // the sender's model state for the keys in the packet
}

const (
	maxInFlight = 3 // packets
	tick        = 100 * time.Millisecond
)

func newCluster(t testing.TB, seed uint64, members ...peers.Member) *cluster {
	w := &cluster{
		t: t, seed: seed, rand: rand.New(rand.NewPCG(seed, 0)), configs: [][]peers.Member{members}, token: 1,
		ops: map[checkpoints.Key][]op{}, streams: map[[2]string]*link{}, cut: map[[2]string]bool{},
		paused: map[string]bool{},
	}
	return w
}

// members returns the latest configuration.
func (w *cluster) members() []peers.Member { return w.configs[len(w.configs)-1] }

func (w *cluster) fail(format string, args ...any) {
	if w.failed == nil {
		w.failed = fmt.Errorf("seed %d: "+format, append([]any{w.seed}, args...)...)
	}
}

// start starts a process with the configuration at index applied.
func (w *cluster) start(m peers.Member, applied int) *proc {
	w.starts++
	var actor vclock.Actor
	binary.BigEndian.PutUint64(actor[:], w.rand.Uint64())
	binary.BigEndian.PutUint64(actor[8:], uint64(w.starts))
	p := &proc{Member: m, actor: actor, known: map[checkpoints.Key]set{}, applied: applied}
	c := ReplicaConfig{
		Self: m, Actor: actor, Limits: checkpoints.DefaultLimits(), rules: w.without,
		TokenIssued: func(string, tokens.Token) bool { return !w.noTokens },
	}
	w.mount(p, &c)
	p.Replica = NewReplica(c)
	w.load(p)
	w.procs = append(w.procs, p)
	w.apply(p)
	return p
}

// apply passes p its configuration and closes its streams to non-members.
func (w *cluster) apply(p *proc) {
	all := w.configs[p.applied]
	if w.reachableOnly {
		all = slices.DeleteFunc(slices.Clone(all), func(m peers.Member) bool {
			return m.ID != p.ID && !w.reachable(p.ID, m.ID)
		})
	}
	p.SetMembers(all)
	for _, s := range w.links() {
		for i := range s.ends {
			if s.ends[i] == p && s.open[i] && !slices.ContainsFunc(all, func(m peers.Member) bool {
				return m.ID == s.ends[1-i].ID
			}) {
				w.close(s, i)
			}
		}
	}
}

// stop kills a process. Packets that it already sent can still arrive.
func (w *cluster) stop(p *proc) {
	w.procs = slices.DeleteFunc(w.procs, func(q *proc) bool { return q == p })
	for _, s := range w.links() {
		for i := range s.ends {
			if s.ends[i] == p {
				s.open[i], s.broken = false, true
			}
		}
	}
}

func (w *cluster) proc(id string) *proc {
	for _, p := range w.procs {
		if p.ID == id {
			return p
		}
	}
	return nil
}

func pair(a, b string) [2]string { return [2]string{min(a, b), max(a, b)} }

func (w *cluster) reachable(a, b string) bool {
	return !w.cut[pair(a, b)] && w.proc(a) != nil && w.proc(b) != nil
}

// links returns the streams that are open at either end, in creation order.
func (w *cluster) links() []*link {
	w.open = slices.DeleteFunc(w.open, func(s *link) bool {
		return s.open == [2]bool{} || w.streams[pair(s.ends[0].ID, s.ends[1].ID)] != s
	})
	return slices.Clone(w.open)
}

// close ends a stream at one end.
func (w *cluster) close(s *link, end int) {
	s.open[end], s.broken, s.to[end] = false, true, nil
	if p := s.ends[end]; w.proc(p.ID) == p {
		p.Disconnected(s.ends[1-end].ID)
	}
}

// dial randomly connects reachable pairs that have no working stream.
func (w *cluster) dial() {
	for i, a := range w.procs {
		for _, b := range w.procs[i+1:] {
			s := w.streams[pair(a.ID, b.ID)]
			if !w.reachable(a.ID, b.ID) || s != nil && !s.broken || w.rand.IntN(3) > 0 {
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

// deliver moves a random number of packets on each stream.
func (w *cluster) deliver() {
	for _, s := range w.links() {
		for i, p := range s.ends {
			other := s.ends[1-i]
			if s.broken && s.open[i] && w.rand.IntN(4) == 0 {
				w.close(s, i) // this end detects the failure
			}
			if !s.open[i] || w.paused[p.ID] {
				continue
			}
			if w.cut[pair(p.ID, other.ID)] && w.rand.IntN(8) == 0 {
				s.broken = true
			}
			w.receive(s, i)
			if w.cut[pair(p.ID, other.ID)] {
				continue
			}
			for n := w.rand.IntN(maxInFlight + 1); n > 0 && len(s.to[1-i]) < maxInFlight; n-- {
				if !w.lateFlush || w.rand.IntN(3000) == 0 {
					w.flush(p)
				}
				b, ok := p.Next(other.ID)
				if !ok {
					break
				}
				if !s.broken {
					s.to[1-i] = append(s.to[1-i], w.pack(p, other, b))
				}
			}
		}
	}
}

func (w *cluster) receive(s *link, end int) {
	p, other := s.ends[end], s.ends[1-end]
	for n := w.rand.IntN(maxInFlight + 1); n > 0 && len(s.to[end]) > 0 && s.open[end]; n-- {
		m := s.to[end][0]
		s.to[end] = s.to[end][1:]
		err := p.Receive(other.ID, m.bytes)
		if errors.Is(err, errNotMember) {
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

// learn applies a received packet to the model and verifies the store.
func (w *cluster) learn(p *proc, m packet) {
	for k, known := range m.known {
		p.known[k] = p.known[k].union(known)
		w.checkVersions(p, k)
	}
	if w.replay && len(m.known) > 0 && kind(m.bytes[0]) == kindPush {
		w.old = append(w.old, m)
	}
}

// replayPush delivers an old push again.
func (w *cluster) replayPush() {
	if len(w.old) == 0 {
		return
	}
	m := w.old[w.rand.IntN(len(w.old))]
	p := w.proc(m.to)
	if p == nil {
		return
	}
	c, err := readKeyState(m.bytes[1:])
	if err != nil {
		w.t.Fatal(err)
	}
	for _, from := range p.sortedPeers {
		p.merge(from, c)
		w.learn(p, m)
		return
	}
}

func (w *cluster) pack(p, to *proc, b []byte) packet {
	m := packet{to: to.ID, bytes: b, known: map[checkpoints.Key]set{}}
	for _, k := range keysIn(w.t, b) {
		m.known[k] = slices.Clone(p.known[k])
	}
	return m
}

// keysIn returns the keys whose states are in a message.
func keysIn(t testing.TB, b []byte) (all []checkpoints.Key) {
	t.Helper()
	var states []keyState
	var err error
	switch kind(b[0]) {
	case kindPush:
		var c keyState
		c, err = readKeyState(b[1:])
		states = append(states, c)
	case kindGive, kindReturn:
		states, err = readStates(b[1:])
	case kindResponse:
		var a response
		if a, err = readResponse(b[1:]); !a.Result.State.IsZero() {
			states = append(states, a.Result)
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

// alive returns the known puts of k that are neither tombstones nor replaced by a known op.
func (w *cluster) alive(k checkpoints.Key, known set) (dots []vclock.Dot) {
	var removed set
	for i, d := range w.ops[k] {
		if known.has(i) {
			removed = removed.union(d.replaces)
		}
	}
	for i, d := range w.ops[k] {
		if known.has(i) && !removed.has(i) && !d.deleted && !d.dot.IsZero() {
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

// checkVersions compares p's versions of k with the model.
func (w *cluster) checkVersions(p *proc, k checkpoints.Key) {
	if want, got := w.alive(k, p.known[k]), alive(p.Store().State(k)); !w.unmodeled && !slices.Equal(want, got) {
		w.fail("%s has versions %v of %v, want %v", p.ID, got, k, want)
	}
}

// checkContexts verifies that each context covers exactly the live versions that the model expects.
func (w *cluster) checkContexts() {
	for k := range w.ops {
		kept := map[vclock.Dot]bool{}
		for _, p := range w.procs {
			for _, d := range alive(p.Store().State(k)) {
				kept[d] = true
			}
		}
		for _, p := range w.procs {
			w.checkContext(p, k, kept)
		}
	}
}

func (w *cluster) checkContext(p *proc, k checkpoints.Key, kept map[vclock.Dot]bool) {
	seen := slices.Clone(p.known[k])
	for i, d := range w.ops[k] {
		if p.known[k].has(i) {
			seen = seen.union(d.replaces)
		}
	}
	for i, d := range w.ops[k] {
		if got := p.Store().State(k).Context.Has(d.dot); kept[d.dot] && got != seen.has(i) {
			w.fail("%s has seen %v of %v: %v, want %v", p.ID, d.dot, k, got, seen.has(i))
		}
	}
}

// step advances the simulation by one tick.
func (w *cluster) step() {
	w.now = w.now.Add(tick)
	w.dial()
	for range 3 {
		w.deliver()
	}
	for _, p := range w.procs {
		if w.paused[p.ID] {
			continue
		}
		if p.applied < len(w.configs)-1 && w.rand.IntN(10) == 0 {
			p.applied++
			w.apply(p)
		}
		if w.reachableOnly {
			w.apply(p)
		}
		p.Tick(w.now)
	}
	if w.replay && w.rand.IntN(5) == 0 {
		w.replayPush()
	}
}

func (w *cluster) run(d time.Duration) {
	for end := w.now.Add(d); w.now.Before(end) && w.failed == nil; {
		w.step()
	}
}

// until runs until cond is true, for at most five virtual minutes.
func (w *cluster) until(what string, cond func() bool) {
	for range 3000 {
		if w.failed != nil || cond() {
			return
		}
		w.step()
	}
	w.fail("timed out waiting for %s", what)
}

// put reads k at p and then writes it.
func (w *cluster) put(
	p *proc, k checkpoints.Key, del bool, want peers.Confirmation, done func(peers.Receipt, error),
) int {
	v := checkpoints.NewView(k, p.Store().State(k))
	return w.putWith(p, k, v.Context, v.N+1, del, want, done)
}

func (w *cluster) putWith(
	p *proc, k checkpoints.Key, context vclock.Context, n uint64, del bool, want peers.Confirmation,
	done func(peers.Receipt, error),
) int {
	if w.rand.IntN(3) == 0 {
		w.token++
	}
	var writer checkpoints.Writer
	binary.BigEndian.PutUint64(writer[:], w.rand.Uint64())
	put := checkpoints.Put{
		Key: k, Token: max(w.token, p.Store().Newest(k.Lease)), Writer: writer, N: n, Delete: del, Context: context,
	}
	if !del {
		put.Data = []byte{1, 2, 3}
	}
	e := op{deleted: del}
	seen := context.Minus(p.unknownDots(put))
	for i, f := range w.ops[k] {
		if seen.Has(f.dot) {
			e.replaces = e.replaces.with(i)
		}
	}
	id := len(w.ops[k])
	w.ops[k] = append(w.ops[k], op{})
	before := p.Store().counter
	p.put(put, nil, 0, want, done) // does not query peers for unknown dots
	if p.Store().counter == before {
		return -1
	}
	e.dot = vclock.Dot{Actor: p.actor, Counter: p.Store().counter}
	w.ops[k][id] = e
	p.known[k] = p.known[k].with(id)
	w.checkVersions(p, k)
	return id
}

// resolve drops one conflicting version.
func (w *cluster) resolve(p *proc, k checkpoints.Key) {
	v := checkpoints.NewView(k, p.Store().State(k))
	if len(v.Others) == 0 {
		return
	}
	before := p.Store().State(k)
	p.Drop(k, []vclock.Dot{v.Others[0].Dot}, peers.Local, func(peers.Receipt, error) {})
	after := p.Store().State(k)
	var e op
	for i, f := range w.ops[k] {
		_, prev := before.Get(f.dot)
		if _, cond := after.Get(f.dot); prev && !cond {
			e.replaces = e.replaces.with(i)
		}
	}
	w.ops[k] = append(w.ops[k], e)
	p.known[k] = p.known[k].with(len(w.ops[k]) - 1)
	w.checkVersions(p, k)
}

// split partitions the nodes randomly in two, or heals the network.
func (w *cluster) split(heal bool) {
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
