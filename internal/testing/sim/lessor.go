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

// lessor serves requests on a Raft leader while its window is open (W2 to W8). It is a minimal
// model of the real lessor, which uses goroutines and timers and so cannot run here.
type lessor struct {
	n         *node
	v         *server
	term      uint64
	opened    clock.Instant // when the term's first window opened
	stopped   bool          // the window closed or the term ended
	inflight  int           // proposals without a result
	onDrained func()        // if not nil, called when inflight reaches 0

	unacknowledged []func(error) // results that wait for mayAcknowledge

	deadlines [names]leaseDeadline
	queues    [names]waitQueue
	withdrawn []leases.ID // attempt IDs

	// TTL ceiling state (W5).
	wantedTTL     time.Duration   // TTL that is waiting for a higher ceiling, or 0
	limit         time.Duration   // longest TTL accepted while lowering the ceiling, or 0
	slackSince    Time            // when the ceiling became higher than needed, or 0
	proposedTTLMs [names]int      // TTL of each name's in-flight proposal
	domainTTLs    []time.Duration // the same for the domain, which has no queue
}

// leaseDeadline is the leader's unreplicated state for a lease.
type leaseDeadline struct {
	token    tokens.Token
	deadline clock.Instant
	waited   bool // granted from the queue and not renewed yet
	expiring bool
}

// serveWindow starts a lessor when the window opens and stops it when the window closes.
func (n *node) serveWindow() {
	left, by := n.window()
	if by == authority.ByUnanimity && !n.unanimous {
		n.s.counts.Unanimous++
		if n.root.Owner.Term < n.server.term {
			n.s.counts.InheritedWindows++
		}
	}

	n.unanimous = by == authority.ByUnanimity
	t := n.lessor
	if t != nil && !t.stopped {
		if t.keepServing(left > 0) {
			t.acknowledge()
			t.advanceAll()
			return
		}
		t.stop()
		t.acknowledge()
	}

	// After a window reopens, serving waits until the earlier proposals are applied (S59).
	applying := n.s.rules.On(rules.WindowAgain) && t != nil && t.unfinished()
	if left > 0 && !applying {
		if v := n.server; n.machine.MayAcknowledge(n.clock(), v.term, n.machine.Opened(v.term), v.voters()) {
			n.lessor = newLessor(n, v)
		}
	}
}

// keepServing reports whether the lessor should continue. It outlives its term or window only if
// the corresponding rule is disabled.
func (le *lessor) keepServing(open bool) bool {
	v := le.n.server
	on := le.n.s.rules.On
	switch {
	case v != le.v || !v.isLeader:
		return false
	case !open:
		return !on(rules.WindowPropose)
	case on(rules.WindowTerm) && le.term != v.term, le.opened != le.n.machine.Opened(v.term):
		return false
	}
	le.term = v.term
	return true
}

// unfinished reports whether proposals may still apply in this term. The next lessor must wait.
func (le *lessor) unfinished() bool {
	v := le.n.server
	return le.inflight > 0 && le.v == v && v.isLeader && le.term == v.term
}

// newLessor assumes that every lease in the table has just been renewed (W4).
func newLessor(n *node, v *server) *lessor {
	t := &lessor{n: n, v: v, term: v.term, opened: n.machine.Opened(v.term)}
	now := n.clock()
	for l := range v.table.All() {
		deadline := n.machine.Deadline(now, l.TTL)
		if !n.s.rules.On(rules.NewTermDeadlines) {
			deadline = now
		}
		t.track(l, deadline, false)
	}
	if n.s.tracing {
		left, by := n.window()
		n.s.trace("%s serves in term %d, epoch %d: a window of %v by %s", n.name, v.term, v.table.Epoch(), left, by)
	}
	return t
}

// stop rejects all queued requests, so that none is proposed without a window (S39).
func (le *lessor) stop() {
	le.stopped = true
	if le.n.s.tracing {
		le.n.s.trace("%s stops serving in term %d", le.n.name, le.term)
	}
	for i := range le.queues {
		q := &le.queues[i]
		for _, c := range q.waiting {
			le.n.reply(c.request, response{err: errNoWindow})
		}
		q.waiting = nil
	}
}

