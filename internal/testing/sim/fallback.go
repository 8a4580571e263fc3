package sim

import (
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// fallbackLessor serves lease requests on one node in fallback mode.
//
// In that mode there is no Raft leader to decide. The leases are split by name into shards, each stored
// in one register of the arbiter, and every node serves by compare-and-swap on those registers. The
// production state machine fallback.Shard does that work. This type turns requests into its ops and
// queues the acquires that wait. Each node has its own queues.
//
// Fallback mode usually starts with a grace period. The shards do not know the leases from Raft mode
// yet, so nothing new is granted while the holders reclaim theirs. Each period of fallback mode has
// its own epoch, a number in the arbiter's root register.
type fallbackLessor struct {
	node   *node
	shards []*shardDriver
	cfg    fallback.EpochConfig // what the shards were last told to serve; see serving

	queues    [numNames]waitQueue
	withdrawn []leases.ID // attempts whose late acquires must be rejected
}

// shardDriver performs the I/O and runs the timer of one fallback.Shard.
type shardDriver struct {
	lessor  *fallbackLessor
	index   int
	machine *fallback.Shard
	wake    Time // when the timer fires; none is set unless it is in the future
}

func newFallbackLessor(n *node) *fallbackLessor {
	s := n.sim
	fl := &fallbackLessor{node: n}

	for index := range int(s.params.Shards.Count) {
		machine := fallback.NewShard(uint32(index), s.params.Shards, s.rules, n.writeNonce)
		machine.SetResponsive(index%2 == 0) // so that some shards retry renewals and reclaims, and some do not
		fl.shards = append(fl.shards, &shardDriver{lessor: fl, index: index, machine: machine})
	}
	return fl
}

// serving reports whether the node is in fallback mode. Epochs start at 1.
func (fl *fallbackLessor) serving() bool { return fl.cfg.Epoch != 0 }

func (fl *fallbackLessor) shardFor(name string) *shardDriver {
	return fl.shards[fl.node.sim.shardOf(name)]
}

// syncEpoch tells the shards when a fallback epoch starts or ends, or its grace period ends.
func (fl *fallbackLessor) syncEpoch() {
	n := fl.node

	var cfg fallback.EpochConfig
	if epoch, ok := n.machine.FallbackEpoch(); ok {
		cfg = fallback.EpochConfig{
			Epoch:     epoch,
			RaftEpoch: n.root.RaftEpoch,
			GraceDone: n.root.GraceDone,
			Ceiling:   n.root.Ceiling(),
		}
	}
	if cfg == fl.cfg {
		return
	}

	if n.sim.tracing {
		n.sim.trace("%s serves in fallback: epoch %d, raft epoch %d, grace done %v",
			n.name, cfg.Epoch, cfg.RaftEpoch, cfg.GraceDone)
	}

	// The queues end with their epoch.
	if cfg.Epoch != fl.cfg.Epoch {
		for name := range fl.queues {
			fl.queues[name].rejectWaiting(n)
		}
	}

	fl.cfg = cfg
	for _, shard := range fl.shards {
		shard.machine.Serve(cfg)
		shard.drive()
	}

	// The end of the grace period lets waiters proceed.
	for name := range fl.queues {
		fl.advance(name)
	}
}

// drive performs the shard's next action or sets its timer.
func (shard *shardDriver) drive() {
	n := shard.lessor.node
	now := n.clock()

	action, wake := shard.machine.Next(now)
	switch action := action.(type) {
	case fallback.Load:
		n.sim.arbiter.load(n, shardKey(shard.index), func(reg arbiter.Register, err error) {
			shard.handleEvents(shard.machine.Loaded(now, n.clock(), reg, err))
		})
	case fallback.Swap:
		n.sim.arbiter.swap(n, shardKey(shard.index), action.From, action.Write, func(err error) {
			shard.handleEvents(shard.machine.Swapped(now, n.clock(), err))
		})
	default:
		shard.setTimer(wake)
	}
}

// setTimer makes sure that drive runs again no later than wake, on the node's clock.
func (shard *shardDriver) setTimer(wake clock.Instant) {
	n := shard.lessor.node
	if wake.Sub(n.clock()) > time.Hour {
		return // the shard has nothing to wait for
	}

	at := n.skew.when(wake)
	timerPending := shard.wake > n.sim.now
	if timerPending && shard.wake <= at {
		return
	}

	// Events cannot be canceled. A timer that has been replaced does nothing when it fires.
	shard.wake = at
	n.at(at, func() {
		if shard.wake == at {
			shard.wake = 0
			shard.drive()
		}
	})
}

// handleEvents acts on what the shard has learned from a response of the arbiter.
func (shard *shardDriver) handleEvents(events []fallback.Event) {
	n := shard.lessor.node

	for _, e := range events {
		gone, ok := e.(fallback.Gone)
		if !ok {
			continue
		}

		if gone.Reason == leases.ReasonExpired {
			n.sim.counts.Expired++
		}
		shard.lessor.advance(nameIndex(gone.Lease.Name))
	}

	// A later epoch in the shard shows that the node's copy of the root register is out of date.
	if shard.machine.Superseded() != 0 {
		n.machine.Reread(n.clock())
		n.scheduleDrive()
	}

	shard.drive()
}

// submit proposes op to the shard for its name, and passes the result to done.
func (fl *fallbackLessor) submit(op table.Op, done func(table.Result, error)) {
	shard := fl.shardFor(op.Name)
	shard.machine.Propose(op, func(res table.Result, err error) {
		// Defer the callback so that it does not reenter the shard.
		fl.node.after(0, func() { done(res, err) })
	})
	shard.drive()
}

// handle serves a request. The node must be in fallback mode.
func (fl *fallbackLessor) handle(req *request) {
	switch req.kind {
	case acquire:
		fl.acquire(req)
	case renew:
		fl.renew(req, holderOp(table.KindRenew, req))
	case reclaim:
		fl.reclaim(req)
	case release:
		fl.endLease(req, holderOp(table.KindRelease, req))
	case withdraw:
		fl.withdraw(req)
	case transfer:
		fl.transfer(req)
	case grantDomain, reserve:
		fl.submit(delegationOp(req), func(res table.Result, err error) {
			fl.node.reply(req, delegationResponse(req, res, err))
		})
	}
}

// holderOp returns an op on the lease of the request's sender.
func holderOp(kind table.Kind, req *request) table.Op {
	return table.Op{Kind: kind, Name: leaseNames[req.name], Session: req.session, Token: req.token}
}

// reclaim restores a lease that the shard may not know. Only the proof, a signature that came with
// the grant, shows that it was granted.
func (fl *fallbackLessor) reclaim(req *request) {
	n := fl.node

	// rules.On is always true, except in the test that shows why this rule is needed.
	if n.sim.rules.On(rules.ReclaimProof) {
		ref := leases.Ref{Name: leaseNames[req.name], Token: req.token}
		if err := n.root.ProofKey.Verify(ref, req.proof); err != nil {
			// Report the lease as not held, so that checkRejection notices if the proof was genuine.
			n.fail(req, req.notHeldError())
			return
		}
	}

	op := holderOp(table.KindReclaim, req)
	op.Epoch = req.epoch
	op.TTL = req.ttl
	fl.renew(req, op)
}

// renew submits a renewal or reclaim.
func (fl *fallbackLessor) renew(req *request, op table.Op) {
	n := fl.node

	fl.submit(op, func(res table.Result, err error) {
		if op.Kind == table.KindReclaim {
			n.sim.counts.addReclaim(res, err)
		}
		if err != nil {
			n.fail(req, err)
			return
		}

		switch res.Outcome {
		case table.Renewed, table.Reclaimed:
			n.reply(req, response{})
		case table.Absent, table.Closed, table.Rejected:
			n.fail(req, req.notHeldError())
		default:
			n.fail(req, errNoWindow)
		}
	})
}

// withdraw cancels an attempt, whether it is waiting, has been granted or has yet to arrive.
func (fl *fallbackLessor) withdraw(req *request) {
	fl.withdrawn = append(fl.withdrawn, req.attempt)
	fl.queues[req.name].withdraw(fl.node, req.attempt)

	op := holderOp(table.KindWithdraw, req)
	op.Attempt = req.attempt
	fl.endLease(req, op)
}

// endLease submits a release or withdrawal.
func (fl *fallbackLessor) endLease(req *request, op table.Op) {
	fl.submit(op, func(_ table.Result, err error) { fl.replyEnded(req, err) })
}

// replyEnded responds to a request that gives up a lease. It succeeds even if the lease does not
// exist, or is unknown during the grace period.
func (fl *fallbackLessor) replyEnded(req *request, err error) {
	if isGrace(err) {
		err = nil
	}
	fl.node.reply(req, response{err: err})
}

func isGrace(err error) bool {
	var grace *leases.GraceError
	return errors.As(err, &grace)
}

func (fl *fallbackLessor) acquire(req *request) {
	n := fl.node
	q := &fl.queues[req.name]

	switch {
	case slices.Contains(fl.withdrawn, req.attempt):
		n.fail(req, req.withdrawnError())
	case q.replace(n, req):
		// The retry has taken its attempt's place.
	case q.empty():
		// The cached shard may be stale, so let the op find out whether the name is free.
		q.waiting = append(q.waiting, &pendingAcquire{request: req})
		fl.proposeFirst(req.name)
	case req.wait:
		q.waiting = append(q.waiting, &pendingAcquire{request: req, waited: true})
	default:
		n.fail(req, errHeld)
		return
	}

	fl.updateWaiters(req.name)
}

// updateWaiters tells a name's shard whether clients are waiting. It then polls its register more
// often, because another node may free the name.
func (fl *fallbackLessor) updateWaiters(name int) {
	shard := fl.shardFor(leaseNames[name])
	shard.machine.SetHasWaiters(leaseNames[name], len(fl.queues[name].waiting) > 0)
	shard.drive()
}

// advance proposes the first waiter's acquire, if the cached shard shows the name as free.
func (fl *fallbackLessor) advance(name int) {
	if !fl.queues[name].canPropose() || !fl.cfg.GraceDone {
		return
	}

	shard := fl.shardFor(leaseNames[name])
	if shard.machine.Find(leaseNames[name]) == nil {
		fl.proposeFirst(name)
	}
}

// proposeFirst submits the acquire at the head of a name's queue.
func (fl *fallbackLessor) proposeFirst(name int) {
	q := &fl.queues[name]
	pending := q.startProposal()
	epoch := fl.cfg.Epoch

	fl.submit(pending.request.acquireOp(), func(res table.Result, err error) {
		q.proposed = nil

		req := pending.request // a retry may have replaced the one that was submitted

		// Queues end with their epoch, so a waiter returns to this one only if the epoch is
		// unchanged.
		mayWait := req.wait && fl.cfg.Epoch == epoch && !slices.Contains(fl.withdrawn, req.attempt)
		held := err == nil && res.Outcome == table.Rejected
		grantableLater := held || isGrace(err)

		switch {
		case mayWait && grantableLater:
			pending.waited = true
			q.pushFront(pending)
		case err != nil:
			fl.node.fail(req, err)
		case res.Outcome == table.Granted || res.Outcome == table.Repeated:
			fl.node.reply(req, response{grant: leases.Grant{Token: res.Lease.Token, Waited: pending.waited}})
		default:
			fl.node.fail(req, errHeld)
		}

		fl.advance(name)
		fl.updateWaiters(name)
	})
}

// transfer passes the lease to this node's first waiter. If that is not possible, it releases the
// lease.
func (fl *fallbackLessor) transfer(req *request) {
	n := fl.node
	q := &fl.queues[req.name]
	if !q.canPropose() {
		fl.endLease(req, holderOp(table.KindRelease, req))
		return
	}

	successor := q.startProposal()
	op := holderOp(table.KindTransfer, req)
	op.Successor = successor.request.session
	op.Attempt = successor.request.attempt
	op.TTL = successor.request.ttl

	fl.submit(op, func(res table.Result, err error) {
		q.proposed = nil

		// Both the successor and the former holder wait for a response.
		switch {
		case errors.Is(err, leases.ErrUnknownOutcome):
			n.fail(successor.request, err)
		case err == nil && res.Outcome == table.Transferred:
			n.reply(successor.request, response{grant: leases.Grant{Token: res.Lease.Token, Waited: true}})
		default: // it did not get the lease, and keeps its place
			q.pushFront(successor)
		}
		fl.replyEnded(req, err)

		fl.advance(req.name)
	})
}
