package sim

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// lessor serves lease requests on a Raft leader. It is a minimal model of the real lessor, which uses
// goroutines and timers and so cannot run here (rules W2 to W8 of docs/design/protocol.md; labels
// such as S39 and V1 are counterexamples in protocol-rationale.md beside it).
//
// Grants, releases and expiries are ops in the Raft log, which builds the lease table. Renewals are
// too frequent for that, so deadlines exist only in the lessor's memory.
//
// Being the leader is not enough to serve, because another node may take over through the arbiter.
// The leader also needs an open window: a period in which no takeover can happen. A lessor lasts for
// one unbroken window in one term. The next one starts again from the table.
//
// rules.On is always true, except in the test that turns that one rule off, to show that an invariant
// breaks without that rule. Acquires are in waitqueue.go, the TTL ceiling, which limits the TTLs that
// may be granted, in ceiling.go, and the last check of a result in acknowledge.go.
type lessor struct {
	node    *node
	server  *server
	term    uint64
	opened  clock.Instant // when the window opened; a different value means a different window
	stopped bool          // the window closed or the term ended; never reset

	inflight       int           // proposals without a result
	onDrained      func()        // if not nil, called when inflight reaches 0
	unacknowledged []func(error) // committed results that wait for mayAcknowledge, oldest first

	deadlines [numNames]leaseDeadline
	queues    [numNames]waitQueue
	withdrawn []leases.ID // attempts whose late acquires must be rejected

	ceilingState
}

// leaseDeadline is the leader's unreplicated state for a lease. It is zero if the name is free.
type leaseDeadline struct {
	token    tokens.Token
	deadline clock.Instant
	waited   bool // granted from the queue and not renewed yet
	expiring bool // its expiry has been proposed, so it cannot be renewed
}

// notWaited is the waited argument of track for a lease that is not known to come from the queue.
const notWaited = false

// expiryRetryDelay is the wait before a failed expiry is proposed again.
const expiryRetryDelay = 100 * time.Millisecond

// These errors make a client try again, on any node.
var (
	errNoWindow = &leases.UnavailableError{Reason: "no window"}
	errNoGrace  = &leases.UnavailableError{Reason: "no grace period"}
)

// syncLessor starts a lessor when the window opens and stops it when the window closes.
func (n *node) syncLessor() {
	left, source := n.window()
	windowOpen := left > 0
	n.countWindow(source)

	current := n.lessor
	if current != nil && !current.stopped {
		if current.keepServing(windowOpen) {
			current.acknowledge()
			current.advanceAll()
			return
		}

		current.stop()
		current.acknowledge()
	}

	if !windowOpen {
		return
	}

	// A new lessor takes its deadlines from the table. If the window reopens within a term, it must
	// therefore wait until the previous lessor's proposals are applied (S59).
	if n.sim.rules.On(rules.WindowAgain) && current != nil && current.unfinished() {
		return
	}

	srv := n.server

	// Start only once results could be reported to clients; see acknowledge.go.
	if n.machine.MayAcknowledge(n.clock(), srv.term, n.machine.Opened(srv.term), srv.voters()) {
		n.lessor = newLessor(n, srv)
	}
}

// countWindow counts the times that a leader comes to keep its window open by the other nodes'
// promises not to take over, instead of by writing the arbiter.
func (n *node) countWindow(source authority.WindowSource) {
	unanimous := source == authority.ByUnanimity
	if unanimous && !n.unanimous {
		n.sim.counts.Unanimous++
		if n.root.Owner.Term < n.server.term { // it has not written the arbiter in this term
			n.sim.counts.InheritedWindows++
		}
	}
	n.unanimous = unanimous
}

// servesAsLeader reports whether the node has a lessor that may grant and renew now.
func (n *node) servesAsLeader() bool { return n.lessor != nil && n.lessor.open() }

// newLessor starts serving. It does not know the earlier deadlines, so it assumes that every lease in
// the table was renewed at the last moment at which an earlier leader could have done so (W4).
func newLessor(n *node, srv *server) *lessor {
	s := n.sim
	le := &lessor{node: n, server: srv, term: srv.term, opened: n.machine.Opened(srv.term)}

	now := n.clock()
	for lease := range srv.table.All() {
		deadline := n.machine.Deadline(now, lease.TTL)
		if !s.rules.On(rules.NewTermDeadlines) {
			deadline = now
		}
		le.track(lease, deadline, notWaited)
	}

	if s.tracing {
		left, source := n.window()
		s.trace("%s serves in term %d, epoch %d: a window of %v by %s",
			n.name, srv.term, srv.table.Epoch(), left, source)
	}
	return le
}

// keepServing reports whether the lessor should continue. It outlives its term or window only if
// the corresponding rule is disabled.
func (le *lessor) keepServing(windowOpen bool) bool {
	n := le.node
	srv := n.server
	if srv != le.server || !srv.isLeader {
		return false
	}
	if !windowOpen {
		return !n.sim.rules.On(rules.WindowPropose)
	}
	if n.sim.rules.On(rules.WindowTerm) && le.term != srv.term {
		return false
	}
	if le.opened != n.machine.Opened(srv.term) { // the window closed and opened again
		return false
	}

	le.term = srv.term // changes only without WindowTerm
	return true
}

