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
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/directory"
)

// authorityDriver runs the authority state machine. It feeds it events and executes its actions.
type authorityDriver struct {
	*env
	dir     *directory.Directory
	local   *localMember
	removed *removedSet
	joiner  *joiner
	levels  *levelNegotiator

	store  *registers.Store
	writes *registers.WriteMonitor // underlies store

	otherLoops []func() // of other parts, which run once the driver is enabled

	wake        chan struct{} // capacity 1
	probed      atomic.Int64  // time of the last successful probe before adoption
	unreachable atomic.Bool   // the last read of the root register failed
	runsPaused  atomic.Bool   // see AuthorityStatus.RunsPaused
	resumed     atomic.Uint32 // the epoch of the last recovery whose pause an operator has ended
	active      atomic.Bool   // see inUse
	rootLease   atomic.Int64  // see durations

	shards atomic.Pointer[fallback.Replicator] // nil unless this node serves in fallback mode

	// mu makes promises and takeovers mutually exclusive (W1). It is acquired after the lessor's
	// mutex. Only the state machine and group.voters may be called while it is held.
	mu      sync.Mutex
	machine *authority.Machine
	changed chan struct{} // closed and replaced when the authority state machine may have changed
	readErr error         // of the last read, until the root register is known

	changingVoters bool // see membership.changeVoters; guarded by mu

	logged     string               // last logged state; owned by run
	quietUntil clock.Instant        // no error is logged before this; owned by run
	failures   uint32               // failed failbacks at the last report; owned by run
	counted    authority.Transition // last counted transition; owned by run

	raise atomic.Uint32 // the requested epoch, or 0

	term    atomic.Pointer[leaderTerm] // nil unless this node leads
	ceiling ceiling
}

// durations returns the polling intervals and timeouts. They are for the default authority lease until the root
// register has been read.
func (a *authorityDriver) durations() timing.Durations {
	lease := cmp.Or(time.Duration(a.rootLease.Load()), authority.DefaultLease)
	return timing.NewDurations(lease, a.cfg.ElectionTimeout)
}

// callContext returns the context for one arbiter call.
func (a *authorityDriver) callContext() (context.Context, context.CancelFunc) {
	limit := a.durations().CallTimeout
	return context.WithTimeoutCause(a.ctx, limit, fmt.Errorf("the arbiter did not respond within %v", limit))
}

// init completes a driver whose references to the other parts are set.
func (a *authorityDriver) init() {
	a.machine = a.newMachine()
	a.wake, a.changed = make(chan struct{}, 1), make(chan struct{})
	a.writes = &registers.WriteMonitor{
		Store: a.clientCalls.Observe(a.cfg.Arbiter), Clock: a.clock,
		Tolerance: func() time.Duration { return a.durations().StallTimeout },
	}
	a.store = registers.NewStore(registers.Config{
		Store: a.writes, Rules: a.cfg.hooks.Rules,
		Cluster: func() (leases.ID, bool) { self := a.local.identity(); return self.Cluster, self.HasArbiter },
	})
}

func (a *authorityDriver) newMachine() *authority.Machine {
	return authority.New(authority.Config{
		Name: a.cfg.Name, Cluster: a.local.identity().Cluster, RebootstrapAfter: a.cfg.RebootstrapAfter,
		Rules: a.cfg.hooks.Rules, Build: a.build, IDPrefix: a.local.identity().IDPrefix(),
		ElectionTimeout: a.cfg.ElectionTimeout,
		Ephemeral:       a.cfg.Ephemeral,
		Nonce:           func() [16]byte { return arbiter.NewNonce() },
		ProofKey:        cmp.Or(a.local.identity().ProofKey, proof.NewKey()),
	})
}

// run steps the authority state machine until the node stops.
func (a *authorityDriver) run() {
	for a.ctx.Err() == nil {
		state := a.nodeState()
		self, g := a.local.identityAndGroup()
		a.mu.Lock()
		if state.Leading && g != nil && self.Group == state.Group {
			state.Voters = g.voters(state.Term)
			state.ChangingVoters = a.changingVoters
		}
		todo, next := a.machine.Next(a.clock.Now(), state)
		if a.machine.AwaitsTakeover(a.clock.Now()) {
			a.clientCalls.Yield()
		}
		a.broadcast()
		a.mu.Unlock()
		a.report()
		for _, action := range todo {
			a.loops.Go(func() {
				a.execute(action)
				a.notify()
			})
		}
		a.sleep(next)
	}
}

