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

// delegate drives a delegation.Machine and serves the one delegated name. It has no wait queue,
// because the real delegate uses the lessor's.
type delegate struct {
	n         *node
	machine   *delegation.Machine
	inherited []*leases.Lease
	table     *table.Table  // nil until the domain is granted
	deadline  clock.Instant // of the lease in the table
	pending   *delegation.Request
	wake      Time
	via       int // the node that gets the next request
}

// handover is the message from a delegate to its successors (D5).
type handover struct {
	token  tokens.Token
	leases []*leases.Lease
}

// take requests the domain, unless the node already holds or requests it.
func (n *node) take(from handover) {
	if d := n.delegate; d != nil && d.machine.Err() == nil {
		return
	}
	s := n.s
	ttl := time.Duration(pick(n.rng, s.p.DomainTTLs) * float64(s.lease))
	d := &delegate{n: n, inherited: from.leases, via: n.id}
	d.machine = delegation.New(delegation.Config{
		Domain: leaseNames[domain], TTL: ttl, RenewInterval: s.lease / 4, Owner: leases.Owner{Label: n.name},
		Replaces: from.token, NewID: func() leases.ID { return nonce(n.rng) }, Rules: s.rules,
	})
	n.delegate = d
	d.drive()
}

// drive sends the machine's next request or sets its timer.
func (d *delegate) drive() {
	n, s := d.n, d.n.s
	if d.pending != nil {
		return
	}

	needTokens := false
	if d.table != nil {
		unused, _ := d.table.Unused()
		needTokens = unused < 2
	}

	req, at := d.machine.Next(n.clock(), needTokens)
	switch wake := n.skew.when(at); {
	case req != nil:
		d.pending = req
		d.send(req)
		n.after(s.lease/3, func() {
			if d.pending == req {
				d.receive(req, delegation.Response{Err: leases.ErrUnknownOutcome})
			}
		})
	case d.machine.Err() == nil && wake != d.wake:
		d.wake = wake
		s.at(wake, &n.process, driver, d.drive)
	}
}

var delegationKinds = map[table.Kind]kind{
	table.KindDelegate: grantDomain, table.KindRenew: renew, table.KindReclaim: reclaim, table.KindReserve: reserve,
	table.KindRelease: release,
}

// send passes a request to another node's lessor.
func (d *delegate) send(req *delegation.Request) {
	n, op, to := d.n, req.Op, d.n.s.nodes[d.via]
	r := &request{
		kind: delegationKinds[op.Kind], name: domain, session: op.Session, attempt: op.Attempt, token: op.Token,
		ttl: op.TTL, epoch: op.Epoch, proof: req.Proof,
	}

	generation := n.generation
	r.respond = func(resp response) {
		to.message(n, func() {
			if n.generation == generation {
				d.receive(req, delegation.Response{Grant: resp.grant, Block: resp.block, Err: resp.err})
			}
		})
	}

	n.message(to, func() { to.handle(r) })
}

// message runs deliver on another node. The network may drop, delay and duplicate the message.
func (n *node) message(to *node, deliver func()) {
	s := n.s
	send := func(d time.Duration) {
		s.after(d, &to.process, driver, func() {
			if to.up && s.linked(n, to) {
				deliver()
			}
		})
	}
	if !n.chance(s.p.Lose) {
		send(n.latency())
	}
	if n.chance(s.p.Duplicate) {
		send(time.Duration(n.rng.Int64N(int64(s.p.LateBy))))
	}
}

func (d *delegate) receive(req *delegation.Request, resp delegation.Response) {
	n, s := d.n, d.n.s
	if s.tracing {
		s.trace("%s receives for its domain: %v: %s %s %v", n.name, req.Op.Kind, show(resp.Grant.Token),
			show(resp.Block.First), resp.Err)
	}
	if d.pending == req {
		d.pending = nil
		if resp.Err != nil {
			d.via = n.rng.IntN(len(s.nodes))
		}
	}

	block := d.machine.Handle(req, resp, n.clock())
	if d.table == nil && d.machine.Ref().Token != 0 {
		d.table = table.NewDomain(s.rules, d.machine.Ref(), d.inherited)
		s.counts.Delegations++
		if len(d.inherited) > 0 {
			s.counts.Inherited++
			d.deadline = n.clock().Add(leases.AddDrift(d.inherited[0].TTL))
		}
	}
	if block.Count > 0 {
		block.Count = min(block.Count, 2) // the rest is wasted, so that blocks run out often
		d.table.AddBlock(block)
	}

	d.drive()
}

