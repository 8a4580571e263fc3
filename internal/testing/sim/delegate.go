package sim

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/delegation"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// delegate grants leases from one node's memory, without Raft or the arbiter
// (docs/design/protocol.md, section 9, which also has the rules D1 to D6).
//
// A name such as "@d/x" belongs to the domain "@d". The domain is an ordinary lease that a node holds,
// like a client. That node is the delegate. It may grant a name in the domain for as long as its own
// lease outlasts the grant, and takes the tokens from blocks that it reserves from the cluster.
//
// The production delegation.Machine acquires and renews the domain. This type sends its requests and
// serves the run's one delegated name. It has no wait queue, because the real delegate uses the
// lessor's, which waitqueue.go models.
type delegate struct {
	node      *node
	machine   *delegation.Machine
	inherited []*leases.Lease // from the previous delegate; served once the domain is granted

	table    *table.Table  // the leases in the domain; nil until the domain is granted
	deadline clock.Instant // of the lease in the table, if there is one

	pending *delegation.Request // the request that awaits a response, or nil
	via     int                 // index of the node that gets the next request
	wake    Time                // when the latest timer fires
}

// tokensPerBlock is how many tokens of a block the delegate uses. It wastes the rest, so that blocks
// run out often.
const tokensPerBlock = 2

// domainHandover is the message with which a delegate that stops passes its domain on (D5).
type domainHandover struct {
	token  tokens.Token // of the delegate's own lease, which the successor replaces
	leases []*leases.Lease
}

// takeDomain requests the domain, unless the node already holds or requests it. Without a
// predecessor, from is the zero value.
func (n *node) takeDomain(from domainHandover) {
	if d := n.delegate; d != nil && d.machine.Err() == nil {
		return
	}

	s := n.sim
	machine := delegation.New(delegation.Config{
		Domain:        leaseNames[domain],
		TTL:           s.inLeases(pick(n.rng, s.profile.DomainTTLs)),
		RenewInterval: s.lease / 4,
		Owner:         leases.Owner{Label: n.name},
		Replaces:      from.token,
		NewID:         func() leases.ID { return nonce(n.rng) },
		Rules:         s.rules,
	})

	n.delegate = &delegate{node: n, machine: machine, inherited: from.leases, via: n.id}
	n.delegate.drive()
}

// drive sends the machine's next request or sets its timer.
func (d *delegate) drive() {
	if d.pending != nil {
		return
	}

	n := d.node
	req, wake := d.machine.Next(n.clock(), d.needsTokens())
	if req == nil {
		d.setTimer(n.skew.when(wake))
		return
	}

	d.pending = req
	d.send(req)
	n.after(n.sim.lease/3, func() { // a timeout
		if d.pending == req {
			d.receive(req, delegation.Response{Err: leases.ErrUnknownOutcome})
		}
	})
}

func (d *delegate) needsTokens() bool {
	if d.table == nil {
		return false
	}

	unused, _ := d.table.Unused()
	return unused < tokensPerBlock
}

// setTimer schedules drive, unless the delegation has ended or that timer is already set.
func (d *delegate) setTimer(at Time) {
	if d.machine.Err() == nil && at != d.wake {
		d.wake = at
		d.node.at(at, d.drive)
	}
}

// delegationKinds maps the ops that the machine asks for to the simulator's requests.
var delegationKinds = map[table.Kind]requestKind{
	table.KindDelegate: grantDomain,
	table.KindRenew:    renew,
	table.KindReclaim:  reclaim,
	table.KindReserve:  reserve,
	table.KindRelease:  release,
}

