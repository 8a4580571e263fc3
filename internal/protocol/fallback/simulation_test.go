package fallback

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// simulation runs three nodes and three clients on two shards while authority moves between the
// arbiter and Raft. Raft is modeled as one table that applies ops instantly. Messages and writes
// are dropped, duplicated and delayed. Nodes crash and act on stale copies of the root register.
//
// Drift is at its worst case: node clocks are fast and client clocks slow, so both sides' deadlines
// fall exactly one TTL after the start in true time.
type simulation struct {
	draw       func(n int) int // returns 0 to n-1
	set        rules.Set
	shards     leases.Shards
	now        clock.Instant // true time
	rec        *history.Recorder
	nonces     uint64
	violations []string // in addition to those found in rec

	registers [2]simRegister
	root      EpochConfig
	mode      string // raft, fallback, importing or handover
	began     clock.Instant
	nodes     []*simNode
	raft      *table.Table
	deadlines map[string]clock.Instant // of the leases in raft
	rewrites  []*simRewrite            // of the current import or handover
	paused    []*simRewrite            // of earlier imports and handovers; they may resume
	exported  []*leases.Lease
	delayed   []simSwap // writes that may still take effect

	names     []string
	clients   []*simClient
	requests  []*simRequest
	granted   map[tokens.Token]string
	released  map[tokens.Token]bool   // released or transferred by their holders
	newest    map[string]tokens.Token // highest token held, by name
	withdrawn map[leases.ID]bool      // by attempt
	counts    map[string]int
}

type simRegister struct {
	reg    arbiter.Register
	shard  table.Shard
	stamps map[string]clock.Instant // when a lease was last granted, renewed or reclaimed
}

type simSwap struct {
	shard int
	swap  Swap
}

// machine is a Shard or a Rewrite.
type machine interface {
	next(now clock.Instant) Action
	loaded(began, now clock.Instant, reg arbiter.Register, err error)
	swapped(began, now clock.Instant, err error)
}

type simAction struct {
	act     Action
	began   clock.Instant
	arrived bool
	reg     arbiter.Register
	err     error
}

type simNode struct {
	serves bool
	shards [2]*simShard
}

type simShard struct {
	*Shard
	simAction
}

type simRewrite struct {
	*Rewrite
	simAction
	shard int
}

func (s *simShard) next(now clock.Instant) Action {
	a, _ := s.Next(now)
	return a
}

func (s *simShard) loaded(began, now clock.Instant, reg arbiter.Register, err error) {
	s.Loaded(began, now, reg, err)
}

func (s *simShard) swapped(began, now clock.Instant, err error) { s.Swapped(began, now, err) }

func (r *simRewrite) next(now clock.Instant) Action {
	a, _ := r.Next(now)
	return a
}

func (r *simRewrite) loaded(_, now clock.Instant, reg arbiter.Register, err error) {
	r.Loaded(now, reg, err)
}

func (r *simRewrite) swapped(_, now clock.Instant, err error) { r.Swapped(now, err) }

type simClient struct {
	name    string
	session leases.ID
	holds   map[string]*simHold // by lease name
}

// simHold is a client's attempt or lease for one name.
type simHold struct {
	attempt  leases.ID
	first    clock.Instant // when the attempt was first sent
	token    tokens.Token  // 0 until granted
	deadline clock.Instant
	holding  *history.ActiveHold
	epoch    uint32 // epoch to reclaim in; 0 if no reclaim is needed
}

// simRequest is one copy of a request.
type simRequest struct {
	c        *simClient
	op       table.Op
	hold     *simHold
	sent     clock.Instant
	node     *simNode // nil means the Raft group
	end      func(history.Outcome, tokens.Token, error)
	received *bool // the client has received a response to some copy
	copied   bool

	delivered bool
	completed bool
	result    table.Result
	err       error
}

const simTTL = 10 * time.Second

func (s *simulation) Now() clock.Instant { return s.now }