// unfinished reports whether proposals may still apply in this term. The next lessor must wait.
func (le *lessor) unfinished() bool {
	srv := le.node.server
	return le.inflight > 0 && le.server == srv && srv.isLeader && le.term == srv.term
}

// stop rejects all queued requests, so that none is proposed without a window (S39).
func (le *lessor) stop() {
	le.stopped = true
	if s := le.node.sim; s.tracing {
		s.trace("%s stops serving in term %d", le.node.name, le.term)
	}

	for name := range le.queues {
		le.queues[name].rejectWaiting(le.node)
	}
}

// running reports whether the lessor has been neither stopped nor replaced.
func (le *lessor) running() bool { return le.node.lessor == le && !le.stopped }

// open reports whether the lessor may grant and renew now. A window can close by the mere passing of
// time, before syncLessor stops the lessor.
func (le *lessor) open() bool { return le.node.windowOpen() && le.running() }

// find returns the table's lease of a name, or nil.
func (le *lessor) find(name int) *leases.Lease {
	lease, _ := le.server.table.Get(leaseNames[name])
	return lease
}

// track sets a lease's deadline and schedules its expiry.
func (le *lessor) track(lease *leases.Lease, deadline clock.Instant, waited bool) {
	name := nameIndex(lease.Name)
	le.deadlines[name] = leaseDeadline{token: lease.Token, deadline: deadline, waited: waited}
	le.scheduleExpiry(name, lease.Token, deadline)
}

// forget drops the deadline of a lease that has ended.
func (le *lessor) forget(name string, token tokens.Token) {
	if tracked := &le.deadlines[nameIndex(name)]; tracked.token == token {
		*tracked = leaseDeadline{}
	}
}

func (le *lessor) scheduleExpiry(name int, token tokens.Token, at clock.Instant) {
	n := le.node
	n.at(n.skew.when(at), func() { le.expire(name, token) })
}

// expire proposes the expiry of a lease if its deadline has passed (W4).
func (le *lessor) expire(name int, token tokens.Token) {
	n := le.node
	tracked := &le.deadlines[name]
	if !le.running() || tracked.token != token || tracked.expiring {
		return
	}
	if n.clock().Before(tracked.deadline) { // it was renewed since the timer was set
		le.scheduleExpiry(name, token, tracked.deadline)
		return
	}

	tracked.expiring = true
	if n.sim.tracing {
		n.sim.trace("%s decides to expire %s with token %s", n.name, leaseNames[name], formatToken(token))
	}

	op := &table.Op{Kind: table.KindExpire, Name: leaseNames[name], Token: token}
	le.propose(op, func(_ table.Result, err error) {
		if err != nil && tracked.token == token {
			tracked.expiring = false
			le.scheduleExpiry(name, token, n.clock().Add(expiryRetryDelay))
		}
	})
}

// propose submits op in the table's current epoch, and passes the result to done.
func (le *lessor) propose(op *table.Op, done func(table.Result, error)) {
	handleResult := func(res table.Result, err error) {
		le.inflight--

		// The table has moved to a new epoch, the high part of its tokens, since the op was proposed.
		// The op therefore had no effect, and can safely be proposed again.
		if err == nil && res.Outcome == table.StaleEpoch {
			if le.running() {
				again := *op // the log still refers to the original
				le.propose(&again, done)
				return
			}
			err = errNoWindow
		}

		endedLease := res.Outcome == table.Freed || res.Outcome == table.Transferred
		if err == nil && endedLease {
			le.forget(res.End.Name, res.End.Token)
		}

		done(res, err)

		if le.inflight == 0 && le.onDrained != nil {
			le.onDrained()
		}
		if le.running() {
			le.advanceAll()
		}
	}

	op.Epoch = le.server.table.Epoch()
	le.inflight++
	le.server.propose(op, le.term, batch, le.checkWindowOpen, le.whenAcknowledged(handleResult))
}

// checkWindowOpen rejects an op if the window has closed while it waited for the log (W2).
func (le *lessor) checkWindowOpen() error {
	if le.node.sim.rules.On(rules.WindowPropose) && !le.node.windowOpen() {
		return errNoWindow
	}
	return nil
}

// appliedForeign handles an op that an earlier leader proposed. A lessor sees one only if it started
// before its table had caught up, which the protocol forbids (S6).
func (n *node) appliedForeign(srv *server, res table.Result) {
	le := n.lessor
	if le == nil || le.server != srv {
		return
	}

	switch res.Outcome {
	case table.Granted, table.Transferred:
		le.track(res.Lease, n.deadlineAfter(res.Lease.TTL), notWaited)
	case table.Freed:
		le.forget(res.End.Name, res.End.Token)
	}
}

// deadlineAfter returns when a lease that is granted or renewed now may be expired. It allows for a
// holder whose clock is slower than the node's.
func (n *node) deadlineAfter(ttl time.Duration) clock.Instant {
	return n.clock().Add(leases.AddDrift(ttl))
}

