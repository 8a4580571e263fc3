package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/fallback"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/proof"
	"github.com/coordd/coordd/internal/registers"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/lessor"
)

// authorityDriver runs the authority state machine. It feeds it events and executes its actions.
type authorityDriver struct {
	node   *Node
	store  *registers.Store
	writes *registers.WriteMonitor // underlies store
	key    string                  // of the root register

	wake        chan struct{} // capacity 1
	probed      atomic.Int64  // time of the last successful probe before adoption
	unreachable atomic.Bool   // the last read of the root register failed
	runsBlocked atomic.Bool   // see AuthorityStatus.RunsBlocked
	active      atomic.Bool   // see Node.usesArbiter

	shards atomic.Pointer[fallback.Replicator] // nil unless this node serves in fallback mode

	// mu makes promises and takeovers mutually exclusive (W1). It is acquired after the lessor's
	// mutex. Only the state machine and group.voters may be called while it is held.
	mu        sync.Mutex
	machine   *authority.Machine
	changed   chan struct{} // closed and replaced when the authority state machine may have changed
	formatErr error         // set if the last read found something other than a register

	changingVoters bool // see Node.changeVoters; guarded by mu

	logged   string               // last logged state; owned by run
	failures uint32               // failed failbacks at the last report; owned by run
	counted  authority.Transition // last counted transition; owned by run

	raising chan struct{} // semaphore that serializes RaiseEpoch calls
	raise   atomic.Uint32 // the requested epoch, or 0

	termMu  sync.Mutex // guards term
	term    *leaderTerm
	ceiling ceiling
}

// leaderTerm is a term in which this node is the Raft leader, starting after its first barrier.
type leaderTerm struct {
	ctx      context.Context // ends with the term
	group    *group
	term     uint64
	proposer *fsm.Proposer  // for internal ops, which need no window
	lessor   *lessor.Lessor // nil outside a window; guarded by authorityDriver.termMu
}

// lease returns the authority lease from the root register, or the configured one until the
// register has been read.
func (a *authorityDriver) lease() time.Duration {
	if root, known := a.root(); known {
		return root.Params.Lease()
	}
	return a.node.cfg.Authority.Lease
}

// timeout is the time limit for one promise request, or one arbiter call in Raft mode.
func (a *authorityDriver) timeout() time.Duration { return authority.CallTimeout(a.lease()) }

// fallbackTimeout is the time limit for one arbiter call while the shards are in use. Calls may then
// queue at the arbiter, and no window depends on a quick retry (V19).
func (a *authorityDriver) fallbackTimeout() time.Duration { return 3 * a.timeout() }

// callTimeout is the time limit for one arbiter call in the current mode. A call to a replicated arbiter may take
// several round trips, so it always gets the longer one.
func (a *authorityDriver) callTimeout() time.Duration {
	r, ok := a.node.cfg.Arbiter.(interface{ Replicated() bool })
	if root, known := a.root(); known && root.Mode != authority.Raft || ok && r.Replicated() {
		return a.fallbackTimeout()
	}
	return a.timeout()
}

// callContext returns the context for one arbiter call.
func (a *authorityDriver) callContext() (context.Context, context.CancelFunc) {
	limit := a.callTimeout()
	return context.WithTimeoutCause(a.node.ctx, limit, fmt.Errorf("the arbiter did not respond within %v", limit))
}

func newAuthorityDriver(n *Node) *authorityDriver {
	cfg := n.cfg
	a := &authorityDriver{
		node: n, key: authority.RootKey(cfg.ArbiterName), wake: make(chan struct{}, 1), changed: make(chan struct{}),
		raising: make(chan struct{}, 1),
		machine: n.newMachine(),
	}
	a.writes = &registers.WriteMonitor{Store: cfg.Arbiter, Clock: n.clock, Tolerance: cfg.Authority.Lease / 2}
	a.store = registers.NewStore(n.ctx, registers.Config{
		Store: a.writes, Name: cfg.ArbiterName, Timeout: a.callTimeout, Rules: cfg.hooks.Rules,
		Cluster: func() (leases.ID, bool) { self := n.identity(); return self.Cluster, self.HasArbiter },
	})
	return a
}

