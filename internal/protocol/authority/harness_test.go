package authority

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	lease            = 10 * time.Second // authority lease
	ceiling          = 20 * time.Second
	rebootstrapAfter = 30 * time.Second
	window           = 9900 * time.Millisecond  // lease minus drift
	takeoverDelay    = 10100 * time.Millisecond // lease plus drift
	grace            = 20200 * time.Millisecond // ceiling plus drift
	start            = clock.Instant(time.Hour)
)

var params = Params{
	LeaseMs: lease.Milliseconds(), MaxClockDrift: leases.MaxClockDrift, Hash: format.ShardHash,
	Shards: leases.Shards{Count: 4, Bytes: leases.MinShardBytes}, MinGraceMs: ceiling.Milliseconds(),
}

// harness holds the root register and the manual clock that a test's nodes share.
type harness struct {
	t      *testing.T
	now    clock.Instant
	reg    arbiter.Register
	nonces byte

	heartbeats arbiter.Version // of every heartbeat register
}

func newHarness(t *testing.T) *harness {
	unclaimed := Root{Cluster: leases.ID{99}, Params: params}
	return &harness{t: t, now: start, reg: arbiter.Register{Version: 1, Data: unclaimed.Encode()}}
}

// node drives a Machine. It performs reads and writes immediately and returns all other actions to
// the test.
type node struct {
	*harness
	*Machine
	state NodeState
	wake  clock.Instant
	swaps []*Swap // all writes sent

	verifications int
	verifyErr     error // the result of each Verify

	disconnected bool                                    // the arbiter is unreachable
	swap         func(s *Swap, write func() error) error // intercepts writes if not nil
}

func (w *harness) node(name string, off ...rules.Rule) *node {
	return &node{harness: w, state: NodeState{Alive: []string{name}}, Machine: New(Config{
		Name: name, ProofKey: [32]byte{1}, RebootstrapAfter: rebootstrapAfter, ElectionTimeout: time.Second,
		Rules: rules.Without(off...),
		Nonce: func() [16]byte { w.nonces++; return [16]byte{w.nonces} },
	})}
}

func (w *harness) advance(d time.Duration) { w.now = w.now.Add(d) }

var errDisconnected = fmt.Errorf("%w: cut off", arbiter.ErrUnreachable)

// run performs reads and writes until the machine is idle, and returns the other actions.
func (n *node) run() (others []Action) {
	n.t.Helper()
	for range 20 {
		actions, wake := n.Next(n.now, n.state)
		n.wake = wake
		if wake <= n.now {
			n.t.Fatalf("got wake %v, want it later than now, %v", wake, n.now)
		}
		if len(actions) == 0 {
			return others
		}
		for _, a := range actions {
			switch a := a.(type) {
			case Load:
				if n.disconnected {
					n.Loaded(n.now, n.now, arbiter.Register{}, errDisconnected)
				} else {
					n.Loaded(n.now, n.now, n.reg, nil)
				}
			case *Swap:
				n.swaps = append(n.swaps, a)
				n.send(a)
			case Verify:
				n.verifications++
				n.Done(n.now, a, n.verifyErr)
			case WriteHeartbeat:
				n.HeartbeatWritten(n.now, a, nil)
			case LoadHeartbeat:
				if n.disconnected {
					n.HeartbeatLoaded(n.now, a, 0, errDisconnected)
				} else {
					n.HeartbeatLoaded(n.now, a, n.heartbeats, nil)
				}
			default:
				others = append(others, a)
			}
		}
	}
	n.t.Fatal("machine did not become idle")
	return nil
}

func (n *node) send(s *Swap) {
	write := func() error { return n.cas(s) }
	switch {
	case n.swap != nil:
		if err := n.swap(s, write); err != errPending {
			n.Swapped(s, n.now, err)
		}
	case n.disconnected:
		n.Swapped(s, n.now, errDisconnected)
	default:
		n.Swapped(s, n.now, write())
	}
}

// errPending is returned by a swap hook to withhold the response.
var errPending = errors.New("response pending")