// send passes a request about the domain to a node, which may be the delegate's own.
func (d *delegate) send(req *delegation.Request) {
	n := d.node
	to := n.sim.nodes[d.via]

	generation := n.generation
	respond := func(resp response) {
		to.message(n, func() {
			if n.generation == generation { // the node has not crashed since
				d.receive(req, delegation.Response{Grant: resp.grant, Block: resp.block, Err: resp.err})
			}
		})
	}

	msg := &request{
		kind:    delegationKinds[req.Op.Kind],
		respond: respond,
		name:    domain,
		session: req.Op.Session,
		attempt: req.Op.Attempt,
		token:   req.Op.Token,
		proof:   req.Proof,
		ttl:     req.Op.TTL,
		epoch:   req.Op.Epoch,
	}
	n.message(to, func() { to.handle(msg) })
}

// message runs deliver on another node. The network may drop, delay and duplicate the message.
func (n *node) message(to *node, deliver func()) {
	s := n.sim
	sendAfter := func(delay time.Duration) {
		to.after(delay, func() {
			if to.up && s.linked(n, to) {
				deliver()
			}
		})
	}

	if !n.chance(s.profile.Lose) {
		sendAfter(n.latency())
	}
	if n.chance(s.profile.Duplicate) {
		sendAfter(n.longDelay())
	}
}

// receive passes a response to the machine. It may be late or a duplicate.
func (d *delegate) receive(req *delegation.Request, resp delegation.Response) {
	n := d.node
	s := n.sim
	if s.tracing {
		s.trace("%s receives for its domain: %v: %s %s %v",
			n.name, req.Op.Kind, formatToken(resp.Grant.Token), formatToken(resp.Block.First), resp.Err)
	}

	if d.pending == req {
		d.pending = nil
		if resp.Err != nil {
			d.via = n.rng.IntN(len(s.nodes))
		}
	}

	block := d.machine.Handle(req, resp, n.clock())

	// The machine has a token once it holds the domain. A response may also bring a block of tokens.
	domainGranted := d.machine.Ref().Token != 0
	if domainGranted && d.table == nil {
		d.startServing()
	}
	if block.Count > 0 {
		block.Count = min(block.Count, tokensPerBlock)
		d.table.AddBlock(block)
	}

	d.drive()
}

// startServing creates the table. An inherited lease gets a full TTL, because its deadline is unknown.
func (d *delegate) startServing() {
	s := d.node.sim

	d.table = table.NewDomain(s.rules, d.machine.Ref(), d.inherited)
	s.counts.Delegations++

	if len(d.inherited) > 0 {
		s.counts.Inherited++
		d.deadline = d.node.deadlineAfter(d.inherited[0].TTL)
	}
}

// handleDelegated serves a client's request for the delegated name. A node that cannot serve an
// acquire tries to become the delegate, so that the client's retry may succeed.
func (n *node) handleDelegated(req *request) {
	if d := n.delegate; d != nil && d.table != nil {
		if resp, ok := d.serve(req); ok {
			n.reply(req, resp)
			d.drive()
			return
		}
	}

	// Only the delegate may serve the name (D1). rules.On is always true, except in the test that
	// turns this rule off to show what then breaks.
	if !n.sim.rules.On(rules.DomainNames) && n.chance(0.5) {
		n.handleReplicated(req)
		return
	}

	if req.kind == acquire {
		n.takeDomain(domainHandover{})
	}
	n.fail(req, errNoWindow)
}

// currentLease returns the lease in the table, or nil. The delegate has no timer for expiry, so this
// also removes a lease that is overdue.
func (d *delegate) currentLease() *leases.Lease {
	lease, ok := d.table.Get(leaseNames[delegated])
	if ok && !d.node.clock().Before(d.deadline) {
		d.table.Apply(table.Op{Kind: table.KindExpire, Epoch: d.table.Epoch(), Name: lease.Name, Token: lease.Token})
		return nil
	}
	return lease
}