// handleDelegated serves a request for the delegated name. The first node asked takes the domain.
func (n *node) handleDelegated(r *request) {
	d := n.delegate
	if d != nil && d.table != nil {
		if resp := d.serve(r); resp.err != errNoWindow {
			n.reply(r, resp)
			d.drive()
			return
		}
	}
	if !n.s.rules.On(rules.DomainNames) && n.chance(0.5) {
		n.handleReplicated(r)
		return
	}
	if r.kind == acquire {
		n.take(handover{})
	}

	n.reply(r, response{err: errNoWindow})
}

// held returns the lease in the table, after expiring it if it is overdue.
func (d *delegate) held() *leases.Lease {
	l, ok := d.table.Get(leaseNames[delegated])
	if ok && !d.n.clock().Before(d.deadline) {
		d.table.Apply(table.Op{Kind: table.KindExpire, Epoch: d.table.Epoch(), Name: l.Name, Token: l.Token})
		return nil
	}
	return l
}

func (d *delegate) serve(r *request) response {
	now := d.n.clock()
	l := d.held()
	op := table.Op{
		Epoch: d.table.Epoch(), Name: leaseNames[delegated], Session: r.session, Attempt: r.attempt, Token: r.token,
	}

	holds := l != nil && l.Token == r.token && l.Session == r.session
	if r.kind == acquire || r.kind == renew && holds {
		op.TTL = r.ttl
	}
	if d.machine.Covers(now, op.TTL) != nil {
		return response{err: errNoWindow}
	}

	switch r.kind {
	case acquire:
		op.Kind = table.KindAcquire
		switch res := d.table.Apply(op); res.Outcome {
		case table.Granted:
			d.n.s.counts.DelegatedGrants++
			d.deadline = now.Add(leases.AddDrift(r.ttl))
			fallthrough
		case table.Repeated:
			return response{grant: leases.Grant{Token: res.Lease.Token}}
		}
		return response{err: errHeld}
	case renew, reclaim:
		if !holds {
			return response{err: &leases.NotHeldError{Name: op.Name, Token: op.Token}}
		}
		d.deadline = now.Add(leases.AddDrift(l.TTL))
	case withdraw:
		op.Kind = table.KindWithdraw
		d.table.Apply(op)
	default:
		op.Kind = table.KindRelease
		d.table.Apply(op)
	}
	return response{}
}

// delegate returns the node that currently considers itself the delegate, or nil.
func (s *Sim) delegate() *delegate {
	for _, n := range s.nodes {
		if d := n.delegate; n.up && n.pausedUntil[driver] <= s.now && d != nil && d.machine.Held() {
			return d
		}
	}
	return nil
}

// releaseIfIdle releases the domain if the machine allows it (D4).
func (d *delegate) releaseIfIdle() {
	d.held()
	if req := d.machine.Release(d.table.Len()); req != nil {
		d.send(req)
	}
}

// handOver stops the delegate and sends its leases to the successors (D5).
func (d *delegate) handOver(successors ...*node) {
	d.machine.Stop()
	h := handover{token: d.machine.Ref().Token}
	if l := d.held(); l != nil {
		h.leases = append(h.leases, l)
	}
	for _, to := range successors {
		d.n.message(to, func() { to.take(h) })
	}
}

// delegationOp returns the op for a grantDomain or reserve request.
func delegationOp(r *request) table.Op {
	op := table.Op{Kind: table.KindReserve, Name: leaseNames[r.name], Session: r.session, Token: r.token, Count: 2}
	if r.kind == grantDomain {
		op.Kind = table.KindDelegate
		op.Attempt = r.attempt
		op.TTL = r.ttl
	}
	return op
}

func delegationResponse(r *request, res table.Result, err error) response {
	switch {
	case err != nil:
		return response{err: err}
	case res.Outcome == table.Reserved:
		return response{block: res.Block}
	case res.Outcome == table.Granted || res.Outcome == table.Transferred || res.Outcome == table.Repeated:
		return response{grant: leases.Grant{Token: res.Lease.Token}, block: res.Block}
	}
	return response{err: &leases.NotHeldError{Name: leaseNames[r.name], Token: r.token}}
}

// delegation proposes a grantDomain or reserve request on the leader.
func (le *lessor) delegation(r *request) {
	if r.kind == grantDomain && !le.allows(r.ttl) {
		le.n.reply(r, response{err: errNoWindow})
		return
	}

	op := delegationOp(r)
	le.domainTTLs = append(le.domainTTLs, r.ttl)
	le.propose(&op, func(res table.Result, err error) {
		le.domainTTLs = le.domainTTLs[1:]
		if err == nil && (res.Outcome == table.Granted || res.Outcome == table.Transferred) {
			le.track(res.Lease, le.n.clock().Add(leases.AddDrift(r.ttl)), false)
		}
		le.n.reply(r, delegationResponse(r, res, err))
	})
}