// hang leaves a write in flight without applying it.
func hang(*Swap, func() error) error { return errPending }

func loseResponse(_ *Swap, write func() error) error {
	_ = write()
	return &arbiter.UnknownError{Err: errors.New("lost")}
}

// delayResponse applies a write but withholds the response.
func delayResponse(_ *Swap, write func() error) error {
	_ = write()
	return errPending
}

func (w *harness) cas(s *Swap) error {
	if w.reg.Version != s.From {
		return &arbiter.ConflictError{From: s.From, Found: w.reg}
	}
	w.reg = arbiter.Register{Version: s.From + 1, Nonce: s.Write.Nonce, Data: s.Write.Data}
	return nil
}

func (w *harness) root() Root {
	w.t.Helper()
	r, err := DecodeRoot(w.reg.Data)
	if err != nil {
		w.t.Fatal(err)
	}
	return r
}

// put modifies the root register as another node would.
func (w *harness) put(change func(*Root)) {
	r := w.root()
	change(&r)
	w.nonces++
	w.reg = arbiter.Register{Version: w.reg.Version + 1, Nonce: arbiter.Nonce{w.nonces}, Data: r.Encode()}
}

var (
	someCluster = leases.ID{0: 0xc1}
	someGroup   = leases.ID{0: 0x91}
	otherGroup  = leases.ID{0: 0x92}
)

// raftRoot sets the root register to Raft mode in epoch 3. Its owner, of term 1, is dead.
func (w *harness) raftRoot() {
	r := Root{
		Cluster: someCluster, Params: params, Epoch: 3, RaftEpoch: 3, Mode: Raft, Group: someGroup, GraceDone: true,
		ProofKey: [32]byte{1},
		Owner:    Owner{"gone", 1}, Candidates: []string{"a", "b", "c"}, CeilingMs: ceiling.Milliseconds(),
	}
	w.reg = arbiter.Register{Version: 7, Nonce: arbiter.Nonce{0xff}, Data: r.Encode()}
}

// asLeader makes n the caught-up leader of someGroup.
func (n *node) asLeader(term uint64) *node {
	n.state.Group, n.state.Leading, n.state.Term, n.state.Ready, n.state.HasLeader = someGroup, true, term, true, true
	n.state.Epoch, n.state.Candidates = 3, []string{"a", "b", "c"}
	n.state.VoterNames, n.state.Alive = n.state.Candidates, n.state.Candidates
	return n
}

func (n *node) asFollower() *node {
	n.state.Group, n.state.Epoch = someGroup, 3
	return n
}

// remaining returns the time left in n's window.
func (n *node) remaining() time.Duration {
	d, _ := n.Window(n.now, n.state.Term)
	return d
}

// find returns the only action of type A.
func find[A Action](t *testing.T, actions []Action) A {
	t.Helper()
	var found []A
	for _, a := range actions {
		if a, ok := a.(A); ok {
			found = append(found, a)
		}
	}
	if len(found) != 1 {
		t.Fatalf("got %d of %T in %v, want one", len(found), *new(A), actions)
	}
	return found[0]
}

// none fails the test if there is an action of type A.
func none[A Action](t *testing.T, actions []Action) {
	t.Helper()
	if slices.ContainsFunc(actions, func(a Action) bool { _, ok := a.(A); return ok }) {
		t.Fatalf("got %v, want no %T", actions, *new(A))
	}
}

func (w *harness) wantMode(mode Mode, epoch uint32) Root {
	w.t.Helper()
	r := w.root()
	if r.Mode != mode || r.Epoch != epoch {
		w.t.Fatalf("got mode %v in epoch %d, want %v in %d", r.Mode, r.Epoch, mode, epoch)
	}
	return r
}

// respond delivers all responses to a. Only the nodes listed in yes promise.
func (n *node) respond(a RequestPromises, yes ...string) {
	for _, name := range a.Names {
		n.Promised(n.now, a.Promise, name, slices.Contains(yes, name), false)
	}
}
