package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// authorityDriver runs the authority state machine. It feeds it events and executes its actions.
type arbitration struct {
	node  *Node
	store arbiter.Store
	key   string // of the root register

	wake   chan struct{} // capacity 1
	probed atomic.Int64  // time of the last successful probe before adoption
	silent atomic.Bool   // the last read of the root register failed
	active atomic.Bool   // see Node.usesArbiter

	// mu makes promises and takeovers mutually exclusive (W1). It is acquired after the lessor's
	// mutex. Only the machine may be called while it is held.
	mu      sync.Mutex
	machine *authority.Machine
	changed chan struct{} // closed and replaced when the machine may have changed
	strange error         // set if the last read found something other than a register

	told string               // last logged state; owned by run
	seen authority.Transition // last counted transition; owned by run

	raising chan struct{} // semaphore that serializes RaiseEpoch calls
	raise   atomic.Uint32 // the requested epoch, or 0

	ruled   sync.Mutex // guards term
	ruling  *ruling
	ceiling ceiling
}

// leaderTerm is a term in which this node is the Raft leader, starting after its first barrier.
type ruling struct {
	ctx      context.Context // ends with the term
	group    *group
	term     uint64
	proposer *fsm.Proposer // for internal ops, which need no window
	tenure   *tenure       // nil outside a window; guarded by authorityDriver.termMu
}

// lease returns the authority lease from the root register, or the configured one until the
// register has been read.
func (a *arbitration) lease() time.Duration {
	if root, known := a.root(); known {
		return root.Params.Lease()
	}
	return a.node.cfg.Authority.Lease
}

// timeout is the time limit for one arbiter call or promise request.
func (a *arbitration) timeout() time.Duration { return authority.CallTimeout(a.lease()) }

// callContext returns the context for one arbiter call.
func (a *arbitration) call() (context.Context, context.CancelFunc) {
	limit := a.timeout()
	return context.WithTimeoutCause(a.node.ctx, limit, fmt.Errorf("the arbiter did not respond within %v", limit))
}

func newArbitration(n *Node) *arbitration {
	cfg := n.cfg
	return &arbitration{
		node: n, store: cfg.Arbiter, key: authority.RootKey(cfg.ArbiterName), wake: make(chan struct{}, 1), changed: make(chan struct{}),
		raising: make(chan struct{}, 1),
		machine: n.newMachine(),
	}
}

func (n *Node) newMachine() *authority.Machine {
	return authority.New(authority.Config{
		Name: n.cfg.Name, Cluster: n.who().Cluster, RebootstrapAfter: n.cfg.RebootstrapAfter, Rules: n.cfg.hooks.Rules,
		Nonce: func() [16]byte { return arbiter.NewNonce() }, Params: n.cfg.Authority.params(n.cfg.Authority.Shards),
	})
}

func (a AuthorityConfig) params(shards leases.Shards) authority.Params {
	return authority.Params{
		LeaseMs: a.Lease.Milliseconds(), MaxClockDrift: leases.MaxClockDrift, Hash: leases.ShardHash, Shards: shards, MinGraceMs: a.MinGracePeriod.Milliseconds(),
	}
}

// run steps the machine until the node stops.
func (a *arbitration) run() {
	n := a.node
	for n.ctx.Err() == nil {
		facts := a.facts()
		a.mu.Lock()
		todo, next := a.machine.Next(n.clock.Now(), facts)
		a.tell()
		a.mu.Unlock()
		a.report()
		for _, action := range todo {
			n.loops.Go(func() {
				a.carryOut(action)
				a.poke()
			})
		}
		a.rest(next)
	}
}

// sleep waits until next or until notify is called.
func (a *arbitration) rest(next clock.Instant) {
	ctx, cancel := context.WithCancel(a.node.ctx)
	defer cancel()
	defer clock.AfterFunc(a.node.clock, next, cancel).Stop()
	select {
	case <-ctx.Done():
	case <-a.wake:
	}
}

// notify wakes run.
func (a *arbitration) poke() {
	select {
	case a.wake <- struct{}{}:
	default:
	}
}

// broadcast wakes all goroutines that wait for the machine to change. The caller must hold mu.
func (a *arbitration) tell() {
	close(a.changed)
	a.changed = make(chan struct{})
}

// view calls f with mu held.
func (a *arbitration) with(f func(m *authority.Machine, now clock.Instant)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	f(a.machine, a.node.clock.Now())
}

// update calls f with mu held, then wakes run and all waiters.
func (a *arbitration) take(f func(m *authority.Machine, now clock.Instant)) {
	a.mu.Lock()
	f(a.machine, a.node.clock.Now())
	a.tell()
	a.mu.Unlock()
	a.poke()
}