var errNoWindow = &leases.UnavailableError{Reason: "no window"}

// open reports whether the lessor may grant and renew now.
func (le *lessor) open() bool {
	left, _ := le.n.window()
	return left > 0 && le.n.lessor == le && !le.stopped
}

// track sets a lease's deadline and schedules its expiry.
func (le *lessor) track(l *leases.Lease, deadline clock.Instant, waited bool) {
	name := nameIndex(l.Name)
	le.deadlines[name] = leaseDeadline{token: l.Token, deadline: deadline, waited: waited}
	le.expireAt(name, l.Token, deadline)
}

func (le *lessor) expireAt(name int, token tokens.Token, at clock.Instant) {
	n := le.n
	n.s.at(n.skew.when(at), &n.process, driver, func() { le.expire(name, token) })
}

// expire proposes the expiry of a lease whose deadline has passed (W4).
func (le *lessor) expire(name int, token tokens.Token) {
	n := le.n
	w := &le.deadlines[name]
	switch {
	case n.lessor != le || le.stopped || w.token != token || w.expiring:
		return
	case n.clock().Before(w.deadline):
		le.expireAt(name, token, w.deadline)
		return
	}

	w.expiring = true
	if n.s.tracing {
		n.s.trace("%s decides to expire %s with token %s", n.name, leaseNames[name], show(token))
	}

	le.propose(&table.Op{Kind: table.KindExpire, Name: leaseNames[name], Token: token},
		func(res table.Result, err error) {
			if w := &le.deadlines[name]; err != nil && w.token == token {
				w.expiring = false
				le.expireAt(name, token, n.clock().Add(retryDelay))
			}
		})
}

const retryDelay = 100 * time.Millisecond

// propose submits op in the current epoch, and retries if an epoch bump overtakes it.
func (le *lessor) propose(op *table.Op, done func(table.Result, error)) {
	n := le.n
	op.Epoch = le.v.table.Epoch()
	le.inflight++
	le.v.propose(op, le.term, batch, le.precondition(), le.afterCheck(func(res table.Result, err error) {
		le.inflight--
		switch {
		case err == nil && res.Outcome == table.StaleEpoch && n.lessor == le && !le.stopped:
			again := *op
			le.propose(&again, done)
			return
		case err == nil && res.Outcome == table.StaleEpoch:
			err = errNoWindow
		}
		if err == nil && (res.Outcome == table.Freed || res.Outcome == table.Transferred) {
			le.forget(res.End.Name, res.End.Token)
		}
		done(res, err)
		if le.inflight == 0 && le.onDrained != nil {
			le.onDrained()
		}
		if n.lessor == le && !le.stopped {
			le.advanceAll()
		}
	}))
}

// precondition returns a check that the window is still open when an op reaches the log (W2).
func (le *lessor) precondition() func() error {
	if !le.n.s.rules.On(rules.WindowPropose) {
		return nil
	}
	return func() error {
		if left, _ := le.n.window(); left <= 0 {
			return errNoWindow
		}
		return nil
	}
}

func (le *lessor) forget(name string, token tokens.Token) {
	if w := &le.deadlines[nameIndex(name)]; w.token == token {
		*w = leaseDeadline{}
	}
}

// appliedForeign handles an op proposed by an earlier leader. A lessor that started with a
// caught-up table never sees one (S6).
func (n *node) appliedForeign(v *server, res table.Result) {
	t := n.lessor
	if t == nil || t.v != v {
		return
	}
	switch res.Outcome {
	case table.Granted, table.Transferred:
		t.track(res.Lease, n.clock().Add(leases.AddDrift(res.Lease.TTL)), false)
	case table.Freed:
		t.forget(res.End.Name, res.End.Token)
	}
}

func (le *lessor) handle(r *request) {
	switch r.kind {
	case acquire:
		le.acquire(r)
	case renew:
		le.renew(r)
	case reclaim:
		le.n.reply(r, response{err: errNoGrace})
	case release:
		le.finish(r, table.Op{Kind: table.KindRelease, Token: r.token})
	case withdraw:
		le.withdraw(r)
	case transfer:
		le.transfer(r)
	case grantDomain, reserve:
		le.delegation(r)
	}
}

