package sim

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// waitQueue holds the pending acquires for one name in FIFO order. At most one is proposed.
type waitQueue struct {
	proposed *pendingAcquire
	waiting  []*pendingAcquire
}

type pendingAcquire struct {
	request *request
	waited  bool
}

// drop removes a withdrawn attempt from the queue and responds to it.
func (q *waitQueue) drop(n *node, attempt leases.ID) {
	if c := q.remove(attempt); c != nil {
		n.reply(c.request, response{err: withdrawnError(c.request)})
	}
}

// remove removes and returns the waiting request for attempt, or returns nil.
func (q *waitQueue) remove(attempt leases.ID) *pendingAcquire {
	for i, c := range q.waiting {
		if c.request.attempt == attempt {
			q.waiting = append(q.waiting[:i:i], q.waiting[i+1:]...)
			return c
		}
	}
	return nil
}

func (le *lessor) acquire(r *request) {
	n := le.n
	q := &le.queues[r.name]
	l := le.find(r.name)
	c := &pendingAcquire{request: r}
	switch {
	case slices.Contains(le.withdrawn, r.attempt):
		n.reply(r, response{err: withdrawnError(r)})
	case q.replace(n, r):
	case l != nil && le.grantedTo(l, r):
		le.repeat(r, l)
	case l == nil && q.proposed == nil && len(q.waiting) == 0:
		q.waiting = append(q.waiting, c)
		le.advance(r.name)
	case r.wait:
		c.waited = true
		q.waiting = append(q.waiting, c)
	default:
		n.reply(r, response{err: errHeld})
	}
}

var errHeld = &leases.HeldError{}

func withdrawnError(r *request) error {
	return &leases.NotHeldError{Name: leaseNames[r.name], Reason: leases.ReasonWithdrawn}
}

// replace gives a retry the position of its attempt's earlier request, if there is one (S53).
func (q *waitQueue) replace(n *node, r *request) bool {
	replace := func(c *pendingAcquire) bool {
		if c == nil || c.request.attempt != r.attempt {
			return false
		}
		n.reply(c.request, response{err: errDisplaced})
		c.request = r
		return true
	}
	if replace(q.proposed) {
		return true
	}
	return slices.ContainsFunc(q.waiting, replace)
}

var errDisplaced = &leases.UnavailableError{Reason: "the same attempt was sent again"}

// grantedTo reports whether l was granted to r's attempt. No other gets the same token (S21).
func (le *lessor) grantedTo(l *leases.Lease, r *request) bool {
	otherAttempt := le.n.s.rules.On(rules.AttemptMatches) && l.Attempt != r.attempt
	return l.Session == r.session && !otherAttempt
}

// repeat returns the same token to a retried attempt, without extending the lease (S40).
func (le *lessor) repeat(r *request, found *leases.Lease) {
	le.quorumCheck(func(ok bool) {
		l := le.find(r.name)
		if !ok || l == nil || l.Token != found.Token {
			le.n.reply(r, response{err: errNoWindow})
			return
		}
		w := &le.deadlines[r.name]
		le.n.reply(r, response{grant: leases.Grant{Token: l.Token, Waited: w.token == l.Token && w.waited}})
	})
}

// quorumCheck confirms that this node is still the leader.
func (le *lessor) quorumCheck(done func(ok bool)) {
	n := le.n
	if !n.s.rules.On(rules.QuorumCheck) {
		done(true)
		return
	}
	n.after(2*n.latency(), func() { done(le.v.hasQuorum(le.term) && le.open()) })
}

func (le *lessor) advanceAll() {
	for i := range le.queues {
		if len(le.queues[i].waiting) > 0 {
			le.advance(i)
		}
	}
}

// advance proposes the head of the queue if the name is free.
func (le *lessor) advance(name int) {
	q := &le.queues[name]
	for q.proposed == nil && len(q.waiting) > 0 && le.find(name) == nil {
		c := q.waiting[0]
		if !le.allows(c.request.ttl) {
			return
		}
		q.waiting = q.waiting[1:]
		q.proposed = c
		r := c.request
		le.proposedTTLMs[name] = int(r.ttl / time.Millisecond)
		le.propose(&table.Op{
			Kind: table.KindAcquire, Name: leaseNames[name], Session: r.session, Attempt: r.attempt, TTL: r.ttl,
		}, func(res table.Result, err error) { le.granted(q, name, res, err) })
	}
}

// granted handles the result of a proposed acquire.
func (le *lessor) granted(q *waitQueue, name int, res table.Result, err error) {
	c := q.proposed
	q.proposed = nil
	le.proposedTTLMs[name] = 0
	switch {
	case err != nil:
		le.n.reply(c.request, response{err: err})
	case res.Outcome == table.Granted:
		le.grant(c, res.Lease)
	case res.Outcome == table.Repeated:
		w := &le.deadlines[name]
		le.n.reply(c.request, response{grant: leases.Grant{Token: res.Lease.Token, Waited: c.waited || w.waited}})
	case res.Outcome == table.Rejected && c.request.wait && !le.stopped &&
		!slices.Contains(le.withdrawn, c.request.attempt):
		c.waited = true
		q.waiting = append([]*pendingAcquire{c}, q.waiting...) // back to the front
	default:
		le.n.reply(c.request, response{err: errHeld})
	}
}

// grant sets a new lease's first deadline and responds (section 3, S45).
func (le *lessor) grant(c *pendingAcquire, l *leases.Lease) {
	ttl := l.TTL
	if le.n.s.rules.On(rules.FirstDeadline) && c.waited {
		ttl = min(ttl, leases.FirstDeadline)
	}
	le.track(l, le.n.clock().Add(leases.AddDrift(ttl)), c.waited)
	le.n.reply(c.request, response{grant: leases.Grant{Token: l.Token, Waited: c.waited}})
}