// waitUntil waits until f returns true or ctx ends. It calls f with mu held.
func (a *arbitration) until(ctx context.Context, f func(m *authority.Machine, now clock.Instant) bool) error {
	for {
		a.mu.Lock()
		done, changed := f(a.machine, a.node.clock.Now()), a.changed
		a.mu.Unlock()
		if done {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// root returns the cached root register, or false if it does not exist or has not been read.
func (a *arbitration) root() (root authority.Root, known bool) {
	a.with(func(m *authority.Machine, _ clock.Instant) {
		var version arbiter.Version
		root, version, known = m.Root()
		known = known && version > 0
	})
	return root, known
}

// err returns an error if the root register was read but is unusable.
func (a *arbitration) err() (err error) {
	a.with(func(m *authority.Machine, _ clock.Instant) { err = cmp.Or(m.Err(), a.strange) })
	return err
}

// report logs and counts changes of the root register, and records the arbiter in the identity.
func (a *arbitration) report() {
	var line string
	err := a.err()
	root, known := a.root()
	switch {
	case err != nil:
		line = "cannot use the arbiter: " + err.Error()
	case known:
		line = fmt.Sprintf("authority: %s, epoch %d, by %s", root.Mode, root.Epoch, root.Owner.Node)
	}
	if known && !a.node.who().Arbitrated {
		if err := a.node.become(func(self *identity.Identity) { self.Arbitrated = true }); err != nil {
			a.node.log.Error("failed to record the arbiter in the node identity", "err", err)
		}
	}
	if line == "" || line == a.told {
		return
	}
	a.told = line
	a.count(root)
	if err != nil {
		a.node.say("waiting: " + line)
		a.node.log.Error(line)
		return
	}
	a.node.log.Info(line, "group", root.Group, "grace_done", root.GraceDone)
}

// countTransitions adds new authority transitions to the metrics.
func (a *arbitration) count(root authority.Root) {
	h := root.History
	for i := len(h) - 1; i >= 0 && a.seen != h[i]; i-- {
		if a.seen != (authority.Transition{}) {
			a.node.metrics.changes.WithLabelValues(string(h[i].Reason)).Inc()
		}
	}
	if len(h) > 0 {
		a.seen = h[len(h)-1]
	}
}

// execute performs an action and reports its result to the machine.
func (a *arbitration) carryOut(action authority.Action) {
	switch action := action.(type) {
	case authority.Load:
		a.load()
	case *authority.Swap:
		a.swap(action)
	case authority.RequestPromises:
		a.ask(action)
	case authority.TransferLeadership:
		a.cede(action)
	case authority.FormGroup:
		a.moved(action, a.node.regroup(action.Cluster, action.Group, true))
	case authority.JoinGroup:
		a.moved(action, a.node.regroup(action.Cluster, action.Group, false))
	default:
		a.done(action, a.inTerm(action))
	}
}

// load reads the root register and reports whether the read succeeded.
func (a *arbitration) load() (fresh bool) {
	ctx, cancel := a.call()
	defer cancel()
	sent := a.node.clock.Now()
	reg, err := a.store.Load(ctx, a.key)
	a.node.metrics.arbiter("load", sent, err)
	if silent := err != nil; a.silent.Swap(silent) != silent {
		if silent {
			a.node.log.Warn("arbiter is unreachable; one more failure may interrupt service", "err", err)
		} else {
			a.node.log.Info("arbiter is reachable again")
		}
	}
	a.take(func(m *authority.Machine, now clock.Instant) {
		a.strange = nil
		if errors.Is(err, arbiter.ErrNotRegister) {
			a.strange = err
		}
		m.Loaded(sent, now, reg, err)
	})
	return err == nil
}

// unreachableError rejects an admin request that needs a fresh read of the root register.
func (a *arbitration) unread() error {
	return &leases.UnavailableError{Reason: a.node.cfg.Name + " cannot reach the arbiter to read the current mode and epoch; run coordd arbiter check"}
}

func (a *arbitration) swap(s *authority.Swap) {
	ctx, cancel := a.call()
	defer cancel()
	sent := a.node.clock.Now()
	err := a.store.CompareAndSwap(ctx, a.key, s.From, s.Write)
	a.node.metrics.arbiter("swap", sent, err)
	a.take(func(m *authority.Machine, now clock.Instant) { m.Swapped(s, now, err) })
}

func (a *arbitration) moved(action authority.Action, err error) {
	if err != nil && a.node.ctx.Err() == nil {
		a.node.log.Error("failed to switch Raft group", "err", err)
		a.node.pause(a.node.cfg.ElectionTimeout)
	}
	a.take(func(m *authority.Machine, now clock.Instant) { m.GroupChanged(now, action, err) })
}

func (a *arbitration) done(action authority.Action, err error) {
	if err != nil && a.node.ctx.Err() == nil {
		a.node.log.Warn("authority change step failed", "step", fmt.Sprintf("%T", action), "err", err)
		a.node.pause(a.node.cfg.ElectionTimeout / 4)
	}
	a.take(func(m *authority.Machine, now clock.Instant) { m.Done(now, action, err) })
}

// reread schedules an immediate read of the root register.
func (a *arbitration) reread() {
	a.take(func(m *authority.Machine, now clock.Instant) { m.Reread(now) })
}

var errTermOver = errors.New("this node is no longer the leader")

// executeAsLeader performs an action that belongs to the current leader term.
func (a *arbitration) inTerm(action authority.Action) error {
	r := a.rules()
	if r == nil {
		return errTermOver
	}
	switch action := action.(type) {
	case authority.Import:
		return a.importLeases(r, action)
	case authority.RaiseEpoch:
		return a.raiseEpoch(r, action)
	case authority.Drain:
		return a.drain(r)
	case authority.Install:
		return a.install(r, action)
	}
	return fmt.Errorf("unknown step %T", action)
}

// currentTerm returns the current leader term, or nil.
func (a *arbitration) rules() *ruling {
	a.ruled.Lock()
	defer a.ruled.Unlock()
	return a.ruling
}

// beginTerm makes r the current term until the returned function is called.
func (a *arbitration) rule(r *ruling) (end func()) {
	a.ruled.Lock()
	a.ruling = r
	a.ruled.Unlock()
	a.poke()
	return func() {
		a.ruled.Lock()
		if a.ruling == r {
			a.ruling = nil
		}
		a.ruled.Unlock()
		a.poke()
	}
}