// serve applies a client's request to the table. It returns false if the delegate's own lease does
// not last long enough for that.
func (d *delegate) serve(req *request) (response, bool) {
	lease := d.currentLease()
	fromHolder := req.fromHolderOf(lease)
	op := table.Op{
		Epoch:   d.table.Epoch(),
		Name:    leaseNames[delegated],
		Session: req.session,
		Attempt: req.attempt,
		Token:   req.token,
	}

	// A grant or renewal must end before the delegate's own lease does. Any other response needs that
	// lease only to be valid now (D2).
	renews := req.kind == renew && fromHolder
	if req.kind == acquire || renews {
		op.TTL = req.ttl
	}
	if err := d.machine.Covers(d.node.clock(), op.TTL); err != nil {
		return response{}, false
	}

	switch req.kind {
	case acquire:
		op.Kind = table.KindAcquire
		return d.acquire(op), true
	case renew, reclaim:
		if !fromHolder {
			return response{err: req.notHeldError()}, true
		}
		d.deadline = d.node.deadlineAfter(lease.TTL)
	case withdraw:
		op.Kind = table.KindWithdraw
		d.table.Apply(op)
	default: // without a queue, a transfer is a release
		op.Kind = table.KindRelease
		d.table.Apply(op)
	}
	return response{}, true
}

func (d *delegate) acquire(op table.Op) response {
	res := d.table.Apply(op)
	if res.Outcome != table.Granted && res.Outcome != table.Repeated {
		return response{err: errHeld}
	}

	// A retry gets the same token, but no more time.
	if res.Outcome == table.Granted {
		d.node.sim.counts.DelegatedGrants++
		d.deadline = d.node.deadlineAfter(op.TTL)
	}
	return response{grant: leases.Grant{Token: res.Lease.Token}}
}

// delegate returns the first active node's delegate that considers the domain its own, or nil.
func (s *Sim) delegate() *delegate {
	for _, n := range s.nodes {
		if d := n.delegate; n.active() && d != nil && d.machine.Held() {
			return d
		}
	}
	return nil
}

// releaseIfIdle releases the domain if the machine allows it, which needs an empty table (D4).
func (d *delegate) releaseIfIdle() {
	d.currentLease() // removes an overdue lease
	if req := d.machine.Release(d.table.Len()); req != nil {
		d.send(req)
	}
}

// handOver stops the delegate and sends its leases to the successors, which compete for the
// domain (D5).
func (d *delegate) handOver(successors ...*node) {
	d.machine.Stop()

	handover := domainHandover{token: d.machine.Ref().Token}
	if lease := d.currentLease(); lease != nil {
		handover.leases = append(handover.leases, lease)
	}

	for _, successor := range successors {
		d.node.message(successor, func() { successor.takeDomain(handover) })
	}
}

// The rest of this file is the other side: how the cluster serves a delegate's requests.

// delegationOp returns the op for a grantDomain or reserve request.
func delegationOp(req *request) table.Op {
	op := holderOp(table.KindReserve, req)
	op.Count = tokensPerBlock

	if req.kind == grantDomain {
		op.Kind = table.KindDelegate
		op.Attempt = req.attempt
		op.TTL = req.ttl
	}
	return op
}

// delegationResponse returns the response for the result of a delegationOp.
func delegationResponse(req *request, res table.Result, err error) response {
	if err != nil {
		return response{err: err}
	}

	switch res.Outcome {
	case table.Reserved:
		return response{block: res.Block}
	case table.Granted, table.Transferred, table.Repeated:
		return response{grant: leases.Grant{Token: res.Lease.Token}, block: res.Block}
	default:
		return response{err: req.notHeldError()}
	}
}

// handleDelegation proposes a grantDomain or reserve request on the Raft leader.
func (le *lessor) handleDelegation(req *request) {
	n := le.node
	if req.kind == grantDomain && !le.admitTTL(req.ttl) {
		n.fail(req, errNoWindow)
		return
	}

	op := delegationOp(req)
	le.domainTTLs = append(le.domainTTLs, req.ttl)
	le.propose(&op, func(res table.Result, err error) {
		le.domainTTLs = le.domainTTLs[1:]

		newLease := res.Outcome == table.Granted || res.Outcome == table.Transferred
		if err == nil && newLease {
			le.track(res.Lease, n.deadlineAfter(req.ttl), notWaited)
		}
		n.reply(req, delegationResponse(req, res, err))
	})
}