// sleep waits until next or until notify is called.
func (a *authorityDriver) sleep(next clock.Instant) {
	ctx, cancel := context.WithCancel(a.ctx)
	defer cancel()
	defer clock.AfterFunc(a.clock, next, cancel).Stop()
	select {
	case <-ctx.Done():
	case <-a.wake:
	}
}

// notify wakes run.
func (a *authorityDriver) notify() { await.Signal(a.wake) }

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
	f(a.machine, a.clock.Now())
}

// update calls f with mu held, then wakes run and all waiters.
func (a *authorityDriver) update(f func(m *authority.Machine, now clock.Instant)) {
	a.mu.Lock()
	f(a.machine, a.clock.Now())
	a.broadcast()
	a.mu.Unlock()
	a.notify()
}

// waitUntil waits until f returns true or ctx ends. It calls f with mu held.
func (a *authorityDriver) waitUntil(ctx context.Context, f func(m *authority.Machine, now clock.Instant) bool) error {
	for {
		a.mu.Lock()
		done := f(a.machine, a.clock.Now())
		changed := a.changed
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

// inUse reports whether the node takes part in the authority protocol. A node ignores its configured
// arbiter if its cluster has not adopted it. a may be nil.
func (a *authorityDriver) inUse() bool { return a != nil && a.active.Load() }

// root returns the cached root register, or false if it is unclaimed or has not been read. a may be nil.
func (a *authorityDriver) root() (root authority.Root, known bool) {
	if a == nil {
		return root, false
	}
	a.view(func(m *authority.Machine, _ clock.Instant) {
		var version arbiter.Version
		root, version, known = m.Root()
		known = known && version > 0
	})
	return root, known
}

// err returns an error if the root register is unusable, or could never be read. A lost shard does not count,
// because it affects only its own names.
func (a *authorityDriver) err() (err error) {
	a.view(func(m *authority.Machine, _ clock.Instant) { err = cmp.Or(m.Err(), a.readErr) })
	return err
}

// report logs and counts changes of the root register, and records the arbiter in the identity.
func (a *authorityDriver) report() {
	var line string
	err := a.err()
	root, known := a.root()
	switch {
	case errors.Is(err, ErrFeatureLevel), errors.Is(err, ErrRemoved), errors.Is(err, authority.ErrMemberKind):
		a.local.fail(err)
		return
	case err != nil:
		line = "cannot use the arbiter: " + err.Error()
	case known:
		line = fmt.Sprintf("authority: %s, epoch %d, by %s", root.Mode, root.Epoch, root.Owner.Node)
	}
	if self := a.local.identity(); known && (!self.HasArbiter || self.ProofKey != root.ProofKey) {
		if err := a.local.updateIdentity(func(self *identity.Identity) {
			self.HasArbiter = true
			self.ProofKey = root.ProofKey
		}); err != nil {
			a.log.Error("failed to record the arbiter in the node identity", "err", err)
		}
	}
	if f := root.Failback; f.Cause != "" && f.Failures != a.failures {
		a.log.Warn("failback is postponed; serving in fallback mode", "cause", f.Cause, "failures", f.Failures)
	}

	a.failures = root.Failback.Failures
	if err != nil {
		a.storeState("waiting: " + line)
	}

	// The text of a failed read differs from one attempt to the next, so errors are limited by time.
	failedAgain := err != nil && a.clock.Now().Before(a.quietUntil)
	if line == "" || line == a.logged || failedAgain {
		return
	}

	a.logged = line
	a.countTransitions(root)
	if err != nil {
		a.quietUntil = a.clock.Now().Add(10 * time.Second)
		a.log.Error(line)
		return
	}

	a.log.Info(line, "group", root.Group, "grace_done", root.GraceDone)
}

// countTransitions adds new authority transitions to the metrics.
func (a *authorityDriver) countTransitions(root authority.Root) {
	h := root.History
	for i := len(h) - 1; i >= 0 && a.counted != h[i]; i-- {
		if a.counted != (authority.Transition{}) {
			a.metrics.changes.WithLabelValues(string(h[i].Reason)).Inc()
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
		a.done(action, fallback.VerifyAll(a.ctx, a.fallbackConfig(root), scratchKey, action.Epoch, action.Limit))
	case authority.Survey:
		a.done(action, a.survey(action))
	case authority.FormGroup:
		a.groupChanged(action, a.joiner.rebootstrap(action.Cluster, action.Group, true))
	case authority.JoinGroup:
		a.groupChanged(action, a.joiner.rebootstrap(action.Cluster, action.Group, false))
	case authority.Rejoin:
		a.log.Warn("this member was removed while it was unreachable; joining again")
		a.groupChanged(action, a.joiner.enterGroup(action.Cluster, action.Group, false))
	default:
		a.done(action, a.executeAsLeader(action))
	}
}

// load reads the root register and reports whether the read succeeded.
func (a *authorityDriver) load() (fresh bool) {
	ctx, cancel := a.callContext()
	defer cancel()
	sent := a.clock.Now()
	reg, err := a.store.Load(ctx, authority.RootKey)
	a.metrics.observeArbiterCall("load", sent, err)
	var known bool
	a.update(func(m *authority.Machine, now clock.Instant) {
		m.Loaded(sent, now, reg, err)
		var root authority.Root
		root, _, known = m.Root()
		a.rootLease.Store(int64(root.Params.Lease()))
		if a.readErr = nil; !known {
			a.readErr = arbiter.Cause(err) // report logs it
		}
	})
	if failed := err != nil && !errors.Is(err, arbiter.ErrDamaged); a.unreachable.Swap(failed) != failed {
		if !failed {
			a.log.Info("arbiter is reachable again")
		} else if known {
			a.log.Warn("arbiter is unreachable; one more failure may interrupt service", "err", err)
		}
	}
	return err == nil
}

// unreachableError rejects an admin request that needs a fresh read of the root register.
func (a *authorityDriver) unreachableError() error {
	return errs.Errorf(leases.ErrUnavailable,
		"%s cannot reach the arbiter to read the current mode and epoch; run coordd arbiter check", a.cfg.Name)
}

func (a *authorityDriver) swap(s *authority.Swap) {
	ctx, cancel := a.callContext()
	defer cancel()
	sent := a.clock.Now()
	err := a.store.CompareAndSwap(ctx, authority.RootKey, s.From, s.Write)
	a.metrics.observeArbiterCall("swap", sent, err)
	a.update(func(m *authority.Machine, now clock.Instant) { m.Swapped(s, now, err) })
}

func (a *authorityDriver) groupChanged(action authority.Action, err error) {
	if err != nil && a.ctx.Err() == nil {
		a.log.Error("failed to switch Raft group", "err", err)
		a.pause(a.cfg.ElectionTimeout)
	}
	a.update(func(m *authority.Machine, now clock.Instant) { m.GroupChanged(now, action, err) })
}

func (a *authorityDriver) done(action authority.Action, err error) {
	if err != nil && !errors.Is(err, errGraceEnded) && a.ctx.Err() == nil {
		a.log.Warn("authority change step failed", "step", fmt.Sprintf("%T", action), "err", err)
		a.pause(a.cfg.ElectionTimeout / 4)
	}
	a.update(func(m *authority.Machine, now clock.Instant) { m.Done(now, action, err) })
}

// reread schedules an immediate read of the root register.
func (a *authorityDriver) reread() {
	a.update(func(m *authority.Machine, now clock.Instant) { m.Reread(now) })
}

// executeAsLeader performs an action that belongs to the current leader term.
func (a *authorityDriver) executeAsLeader(action authority.Action) error {
	r := a.term.Load()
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

// beginTerm makes r the current term until the returned function is called.
func (a *authorityDriver) beginTerm(r *leaderTerm) (end func()) {
	a.term.Store(r)
	a.notify()
	return func() {
		a.term.CompareAndSwap(r, nil)
		a.notify()
	}
}