// nodeTime returns the time on the nodes' clocks.
func (s *simulation) nodeTime() clock.Instant {
	return clock.Instant(float64(s.now)*(1+leases.MaxClockDrift)) + clock.Instant(time.Microsecond)
}

func newSimulation(draw func(int) int, set rules.Set) *simulation {
	s := &simulation{
		draw: draw, set: set, shards: leases.Shards{Count: 2, Bytes: leases.DefaultShardBytes},
		now:  clock.Instant(time.Hour),
		mode: "raft", root: EpochConfig{Epoch: 1, RaftEpoch: 1}, deadlines: map[string]clock.Instant{},
		granted: map[tokens.Token]string{}, released: map[tokens.Token]bool{}, withdrawn: map[leases.ID]bool{},
		newest: map[string]tokens.Token{}, counts: map[string]int{},
	}
	s.rec = history.NewRecorder(s)
	for i := 0; len(s.names) < 3; i++ { // two names in shard 0, one in shard 1
		name := fmt.Sprint("name", i)
		if k := s.shards.Of(name); k == 0 && len(s.names) < 2 || k == 1 && len(s.names) == 2 {
			s.names = append(s.names, name)
		}
	}
	for i := range 3 {
		s.nodes = append(s.nodes, s.newNode())
		s.clients = append(s.clients,
			&simClient{name: fmt.Sprint("c", i), session: leases.ID{0xc, byte(i + 1)}, holds: map[string]*simHold{}})
	}
	for k := range s.registers {
		s.registers[k].stamps = map[string]clock.Instant{}
	}
	s.raft = table.New(rules.Set{})
	s.raft.Apply(table.Op{
		Kind: table.KindBootstrap, Epoch: 1, Cluster: leases.ID{1}, InitialVoters: 1, Shards: s.shards,
	})
	return s
}

func (s *simulation) newNode() *simNode {
	n := &simNode{}
	for k := range n.shards {
		n.shards[k] = &simShard{Shard: NewShard(uint32(k), s.shards, s.set, s.nonce)}
	}
	return n
}

func (s *simulation) nonce() (n arbiter.Nonce) {
	s.nonces++
	h := s.nonces * 0x9e3779b97f4a7c15
	for i := range 8 {
		n[i] = byte(h >> (8 * i))
	}
	return n
}

func (s *simulation) id() (id leases.ID) { return leases.ID(s.nonce()) }

func (s *simulation) chance(n int) bool { return s.draw(n) == 0 }

func pick[T any](s *simulation, from []T) T { return from[s.draw(len(from))] }

func (s *simulation) violate(format string, args ...any) {
	s.violations = append(s.violations,
		fmt.Sprintf("%v: ", time.Duration(s.now)-time.Hour)+fmt.Sprintf(format, args...))
}

func (s *simulation) run(steps int) {
	for range steps {
		s.step()
		if len(s.violations) > 0 {
			return
		}
	}
}

func (s *simulation) step() {
	switch n := s.draw(100); {
	case n < 10:
		s.now = s.now.Add(time.Duration(1+s.draw(20)) * 50 * time.Millisecond)
	case n < 14:
		s.now = s.now.Add(time.Duration(1+s.draw(5)) * time.Millisecond)
	case n < 26:
		s.clientStep()
	case n < 56:
		s.requestStep()
	case n < 86:
		node := pick(s, s.nodes)
		k := s.draw(2)
		for range 1 + s.draw(4) {
			s.drive(k, node.shards[k], &node.shards[k].simAction)
		}
	case n < 89:
		s.deliverDelayed()
	case n < 96:
		s.readRoot(pick(s, s.nodes))
	case n < 97:
		if s.chance(3) {
			s.crash()
		}
	default:
		s.authority()
	}
}

// crash resets a random node. Its in-flight writes may still take effect.
func (s *simulation) crash() {
	i := s.draw(len(s.nodes))
	for k, sh := range s.nodes[i].shards {
		if swap, ok := sh.act.(Swap); ok && !sh.arrived {
			s.delayed = append(s.delayed, simSwap{k, swap})
		}
	}
	s.nodes[i] = s.newNode()
}

