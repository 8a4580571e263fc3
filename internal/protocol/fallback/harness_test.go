package fallback

import (
	"encoding/binary"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// ttl is the TTL of all test leases and also the TTL ceiling.
const ttl = 10 * time.Second

// harness holds one shard register and a manual clock.
type harness struct {
	t      testing.TB
	set    rules.Set
	shards leases.Shards
	index  uint32
	now    clock.Instant
	reg    arbiter.Register
	nonces uint64
	loads  int
	swaps  int // including failed ones
}

func newHarness(t testing.TB, set rules.Set) *harness {
	return &harness{
		t: t, set: set, shards: leases.Shards{Count: 1, Bytes: leases.DefaultShardBytes}, now: clock.Instant(time.Hour),
	}
}

func (w *harness) nonce() (n arbiter.Nonce) {
	w.nonces++
	binary.BigEndian.PutUint64(n[:], w.nonces*0x9e3779b97f4a7c15)
	return n
}

func (w *harness) shard() table.Shard {
	w.t.Helper()
	s, err := table.DecodeShard(w.reg.Data)
	if err != nil {
		w.t.Fatal(err)
	}
	return s
}

// lease returns the register's only lease, or nil.
func (w *harness) lease() *leases.Lease {
	w.t.Helper()
	switch s := w.shard(); len(s.Leases) {
	case 0:
		return nil
	case 1:
		return s.Leases[0]
	default:
		w.t.Fatalf("got %d leases, want at most one", len(s.Leases))
		return nil
	}
}

// put writes the register as another node would.
func (w *harness) put(s table.Shard) {
	w.reg = arbiter.Register{Version: w.reg.Version + 1, Nonce: w.nonce(), Data: table.EncodeShard(s)}
}

func (w *harness) load() arbiter.Register {
	w.loads++
	return w.reg
}

func (w *harness) swap(s Swap) error {
	w.swaps++
	if w.reg.Version != s.From {
		return &arbiter.ConflictError{Key: "k", From: s.From, Found: w.reg}
	}
	w.reg = arbiter.Register{Version: s.From + 1, Nonce: s.Write.Nonce, Data: s.Write.Data}
	return nil
}

// testNode drives a Shard one step at a time.
type testNode struct {
	*Shard
	w      *harness
	act    Action
	began  clock.Instant
	reg    arbiter.Register
	err    error
	events []Event
}

func (w *harness) serve(r EpochConfig) *testNode {
	if r.Ceiling == 0 {
		r.Ceiling = ttl
	}
	m := &testNode{Shard: NewShard(w.index, w.shards, w.set, w.nonce), w: w}
	m.Serve(r)
	return m
}

// afterGrace returns the configuration of fallback epoch e after its grace period.
func afterGrace(e, raftEpoch uint32) EpochConfig {
	return EpochConfig{Epoch: e, RaftEpoch: raftEpoch, GraceDone: true, Ceiling: ttl}
}

func (w *harness) duringGrace(e, raftEpoch uint32) EpochConfig {
	return EpochConfig{Epoch: e, RaftEpoch: raftEpoch, GraceEnd: w.now.Add(leases.AddDrift(ttl)), Ceiling: ttl}
}

// start fetches the next action if necessary, and reports whether one is in flight.
func (m *testNode) start() bool {
	if m.act == nil {
		m.act, _ = m.Next(m.w.now)
		m.began = m.w.now
	}
	return m.act != nil
}

// arrive applies the in-flight action to the register.
func (m *testNode) arrive() {
	switch act := m.act.(type) {
	case Load:
		m.reg, m.err = m.w.load(), nil
	case Swap:
		m.err = m.w.swap(act)
	}
}

// respond delivers the action's response, or err if it is not nil.
func (m *testNode) respond(err error) {
	if err != nil {
		m.reg, m.err = arbiter.Register{}, err
	}
	act := m.act
	m.act = nil
	var events []Event
	if _, ok := act.(Load); ok {
		events = m.Loaded(m.began, m.w.now, m.reg, m.err)
	} else {
		events = m.Swapped(m.began, m.w.now, m.err)
	}
	m.events = append(m.events, events...)
}

// settle runs the shard until it is idle. It advances time only for batch delays and backoff.
func (m *testNode) settle() {
	m.w.t.Helper()
	for range 1000 {
		if m.start() {
			m.arrive()
			m.respond(nil)
			continue
		}
		_, at := m.Next(m.w.now)
		if at.Sub(m.w.now) > 500*time.Millisecond {
			return
		}
		m.w.now = max(m.w.now, at)
	}
	m.w.t.Fatal("shard did not become idle")
}

// runUntilSwap runs the shard until a Swap is in flight.
func (m *testNode) runUntilSwap() Swap {
	m.w.t.Helper()
	for range 100 {
		if m.start() {
			if swap, ok := m.act.(Swap); ok {
				return swap
			}
			m.arrive()
			m.respond(nil)
			continue
		}
		_, at := m.Next(m.w.now)
		if at.Sub(m.w.now) > time.Second {
			break
		}
		m.w.now = max(m.w.now, at)
	}
	m.w.t.Fatal("shard did not write")
	return Swap{}
}

// reply records the responses to one op.
type reply struct {
	times  int
	result table.Result
	err    error
}

func (m *testNode) send(op table.Op) *reply {
	r := &reply{}
	m.Propose(op, func(result table.Result, err error) {
		r.times++
		r.result, r.err = result, err
	})
	return r
}

// do runs op to completion.
func (m *testNode) do(op table.Op) *reply {
	m.w.t.Helper()
	r := m.send(op)
	m.settle()
	if r.times != 1 {
		m.w.t.Fatalf("%v got %d responses, want 1", op.Kind, r.times)
	}
	return r
}

// want checks that the op completed once with outcome o.
func (r *reply) want(t testing.TB, o table.Outcome) *leases.Lease {
	t.Helper()
	if r.times != 1 || r.err != nil || r.result.Outcome != o {
		t.Fatalf("got %d responses with %v, %v; want one with %v", r.times, r.result.Outcome, r.err, o)
	}
	return r.result.Lease
}

// advance moves the clock forward by d while running the given nodes.
func (w *harness) advance(d time.Duration, ms ...*testNode) {
	w.t.Helper()
	until := w.now.Add(d)
	for range 10_000 {
		wake, busy := until, false
		for _, m := range ms {
			if m.start() {
				m.arrive()
				m.respond(nil)
				busy = true
				continue
			}
			if _, at := m.Next(w.now); at < wake {
				wake = at
			}
		}
		switch {
		case busy:
		case w.now >= until:
			return
		default:
			w.now = max(w.now, wake)
		}
	}
	w.t.Fatal("shards did not become idle")
}

// Session and attempt IDs.
var (
	alice, bob, carol = leases.ID{0xa}, leases.ID{0xb}, leases.ID{0xc}
	try1, try2, try3  = leases.ID{1}, leases.ID{2}, leases.ID{3}
)

const job = "job"

func acquire(by, attempt leases.ID) table.Op {
	return table.Op{Kind: table.KindAcquire, Name: job, Session: by, Attempt: attempt, TTL: ttl}
}

func renew(by leases.ID, token tokens.Token) table.Op {
	return table.Op{Kind: table.KindRenew, Name: job, Session: by, Token: token}
}

func release(by leases.ID, token tokens.Token) table.Op {
	return table.Op{Kind: table.KindRelease, Name: job, Session: by, Token: token}
}

func reclaim(epoch uint32, by leases.ID, token tokens.Token) table.Op {
	return table.Op{Kind: table.KindReclaim, Epoch: epoch, Name: job, Session: by, Token: token, TTL: ttl}
}

func transfer(by leases.ID, token tokens.Token, successor, attempt leases.ID) table.Op {
	return table.Op{
		Kind: table.KindTransfer, Name: job, Session: by, Token: token, Successor: successor,
		Attempt: attempt, TTL: ttl,
	}
}

func withdraw(by, attempt leases.ID) table.Op {
	return table.Op{Kind: table.KindWithdraw, Name: job, Session: by, Attempt: attempt}
}

func breakLease(token tokens.Token, now bool) table.Op {
	return table.Op{Kind: table.KindBreak, Name: job, Token: token, Now: now}
}

// raftToken returns a token granted by Raft in epoch 1.
func raftToken(n uint32) tokens.Token { return tokens.New(1, n) }

// raftLease returns a lease granted by Raft in epoch 1.
func raftLease(by, attempt leases.ID, n uint32) *leases.Lease {
	return &leases.Lease{Name: job, Session: by, Attempt: attempt, Token: raftToken(n), TTL: ttl, Stamp: 1}
}