// createShards ensures that the shards exist. One node is enough, so only the owner does it.
func (a *authorityDriver) createShards() {
	for n := a.node; n.ctx.Err() == nil; n.pause(n.cfg.ElectionTimeout) {
		if root, _ := a.root(); root.Owner.Node == n.cfg.Name && a.err() == nil && a.store.CreateShards(root) == nil {
			return
		}
	}
}

// scanShards reads one shard per authority lease, so that status reports a lost one before a takeover
// needs it. Only the owner does so.
func (a *authorityDriver) scanShards() {
	for n, next := a.node, rand.Uint32(); n.ctx.Err() == nil; n.pause(a.lease()) {
		root, known := a.root()
		if !known || root.Owner.Node != n.cfg.Name || a.err() != nil || a.store.Err() != nil {
			continue
		}
		next++
		ctx, cancel := a.callContext()
		_, err := a.store.Load(ctx, authority.ShardKey(n.cfg.ArbiterName, root.Cluster, next%root.Params.Shards.Count))
		cancel()
		if errors.Is(err, arbiter.ErrDamaged) {
			n.log.Error("a shard is lost; a takeover would end its leases", "err", err)
		}
	}
}

func (n *Node) newMachine() *authority.Machine {
	return authority.New(authority.Config{
		Name: n.cfg.Name, Cluster: n.identity().Cluster, RebootstrapAfter: n.cfg.RebootstrapAfter, Rules: n.cfg.hooks.Rules,
		Nonce: func() [16]byte { return arbiter.NewNonce() }, Params: n.cfg.Authority.params(n.cfg.Authority.Shards),
		ProofKey: cmp.Or(n.identity().ProofKey, proof.NewKey()),
	})
}

func (a AuthorityConfig) params(shards leases.Shards) authority.Params {
	return authority.Params{
		LeaseMs: a.Lease.Milliseconds(), MaxClockDrift: leases.MaxClockDrift, Hash: leases.ShardHash, Shards: shards, MinGraceMs: a.MinGracePeriod.Milliseconds(),
	}
}

// run steps the authority state machine until the node stops.
func (a *authorityDriver) run() {
	n := a.node
	for n.ctx.Err() == nil {
		state := a.nodeState()
		self, g := n.identityAndGroup()
		a.mu.Lock()
		if state.Leading && g != nil && self.Group == state.Group {
			state.Voters, state.ChangingVoters = g.voters(state.Term), a.changingVoters
		}
		todo, next := a.machine.Next(n.clock.Now(), state)
		a.broadcast()
		a.mu.Unlock()
		a.report()
		for _, action := range todo {
			n.loops.Go(func() {
				a.execute(action)
				a.notify()
			})
		}
		a.sleep(next)
	}
}

// sleep waits until next or until notify is called.
func (a *authorityDriver) sleep(next clock.Instant) {
	ctx, cancel := context.WithCancel(a.node.ctx)
	defer cancel()
	defer clock.AfterFunc(a.node.clock, next, cancel).Stop()
	select {
	case <-ctx.Done():
	case <-a.wake:
	}
}

// notify wakes run.
func (a *authorityDriver) notify() {
	select {
	case a.wake <- struct{}{}:
	default:
	}
}

// broadcast wakes all goroutines that wait for the authority state machine to change. The caller
// must hold mu.
func (a *authorityDriver) broadcast() {
	close(a.changed)
	a.changed = make(chan struct{})
}

// view calls f with mu held.
func (a *authorityDriver) view(f func(m *authority.Machine, now clock.Instant)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	f(a.machine, a.node.clock.Now())
}

