package sim

import (
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// This file holds the queue in which acquires wait for a name, and the way in which the Raft leader's
// lessor grants them. Fallback mode uses the same queue; see fallback.go.
//
// A client that gets no response sends its acquire again, with the same random attempt ID. The retry
// may find its attempt waiting, proposed, granted or withdrawn, and is not treated as a new request.
//
// The lessor is the part of a Raft leader that serves leases. Labels such as S53 are counterexamples
// in docs/design/protocol-rationale.md.

// waitQueue holds one node's pending acquires for one name, in FIFO order. Only one at a time is
// proposed as an op, so that none overtakes another.
type waitQueue struct {
	proposed *pendingAcquire // the one whose op is in flight, or nil
	waiting  []*pendingAcquire
}

type pendingAcquire struct {
	request *request // the attempt's latest request, which gets the response
	waited  bool     // it could not be granted at once, so its client must confirm the grant by renewing
}

var (
	errHeld      = &leases.HeldError{}
	errDisplaced = &leases.UnavailableError{Reason: "the same attempt was sent again"}
)

func (q *waitQueue) empty() bool { return q.proposed == nil && len(q.waiting) == 0 }

// canPropose reports whether an acquire is waiting and none is in flight.
func (q *waitQueue) canPropose() bool { return q.proposed == nil && len(q.waiting) > 0 }

// startProposal marks the first waiter as proposed and returns it.
func (q *waitQueue) startProposal() *pendingAcquire {
	q.proposed = q.waiting[0]
	q.waiting = q.waiting[1:]
	return q.proposed
}

// pushFront gives an acquire its place back after its op was rejected.
func (q *waitQueue) pushFront(pending *pendingAcquire) {
	q.waiting = append([]*pendingAcquire{pending}, q.waiting...)
}

// withdraw removes an attempt and responds to it, if it is waiting.
func (q *waitQueue) withdraw(n *node, attempt leases.ID) {
	i := q.indexOf(attempt)
	if i < 0 {
		return
	}

	req := q.waiting[i].request
	q.waiting = slices.Delete(q.waiting, i, i+1)
	n.fail(req, req.withdrawnError())
}

// rejectWaiting removes all waiters, and tells their clients to try again.
func (q *waitQueue) rejectWaiting(n *node) {
	for _, pending := range q.waiting {
		n.fail(pending.request, errNoWindow)
	}
	q.waiting = nil
}

// replace gives a retry the position of its attempt's earlier request, which fails. It returns false
// if the attempt is not in the queue (S53).
func (q *waitQueue) replace(n *node, retry *request) bool {
	pending := q.proposed
	if pending == nil || pending.request.attempt != retry.attempt {
		i := q.indexOf(retry.attempt)
		if i < 0 {
			return false
		}
		pending = q.waiting[i]
	}

	n.fail(pending.request, errDisplaced)
	pending.request = retry
	return true
}

// indexOf returns an attempt's position in q.waiting, or -1.
func (q *waitQueue) indexOf(attempt leases.ID) int {
	return slices.IndexFunc(q.waiting, func(pending *pendingAcquire) bool { return pending.request.attempt == attempt })
}

// acquire handles a request for a lease on the Raft leader.
func (le *lessor) acquire(req *request) {
	n := le.node
	q := &le.queues[req.name]

	// The lessor may know the attempt already.
	if slices.Contains(le.withdrawn, req.attempt) {
		n.fail(req, req.withdrawnError())
		return
	}
	if q.replace(n, req) {
		return
	}
	lease := le.find(req.name)
	if lease != nil && le.grantedTo(lease, req) {
		le.repeatGrant(req, lease)
		return
	}

	switch {
	case lease == nil && q.empty():
		q.waiting = append(q.waiting, &pendingAcquire{request: req})
		le.advance(req.name)
	case req.wait:
		q.waiting = append(q.waiting, &pendingAcquire{request: req, waited: true})
	default:
		n.fail(req, errHeld)
	}
}

// grantedTo reports whether lease was granted to req's attempt. The session alone is not enough,
// because two attempts of one client must not share a token (S21). rules.On is always true, except in
// the test that shows why a rule is needed.
func (le *lessor) grantedTo(lease *leases.Lease, req *request) bool {
	otherAttempt := le.node.sim.rules.On(rules.AttemptMatches) && lease.Attempt != req.attempt
	return lease.Session == req.session && !otherAttempt
}

// repeatGrant returns the same token to a retried attempt. It does not extend the lease, because the
// client counts the TTL from its first request (S40). The quorum check keeps a deposed leader from
// answering out of a stale table.
func (le *lessor) repeatGrant(req *request, granted *leases.Lease) {
	le.quorumCheck(func(confirmed bool) {
		lease := le.find(req.name)
		unchanged := lease != nil && lease.Token == granted.Token
		if !confirmed || !unchanged {
			le.node.fail(req, errNoWindow)
			return
		}

		tracked := &le.deadlines[req.name]
		waited := tracked.token == lease.Token && tracked.waited
		le.node.reply(req, response{grant: leases.Grant{Token: lease.Token, Waited: waited}})
	})
}

func (le *lessor) advanceAll() {
	for name := range le.queues {
		le.advance(name)
	}
}

// advance proposes the first waiter's acquire, if the name is free and its TTL is within the
// cluster's current limit (see ceilingState).
func (le *lessor) advance(name int) {
	q := &le.queues[name]
	if !q.canPropose() || le.find(name) != nil {
		return
	}
	if !le.admitTTL(q.waiting[0].request.ttl) {
		return
	}

	req := q.startProposal().request
	le.setProposedTTL(name, req.ttl)

	op := req.acquireOp()
	le.propose(&op, func(res table.Result, err error) { le.finishAcquire(name, res, err) })
}

// finishAcquire handles the result of a proposed acquire.
func (le *lessor) finishAcquire(name int, res table.Result, err error) {
	n := le.node
	q := &le.queues[name]
	pending := q.proposed
	req := pending.request

	q.proposed = nil
	le.clearProposedTTL(name)

	if err != nil {
		n.fail(req, err)
		return
	}

	keepsWaiting := req.wait && !le.stopped && !slices.Contains(le.withdrawn, req.attempt)
	switch {
	case res.Outcome == table.Granted:
		le.grant(pending, res.Lease)
	case res.Outcome == table.Repeated: // an earlier op granted the same attempt
		waited := pending.waited || le.deadlines[name].waited
		n.reply(req, response{grant: leases.Grant{Token: res.Lease.Token, Waited: waited}})
	case res.Outcome == table.Rejected && keepsWaiting:
		pending.waited = true
		q.pushFront(pending)
	default:
		n.fail(req, errHeld)
	}
}

// grant sets a new lease's first deadline and responds. A client that waited may have died since, so
// it gets a short deadline, which keeps it from blocking the name for a whole TTL
// (docs/design/protocol.md, section 3; S45).
func (le *lessor) grant(pending *pendingAcquire, lease *leases.Lease) {
	n := le.node

	ttl := lease.TTL
	if n.sim.rules.On(rules.FirstDeadline) && pending.waited {
		ttl = min(ttl, leases.FirstDeadline)
	}
	le.track(lease, n.deadlineAfter(ttl), pending.waited)

	n.reply(pending.request, response{grant: leases.Grant{Token: lease.Token, Waited: pending.waited}})
}