var errNoGrace = &leases.UnavailableError{Reason: "no grace period"}

// find returns the lease of a name, or nil.
func (le *lessor) find(name int) *leases.Lease {
	l, _ := le.v.table.Get(leaseNames[name])
	return l
}

// renew extends a deadline in memory, without writing to the log (W3).
func (le *lessor) renew(r *request) {
	if le.tryRenew(r) {
		le.n.reply(r, response{})
		return
	}

	le.quorumCheck(func(ok bool) { // only the current leader may reject a renewal (V1)
		switch {
		case !ok:
			le.n.reply(r, response{err: errNoWindow})
		case le.tryRenew(r):
			le.n.reply(r, response{})
		default:
			le.n.reply(r, response{err: &leases.NotHeldError{Name: leaseNames[r.name], Token: r.token}})
		}
	})
}

func (le *lessor) tryRenew(r *request) bool {
	l := le.find(r.name)
	w := &le.deadlines[r.name]
	now := le.n.clock()
	if l == nil || l.Token != r.token || l.Session != r.session || l.Broken || w.token != r.token || w.expiring ||
		!now.Before(w.deadline) {
		return false
	}
	w.deadline = max(w.deadline, now.Add(leases.AddDrift(l.TTL)))
	w.waited = false
	return true
}

// finish handles a release or withdrawal, which succeeds even if the lease does not exist.
func (le *lessor) finish(r *request, op table.Op) {
	op.Name = leaseNames[r.name]
	op.Session = r.session
	le.propose(&op, func(_ table.Result, err error) { le.n.reply(r, response{err: err}) })
}

func (le *lessor) withdraw(r *request) {
	le.withdrawn = append(le.withdrawn, r.attempt)
	le.queues[r.name].drop(le.n, r.attempt)
	le.finish(r, table.Op{Kind: table.KindWithdraw, Attempt: r.attempt})
}

// transfer passes the lease to the first waiter, or releases it if there is none (W8).
func (le *lessor) transfer(r *request) {
	q := &le.queues[r.name]
	l := le.find(r.name)
	if q.proposed != nil || l == nil || l.Token != r.token || l.Session != r.session || len(q.waiting) == 0 {
		le.finish(r, table.Op{Kind: table.KindRelease, Token: r.token})
		return
	}

	successor := q.waiting[0]
	if !le.allows(successor.request.ttl) {
		le.finish(r, table.Op{Kind: table.KindRelease, Token: r.token})
		return
	}

	q.waiting = q.waiting[1:]
	q.proposed = successor
	h := successor.request
	le.proposedTTLMs[r.name] = int(h.ttl / time.Millisecond)
	le.propose(&table.Op{
		Kind: table.KindTransfer, Name: leaseNames[r.name], Session: r.session, Token: r.token,
		Successor: h.session, Attempt: h.attempt, TTL: h.ttl,
	}, func(res table.Result, err error) {
		q.proposed = nil
		le.proposedTTLMs[r.name] = 0
		switch {
		case err == nil && res.Outcome == table.Transferred:
			le.grant(successor, res.Lease)
		case le.stopped || err != nil:
			le.n.reply(successor.request, response{err: errNoWindow})
		default:
			q.waiting = append([]*pendingAcquire{successor}, q.waiting...)
		}
		le.n.reply(r, response{err: err})
	})
}

// drain waits for pending proposals and then for a barrier (section 8, S9).
func (n *node) drain(a authority.Drain) {
	done := false
	end := func(err error) {
		if !done {
			done = true
			n.done(a, err)
		}
	}

	barrier := func() {
		v := n.server
		if v == nil || !v.isLeader {
			n.after(0, func() { end(errNotLeading) })
			return
		}
		v.append(entry{proposal: &proposal{func(_ table.Result, err error) { end(err) }}})
		v.scheduleReplicate()
	}

	n.after(n.s.lease/2, func() { end(errDeposed) })
	if t := n.lessor; t != nil && t.inflight > 0 {
		t.onDrained = barrier
		return
	}

	barrier()
}