// drive advances m's action by one stage: start, reach the arbiter or fail, and respond.
func (s *simulation) drive(k int, m machine, a *simAction) {
	now := s.nodeTime()
	switch {
	case a.act == nil:
		*a = simAction{act: m.next(now), began: now}
		return
	case !a.arrived:
		a.arrived = true
		load := a.act == Action(Load{})
		switch n := s.draw(20); {
		case n == 0:
			a.err = arbiter.ErrUnreachable
		case n == 1 && !load:
			s.delayed = append(s.delayed, simSwap{k, a.act.(Swap)})
			a.err = &arbiter.UnknownError{Key: "k", Err: errors.New("late")}
		case load:
			a.reg = s.registers[k].reg
		default:
			a.err = s.swap(k, a.act.(Swap))
			if n == 2 && a.err == nil {
				a.err = &arbiter.UnknownError{Key: "k", Err: errors.New("response lost")}
			}
		}
		return
	}
	done := *a
	*a = simAction{}
	if done.act == Action(Load{}) {
		m.loaded(done.began, now, done.reg, done.err)
	} else {
		m.swapped(done.began, now, done.err)
	}
}

// deliverDelayed attempts one delayed write.
func (s *simulation) deliverDelayed() {
	if len(s.delayed) == 0 {
		return
	}
	i := s.draw(len(s.delayed))
	late := s.delayed[i]
	s.delayed = slices.Delete(s.delayed, i, i+1)
	if s.swap(late.shard, late.swap) == nil {
		s.counts["late writes"]++
	}
}

// swap performs a CAS and checks the written shard.
func (s *simulation) swap(k int, w Swap) error {
	r := &s.registers[k]
	if r.reg.Version != w.From {
		s.counts["conflicts"]++
		return &arbiter.ConflictError{Key: "k", From: w.From, Found: r.reg}
	}
	next, err := table.DecodeShard(w.Write.Data)
	if err != nil {
		s.violate("cannot decode register: %v", err)
		return nil
	}
	s.checkWrite(k, r.shard, next)
	r.reg, r.shard = arbiter.Register{Version: w.From + 1, Nonce: w.Write.Nonce, Data: w.Write.Data}, next
	return nil
}

// checkWrite detects leases that ended early and tokens that decreased.
func (s *simulation) checkWrite(k int, was, now table.Shard) {
	r := &s.registers[k]
	held := map[string]*leases.Lease{}
	for _, l := range now.Leases {
		held[l.Name] = l
	}
	if was.Epoch == now.Epoch { // a change of epoch may drop stale leases
		for _, l := range was.Leases {
			h := held[l.Name]
			ended := h == nil || h.Token != l.Token && h.Token.Epoch() == now.Epoch
			if ended && !s.released[l.Token] && !s.withdrawn[l.Attempt] && s.now < r.stamps[l.Name].Add(l.TTL) {
				s.violate("%s (%v) ended %v after it was renewed, TTL %v",
					l.Name, l.Token, s.now.Sub(r.stamps[l.Name]), l.TTL)
			}
		}
	}
	for _, l := range now.Leases {
		if l.Stamp == uint64(r.reg.Version)+1 {
			r.stamps[l.Name] = s.now
		}
		s.checkToken(l)
	}
}

// checkToken checks that a lease does not reappear after one with a higher token (I5).
func (s *simulation) checkToken(l *leases.Lease) {
	if l.Token < s.newest[l.Name] {
		s.violate("%s: token %v reappeared after %v", l.Name, l.Token, s.newest[l.Name])
	}
	s.newest[l.Name] = max(s.newest[l.Name], l.Token)
}

func (s *simulation) readRoot(n *simNode) {
	r := EpochConfig{}
	if s.mode == "fallback" || s.mode == "handover" {
		r = s.root
		r.GraceEnd = s.nodeTime().Add(simTTL)
	}
	n.serves = r.Epoch != 0
	for _, sh := range n.shards {
		sh.Serve(r)
	}
}