// update calls f with mu held, then wakes run and all waiters.
func (a *authorityDriver) update(f func(m *authority.Machine, now clock.Instant)) {
	a.mu.Lock()
	f(a.machine, a.node.clock.Now())
	a.broadcast()
	a.mu.Unlock()
	a.notify()
}

// waitUntil waits until f returns true or ctx ends. It calls f with mu held.
func (a *authorityDriver) waitUntil(ctx context.Context, f func(m *authority.Machine, now clock.Instant) bool) error {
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
func (a *authorityDriver) root() (root authority.Root, known bool) {
	a.view(func(m *authority.Machine, _ clock.Instant) {
		var version arbiter.Version
		root, version, known = m.Root()
		known = known && version > 0
	})
	return root, known
}

// err returns an error if the root register was read but is unusable. A lost shard does not count,
// because it affects only its own names.
func (a *authorityDriver) err() (err error) {
	a.view(func(m *authority.Machine, _ clock.Instant) { err = cmp.Or(m.Err(), a.formatErr) })
	return err
}

// report logs and counts changes of the root register, and records the arbiter in the identity.
func (a *authorityDriver) report() {
	var line string
	err := a.err()
	root, known := a.root()
	switch {
	case err != nil:
		line = "cannot use the arbiter: " + err.Error()
	case known:
		line = fmt.Sprintf("authority: %s, epoch %d, by %s", root.Mode, root.Epoch, root.Owner.Node)
	}
	if self := a.node.identity(); known && (!self.HasArbiter || self.ProofKey != root.ProofKey) {
		if err := a.node.updateIdentity(func(self *identity.Identity) { self.HasArbiter, self.ProofKey = true, root.ProofKey }); err != nil {
			a.node.log.Error("failed to record the arbiter in the node identity", "err", err)
		}
	}
	if f := root.Failback; f.Cause != "" && f.Failures != a.failures {
		a.node.log.Warn("failback is postponed; serving in fallback mode", "cause", f.Cause, "failures", f.Failures)
	}
	a.failures = root.Failback.Failures
	if line == "" || line == a.logged {
		return
	}
	a.logged = line
	a.countTransitions(root)
	if err != nil {
		a.node.setState("waiting: " + line)
		a.node.log.Error(line)
		return
	}
	a.node.log.Info(line, "group", root.Group, "grace_done", root.GraceDone)
}

// countTransitions adds new authority transitions to the metrics.
func (a *authorityDriver) countTransitions(root authority.Root) {
	h := root.History
	for i := len(h) - 1; i >= 0 && a.counted != h[i]; i-- {
		if a.counted != (authority.Transition{}) {
			a.node.metrics.changes.WithLabelValues(string(h[i].Reason)).Inc()
		}
	}
	if len(h) > 0 {
		a.counted = h[len(h)-1]
	}
}

// execute performs an action and reports its result to the authority state machine.
func (a *authorityDriver) execute(action authority.Action) {
	switch action := action.(type) {
	case authority.Load:
		a.load()
	case *authority.Swap:
		a.swap(action)
	case authority.WriteHeartbeat:
		a.writeHeartbeat(action)
	case authority.LoadHeartbeat:
		a.loadHeartbeat(action)
	case authority.RequestPromises:
		a.requestPromises(action)
	case authority.TransferLeadership:
		a.transferLeadership(action)
	case authority.Verify:
		root, _ := a.root()
		a.done(action, fallback.VerifyAll(a.node.ctx, a.fallbackConfig(root), a.scratchKey, action.Epoch, action.Limit))
	case authority.Survey:
		a.done(action, a.survey(action))
	case authority.FormGroup:
		a.groupChanged(action, a.node.rebootstrap(action.Cluster, action.Group, true))
	case authority.JoinGroup:
		a.groupChanged(action, a.node.rebootstrap(action.Cluster, action.Group, false))
	default:
		a.done(action, a.executeAsLeader(action))
	}
}

// load reads the root register and reports whether the read succeeded.
func (a *authorityDriver) load() (fresh bool) {
	ctx, cancel := a.callContext()
	defer cancel()
	sent := a.node.clock.Now()
	reg, err := a.store.Load(ctx, a.key)
	a.node.metrics.observeArbiterCall("load", sent, err)
	if failed := err != nil && !errors.Is(err, arbiter.ErrDamaged); a.unreachable.Swap(failed) != failed {
		if failed {
			a.node.log.Warn("arbiter is unreachable; one more failure may interrupt service", "err", err)
		} else {
			a.node.log.Info("arbiter is reachable again")
		}
	}
	a.update(func(m *authority.Machine, now clock.Instant) {
		a.formatErr = nil
		if errors.Is(err, arbiter.ErrNotRegister) {
			a.formatErr = err
		}
		m.Loaded(sent, now, reg, err)
	})
	return err == nil
}

// unreachableError rejects an admin request that needs a fresh read of the root register.
func (a *authorityDriver) unreachableError() error {
	return &leases.UnavailableError{Reason: a.node.cfg.Name + " cannot reach the arbiter to read the current mode and epoch; run coordd arbiter check"}
}

func (a *authorityDriver) swap(s *authority.Swap) {
	// An empty plain table may have been wiped. Its cluster's members need up to two polls to leave evidence there.
	r, ok := a.node.cfg.Arbiter.(interface{ Replicated() bool })
	if ok && !r.Replicated() && s.From == 0 && a.node.identity().Cluster.IsZero() {
		a.node.pause(2 * a.lease() / 5)
	}
	ctx, cancel := a.callContext()
	defer cancel()
	sent := a.node.clock.Now()
	err := a.store.CompareAndSwap(ctx, a.key, s.From, s.Write)
	a.node.metrics.observeArbiterCall("swap", sent, err)
	a.update(func(m *authority.Machine, now clock.Instant) { m.Swapped(s, now, err) })
}

func (a *authorityDriver) groupChanged(action authority.Action, err error) {
	if err != nil && a.node.ctx.Err() == nil {
		a.node.log.Error("failed to switch Raft group", "err", err)
		a.node.pause(a.node.cfg.ElectionTimeout)
	}
	a.update(func(m *authority.Machine, now clock.Instant) { m.GroupChanged(now, action, err) })
}

func (a *authorityDriver) done(action authority.Action, err error) {
	if err != nil && !errors.Is(err, errGraceEnded) && a.node.ctx.Err() == nil {
		a.node.log.Warn("authority change step failed", "step", fmt.Sprintf("%T", action), "err", err)
		a.node.pause(a.node.cfg.ElectionTimeout / 4)
	}
	a.update(func(m *authority.Machine, now clock.Instant) { m.Done(now, action, err) })
}

// reread schedules an immediate read of the root register.
func (a *authorityDriver) reread() {
	a.update(func(m *authority.Machine, now clock.Instant) { m.Reread(now) })
}

var errTermEnded = errors.New("this node is no longer the leader")

// executeAsLeader performs an action that belongs to the current leader term.
func (a *authorityDriver) executeAsLeader(action authority.Action) error {
	r := a.currentTerm()
	if r == nil {
		return errTermEnded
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
func (a *authorityDriver) currentTerm() *leaderTerm {
	a.termMu.Lock()
	defer a.termMu.Unlock()
	return a.term
}

// beginTerm makes r the current term until the returned function is called.
func (a *authorityDriver) beginTerm(r *leaderTerm) (end func()) {
	a.termMu.Lock()
	a.term = r
	a.termMu.Unlock()
	a.notify()
	return func() {
		a.termMu.Lock()
		if a.term == r {
			a.term = nil
		}
		a.termMu.Unlock()
		a.notify()
	}
}

// authorityRoot returns the cached root register, or false if there is none.
func (n *Node) authorityRoot() (authority.Root, bool) {
	if !n.usesArbiter() {
		return authority.Root{}, false
	}
	return n.driver.root()
}