// handle serves a request. The lessor must be open.
func (le *lessor) handle(req *request) {
	switch req.kind {
	case acquire:
		le.acquire(req)
	case renew:
		le.renew(req)
	case reclaim: // only fallback mode accepts reclaims
		le.node.fail(req, errNoGrace)
	case release:
		le.release(req)
	case withdraw:
		le.withdraw(req)
	case transfer:
		le.transfer(req)
	case grantDomain, reserve:
		le.handleDelegation(req)
	}
}

// renew extends a deadline in memory, without writing to the log (W3).
func (le *lessor) renew(req *request) {
	n := le.node
	if le.tryRenew(req) {
		n.reply(req, response{})
		return
	}

	// A rejection makes the holder give up its lease. A deposed leader might reject one that its
	// successor has granted or renewed, so first confirm the leadership (V1).
	le.quorumCheck(func(confirmed bool) {
		if !confirmed {
			n.fail(req, errNoWindow)
			return
		}
		if le.tryRenew(req) {
			n.reply(req, response{})
			return
		}
		n.fail(req, req.notHeldError())
	})
}

// tryRenew extends the deadline and returns true if the sender still holds the lease.
func (le *lessor) tryRenew(req *request) bool {
	lease := le.find(req.name)
	if !req.fromHolderOf(lease) || lease.Broken {
		return false
	}

	tracked := &le.deadlines[req.name]

	// The table still lists a lease that is overdue or whose expiry is in flight. It must not be
	// extended.
	if tracked.token != req.token || tracked.expiring || !le.node.clock().Before(tracked.deadline) {
		return false
	}

	tracked.deadline = max(tracked.deadline, le.node.deadlineAfter(lease.TTL))
	tracked.waited = false
	return true
}

// quorumCheck finds out, in one round trip, whether this node is still the serving leader.
func (le *lessor) quorumCheck(done func(confirmed bool)) {
	n := le.node
	if !n.sim.rules.On(rules.QuorumCheck) {
		done(true)
		return
	}

	n.after(2*n.latency(), func() { done(le.server.hasQuorum(le.term) && le.open()) })
}

func (le *lessor) release(req *request) {
	le.endLease(req, table.Op{Kind: table.KindRelease, Token: req.token})
}

// withdraw cancels an attempt, whether it is waiting, has been granted or has yet to arrive.
func (le *lessor) withdraw(req *request) {
	le.withdrawn = append(le.withdrawn, req.attempt)
	le.queues[req.name].withdraw(le.node, req.attempt)
	le.endLease(req, table.Op{Kind: table.KindWithdraw, Attempt: req.attempt})
}

// endLease proposes a release or withdrawal, which succeeds even if the lease does not exist.
func (le *lessor) endLease(req *request, op table.Op) {
	op.Name = leaseNames[req.name]
	op.Session = req.session
	le.propose(&op, func(_ table.Result, err error) { le.node.reply(req, response{err: err}) })
}

// transfer passes the lease to the first waiter. If that is not possible, it releases the lease (W8).
func (le *lessor) transfer(req *request) {
	n := le.node
	q := &le.queues[req.name]
	if !q.canPropose() || !req.fromHolderOf(le.find(req.name)) {
		le.release(req)
		return
	}
	if !le.admitTTL(q.waiting[0].request.ttl) {
		le.release(req)
		return
	}

	successor := q.startProposal()
	le.setProposedTTL(req.name, successor.request.ttl)

	op := &table.Op{
		Kind:      table.KindTransfer,
		Name:      leaseNames[req.name],
		Session:   req.session,
		Token:     req.token,
		Successor: successor.request.session,
		Attempt:   successor.request.attempt,
		TTL:       successor.request.ttl,
	}
	le.propose(op, func(res table.Result, err error) {
		q.proposed = nil
		le.clearProposedTTL(req.name)

		// Both the successor and the former holder wait for a response.
		switch {
		case err != nil:
			n.fail(successor.request, errNoWindow)
		case res.Outcome == table.Transferred:
			le.grant(successor, res.Lease)
		case le.stopped:
			n.fail(successor.request, errNoWindow)
		default:
			q.pushFront(successor)
		}
		n.reply(req, response{err: err})
	})
}

// drain prepares a handover to fallback mode, which copies the table to the arbiter. So that no op
// applies after the copy, it waits for the pending proposals and then for a barrier
// (docs/design/protocol.md, section 8; S9).
func (n *node) drain(action authority.Drain) {
	end := n.doneOnce(action)

	barrier := func() {
		if !n.leads() {
			n.after(0, func() { end(errNotLeading) })
			return
		}

		p := &proposal{done: func(_ table.Result, err error) { end(err) }}
		n.server.append(entry{proposal: p})
		n.server.scheduleReplicate()
	}

	n.after(n.sim.lease/2, func() { end(errDeposed) }) // a timeout

	if le := n.lessor; le != nil && le.inflight > 0 {
		le.onDrained = barrier
		return
	}
	barrier()
}