// authority takes a step of the authority protocol.
func (s *simulation) authority() {
	if len(s.paused) > 0 && s.chance(3) {
		if r := pick(s, s.paused); !r.Done() {
			s.drive(r.shard, r, &r.simAction)
		}
		return
	}
	switch s.mode {
	case "raft":
		if s.chance(15) {
			s.takeOver(false)
			if s.chance(2) { // a handover
				s.mode = "handover"
				held := slices.Collect(s.raft.All())
				for k := range s.registers {
					n := slices.DeleteFunc(slices.Clone(held), func(l *leases.Lease) bool {
						return s.shards.Of(l.Name) != uint32(k)
					})
					s.rewrites = append(s.rewrites,
						&simRewrite{
							shard: k, Rewrite: NewInstall(uint32(k), s.shards, s.set, s.nonce, s.root.Epoch,
								s.root.RaftEpoch, n),
						})
				}
				s.counts["handovers"]++
			}
		}
	case "fallback":
		switch {
		case !s.root.GraceDone && s.now >= s.began.Add(simTTL):
			s.root.GraceDone = true
		case s.root.GraceDone && s.chance(20): // start failback
			s.mode, s.exported = "importing", nil
			s.root.Epoch++
			for k := range s.registers {
				s.rewrites = append(s.rewrites, &simRewrite{
					shard: k, Rewrite: NewSeal(uint32(k), s.shards, s.set, s.nonce, s.root.Epoch, s.root.RaftEpoch),
				})
			}
		}
	case "handover":
		switch {
		case s.driveRewrites():
			s.mode, s.root.GraceDone = "fallback", true
		case s.now >= s.began.Add(simTTL): // the grace period ends before the handover does
			s.mode = "fallback"
			s.root.GraceDone = true
			s.pauseRewrites()
		}
	case "importing":
		switch {
		case s.driveRewrites():
			s.finishImport()
		case s.chance(20):
			s.takeOver(true)
		}
	}
}

func (s *simulation) takeOver(kept bool) {
	s.counts["takeovers"]++
	s.mode, s.began = "fallback", s.now
	s.root = EpochConfig{Epoch: s.root.Epoch + 1, RaftEpoch: s.root.RaftEpoch, GraceDone: kept, Ceiling: simTTL}
	s.pauseRewrites()
}

// pauseRewrites simulates a pause of the node that runs the current rewrites.
func (s *simulation) pauseRewrites() { s.paused, s.rewrites = append(s.paused, s.rewrites...), nil }

// driveRewrites advances the current rewrites and reports whether all are done.
func (s *simulation) driveRewrites() bool {
	left := 0
	for range 2 {
		for _, m := range s.rewrites {
			if !m.Done() {
				s.drive(m.shard, m, &m.simAction)
			}
		}
	}
	for _, m := range s.rewrites {
		if !m.Done() {
			left++
		}
	}
	if left > 0 {
		return false
	}
	for _, m := range s.rewrites {
		found, err := m.Result()
		if err != nil {
			s.violate("rewrite: %v", err)
		}
		s.exported = append(s.exported, found...)
	}
	s.rewrites = nil
	return true
}

// finishImport applies the import and returns to Raft mode.
func (s *simulation) finishImport() {
	s.counts["failbacks"]++
	parts := []table.Op{
		{Kind: table.KindImportPart, Epoch: s.root.Epoch, Leases: s.exported},
		{Kind: table.KindImport, Epoch: s.root.Epoch, Count: uint32(len(s.exported))},
	}
	if len(s.exported) == 0 {
		parts = parts[1:]
	}
	for _, op := range parts {
		if r := s.raft.Apply(op); r.Outcome != table.Staged && r.Outcome != table.Imported {
			s.violate("import: %v", r.Outcome)
		}
	}
	s.mode, s.root.RaftEpoch = "raft", s.root.Epoch
	clear(s.deadlines)
	for l := range s.raft.All() {
		s.checkToken(l)
		s.deadlines[l.Name] = s.now.Add(l.TTL)
	}
}
