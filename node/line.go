package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
)

// waitQueue holds the pending acquires for one name in FIFO order. At most one is in flight.
type line struct {
	proposed *claim
	waiting  []*claim
	resting  bool // waiting for retryDelay before the next proposal
}

// pendingAcquire is an acquire request that has no response yet.
type claim struct {
	leases.AcquireRequest
	request
	turn   uint64        // arrival order within this lessor
	waited bool          // it has been queued
	since  clock.Instant // when it was first queued
	until  clock.Instant // when its wait ends, unless Wait is leases.Forever
	told   int           // the queue position last sent to the session
}

// newAcquire creates a pending acquire. done must not block.
func (s *session) claim(c leases.AcquireRequest, done func(leases.Grant, error)) *claim {
	asked := &claim{AcquireRequest: c, request: request{session: s, done: done}}
	if c.Wait != leases.Forever {
		asked.until = s.tenure.clock.Now().Add(c.Wait)
	}
	return asked
}

type answered struct {
	grant leases.Grant
	err   error
}

// acquire blocks until the request is granted or rejected, its wait times out, or ctx ends.
func (t *tenure) acquire(ctx context.Context, s *session, c leases.AcquireRequest) (leases.Grant, error) {
	if err := c.Validate(); err != nil {
		return leases.Grant{}, err
	}
	answer := make(chan answered, 1)
	asked := s.claim(c, func(g leases.Grant, err error) { answer <- answered{g, err} })
	if err := t.admissible(ctx, asked); err != nil {
		return leases.Grant{}, err
	}
	if err := t.start(asked); err != nil {
		return leases.Grant{}, err
	}
	select {
	case a := <-answer:
		return a.grant, a.err
	case <-ctx.Done():
		t.mu.Lock()
		t.leave(asked)
		asked.reply(leases.Grant{}, unknown(ctx)) // no-op if it just completed
		t.mu.Unlock()
		a := <-answer
		return a.grant, a.err
	}
}

// precheck runs the checks that may block before a request is admitted.
func (t *tenure) admissible(ctx context.Context, c *claim) error {
	if t.allow == nil && c.Wait > 0 {
		return nil
	}
	ctx, done := c.session.bound(ctx)
	defer done()
	if t.allow != nil {
		if err := t.allow(ctx, c.TTL); err != nil {
			return err
		}
	}
	if c.Wait > 0 {
		return nil
	}
	return t.certainlyFree(ctx, c)
}

// start admits a request. If it returns nil, the request gets a response no later than the end of
// its session.
func (t *tenure) start(c *claim) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if err := t.admit(&c.request, c); err != nil {
		return err
	}
	if t.may != nil && !t.may(c.TTL) { // recheck under mu: the ceiling may have been lowered (W5)
		c.forget()
		return &leases.UnavailableError{Reason: "the TTL ceiling was just lowered; try again"}
	}
	if err := t.enter(c); err != nil {
		c.forget()
		return err
	}
	return nil
}

// failIfTaken rejects a non-waiting request once it has confirmed that the name is taken.
func (t *tenure) certainlyFree(ctx context.Context, c *claim) error {
	if !t.takenNow(c) {
		return nil
	}
	if err := t.replicator.certain(ctx, c.Name); err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.taken(c) {
		return nil
	}
	return t.heldBy(c.Name)
}

func (t *tenure) takenNow(c *claim) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.taken(c)
}

// taken reports whether c would have to wait. The caller must hold mu.
func (t *tenure) taken(c *claim) bool {
	l := t.find(c.Name)
	if l != nil {
		return !held(l, c)
	}
	q := t.lines[c.Name]
	return q != nil && !(q.proposed != nil && q.proposed.Attempt == c.Attempt)
}

func held(l *leases.Lease, c *claim) bool {
	return l.Attempt == c.Attempt && l.Session == c.session.id
}

func (t *tenure) certainlyHeldBy(ctx context.Context, name string) error {
	if err := t.replicator.certain(ctx, name); err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.heldBy(name)
}

// heldError explains why a name was not granted. The caller must hold mu and must have confirmed
// the name's state.
func (t *tenure) heldBy(name string) error {
	e := &leases.HeldError{Name: name}
	q := t.lines[name]
	if q != nil {
		e.Waiters = len(q.waiting)
	}
	switch l := t.find(name); {
	case l != nil:
		e.Holder, e.Since, e.MaxRemaining = l.Owner, l.AcquiredAt, t.replicator.atMost(l)
	case q != nil && q.proposed != nil:
		e.Holder = q.proposed.Owner
	default:
		if grace := t.fresh(); grace != nil {
			return grace
		}
	}
	return e
}

// enqueue queues a request, or proposes it if it is first. The caller must hold mu.
func (t *tenure) enter(c *claim) error {
	if err := t.withdrawn(c); err != nil {
		return err
	}
	q := t.lines[c.Name]
	if q == nil {
		q = &line{}
		t.lines[c.Name] = q
	}
	defer t.tidy(c.Name)
	if old := q.find(c.session.id, c.Attempt); old != nil { // a retry keeps the original position (S53)
		if err := old.mismatch(c); err != nil {
			return err
		}
		t.replace(q, old, c)
		return nil
	}
	t.turns++
	c.turn = t.turns
	l, grace := t.find(c.Name), t.fresh()
	first := l == nil && grace == nil && q.proposed == nil && len(q.waiting) == 0
	switch {
	case l != nil && held(l, c):
		go t.repeat(c)
		return nil
	case l == nil && grace != nil && c.Wait == 0:
		return grace
	case first && t.claims >= t.limits.claims:
		return &leases.ExhaustedError{Resource: "in-flight acquires", Limit: uint64(t.limits.claims), Flag: "--max-inflight-acquires"}
	case first:
		t.submit(q, c)
		return nil
	case len(q.waiting) >= t.limits.waitersPerName:
		return &leases.ExhaustedError{Resource: "waiters for one name", Limit: uint64(t.limits.waitersPerName), Flag: "--max-waiters-per-name"}
	case t.waiters >= t.limits.waiters:
		return &leases.ExhaustedError{Resource: "total waiters", Limit: uint64(t.limits.waiters), Flag: "--max-waiters"}
	}
	t.put(q, c)
	return nil
}

// insert queues a request in arrival order, so a requeued request regains its position. The caller
// must hold mu.
func (t *tenure) put(q *line, c *claim) {
	place, _ := slices.BinarySearchFunc(q.waiting, c.turn, func(other *claim, turn uint64) int { return cmp.Compare(other.turn, turn) })
	if !t.rules.On(rules.FIFO) {
		place = 0
	}
	q.waiting = slices.Insert(q.waiting, place, c)
	t.waiters++
	t.ttls.add(c.TTL)
	if len(q.waiting) == 1 {
		t.replicator.interest(c.Name, true)
	}
	if !c.waited {
		c.waited, c.since = true, t.clock.Now()
	}
	t.limit(c)
	c.place(place + 1)
	if place < len(q.waiting)-1 {
		t.places.moved(c.Name)
	}
}

// removeAt removes and returns the waiter at an index. The caller must hold mu.
func (t *tenure) take(q *line, place int) *claim {
	c := q.waiting[place]
	q.waiting = slices.Delete(q.waiting, place, place+1)
	t.waiters--
	t.ttls.remove(c.TTL)
	if len(q.waiting) == 0 {
		t.replicator.interest(c.Name, false)
	}
	if place < len(q.waiting) {
		t.places.moved(c.Name)
	}
	return c
}

// find returns the proposed or waiting request for an attempt, or nil.
func (q *line) find(session, attempt leases.ID) *claim {
	same := func(c *claim) bool { return c.Attempt == attempt && c.session.id == session }
	if q.proposed != nil && same(q.proposed) {
		return q.proposed
	}
	if i := slices.IndexFunc(q.waiting, same); i >= 0 {
		return q.waiting[i]
	}
	return nil
}

// replace fails old and gives its position to c. The caller must hold mu.
func (t *tenure) replace(q *line, old, c *claim) {
	old.reply(leases.Grant{}, &leases.UnavailableError{Reason: "superseded by a retry of the same attempt"})
	c.since, c.turn, c.waited = old.since, old.turn, old.waited
	if q.proposed == old {
		q.proposed = c // the result goes to the latest retry
		return
	}
	i := slices.Index(q.waiting, old)
	q.waiting[i] = c
	t.limit(c)
	c.place(i + 1)
}

// startWaitTimer enforces a request's wait limit. Safety does not depend on it, so it uses a cheap
// runtime timer that stops during suspend. The caller must hold mu.
func (t *tenure) limit(c *claim) {
	if c.timer != nil || c.Wait == leases.Forever {
		return
	}
	c.timer = time.AfterFunc(c.until.Sub(t.clock.Now()), func() {
		t.mu.Lock()
		left := t.leave(c)
		t.mu.Unlock()
		if !left {
			return // already proposed or completed
		}
		err := t.certainlyHeldBy(c.session.ctx, c.Name)
		t.mu.Lock()
		defer t.mu.Unlock()
		c.reply(leases.Grant{}, err)
	})
}

// mismatch rejects a retry whose parameters differ from the original request.
func (c *claim) mismatch(repeat *claim) error {
	switch {
	case c.TTL != repeat.TTL:
		return &leases.InvalidError{Field: "ttl", Value: repeat.TTL.String(), Want: "the attempt's original value, " + c.TTL.String()}
	case string(c.Attributes) != string(repeat.Attributes):
		return &leases.InvalidError{Field: "attributes", Value: "others", Want: "the attempt's original value"}
	case c.Owner != repeat.Owner:
		return &leases.InvalidError{Field: "owner", Value: repeat.Owner.String(), Want: "the attempt's original value, " + c.Owner.String()}
	}
	return nil
}

// cancelWait removes a request from its queue and reports whether it was queued. It also keeps an
// in-flight request from being requeued. The caller must hold mu.
func (t *tenure) leave(c *claim) bool {
	c.Wait = 0
	q := t.lines[c.Name]
	if q == nil {
		return false
	}
	return t.drop(q, c)
}

// drop is called with mu held.
func (t *tenure) drop(q *line, c *claim) bool {
	i := slices.Index(q.waiting, c)
	if i < 0 {
		return false
	}
	t.take(q, i)
	t.tidy(c.Name)
	return true
}

// deleteIfEmpty must be called with mu held.
func (t *tenure) tidy(name string) {
	if q := t.lines[name]; q != nil && q.proposed == nil && len(q.waiting) == 0 {
		delete(t.lines, name)
	}
}

// advance proposes the first waiter if the name can be granted. After the lessor stops, the
// sessions fail their own waiters. The caller must hold mu.
func (t *tenure) advance(name string) {
	defer t.tidy(name)
	q := t.lines[name]
	for q != nil && q.proposed == nil && !q.resting && len(q.waiting) > 0 && t.serves() == nil && t.find(name) == nil && t.fresh() == nil {
		t.submit(q, t.take(q, 0))
	}
}

// submit proposes the request at the head of q. The caller must hold mu.
func (t *tenure) submit(q *line, c *claim) {
	q.proposed = c
	t.ask(c.op(table.KindAcquire), func(r table.Result, err error) { t.granted(q, r, err) })
}

// proposeGrant proposes an acquire or transfer and counts it as in flight. The caller must hold mu.
func (t *tenure) ask(op table.Op, answer fsm.Callback) {
	t.claims++
	t.ttls.add(op.TTL)
	ttl := op.TTL // avoids capturing all of op
	t.propose(op, func(r table.Result, err error) {
		t.claims--
		t.ttls.remove(ttl)
		answer(r, err)
	})
}

// op returns the op that grants the request.
func (c *claim) op(kind table.Kind) table.Op {
	return table.Op{
		Kind: kind, Name: c.Name, Session: c.session.id, Attempt: c.Attempt, TTL: c.TTL,
		Owner: c.Owner, Attributes: c.Attributes, AcquiredAt: time.Now(),
	}
}

// repeatGrant responds to a retry of a granted attempt with the same token and no extra time (S40).
// It proposes no op, because an op ordered after a release would be granted ahead of the waiters.
func (t *tenure) repeat(c *claim) {
	err := t.replicator.certain(c.session.ctx, c.Name)
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.find(c.Name)
	switch {
	case err != nil:
		c.reply(leases.Grant{}, err)
	case l == nil || !held(l, c):
		c.reply(leases.Grant{}, &leases.UnavailableError{Reason: "the attempt's lease has just ended"})
	default:
		granted := &claim{AcquireRequest: leases.AcquireRequest{TTL: l.TTL, Owner: l.Owner, Attributes: l.Attributes}}
		if err := granted.mismatch(c); err != nil {
			c.reply(leases.Grant{}, err)
			return
		}
		c.reply(t.grant(c, table.Result{Outcome: table.Repeated, Lease: l}), nil)
	}
}

// acquireError returns the error for an acquire that failed although the name was not taken.
func (t *tenure) refusal(name string, r table.Result, err error) error {
	switch {
	case err != nil:
		return err
	case r.Outcome == table.Mismatch:
		return &leases.InvalidError{Field: r.Field, Value: "another", Want: "the attempt's original value"}
	case r.Outcome == table.TokensExhausted:
		return &leases.ExhaustedError{Resource: "fencing tokens of this epoch", Limit: 1 << 32}
	case r.Outcome == table.ShardFull:
		s, _ := t.replicator.shards()
		return &leases.ExhaustedError{Resource: fmt.Sprintf("bytes of leases in arbiter shard %d", s.Of(name)), Limit: uint64(s.Bytes)}
	default:
		return &leases.UnavailableError{Reason: "unexpected lease table outcome: " + r.Outcome.String()}
	}
}

// finishAcquire handles the result of q's in-flight request. The caller must hold mu.
func (t *tenure) granted(q *line, r table.Result, err error) {
	c := q.proposed
	q.proposed = nil
	taken := err == nil && r.Outcome == table.Rejected // another grant came first
	moment := t.momentary(c, err)
	switch {
	case err == nil && (r.Outcome == table.Granted || r.Outcome == table.Repeated):
		c.reply(t.grant(c, r), nil)
	case (taken || moment) && t.withdrawn(c) != nil:
		c.reply(leases.Grant{}, t.withdrawn(c))
	case taken && c.Wait == 0:
		c.reply(leases.Grant{}, t.heldBy(c.Name))
	case taken, moment && c.Wait != 0: // back to the head of the queue
		t.put(q, c)
	default:
		c.reply(leases.Grant{}, t.refusal(c.Name, r, err))
	}
	if moment {
		t.rest(q, c.Name)
	}
	t.advance(c.Name)
}

// isTransient reports whether err is temporary, such as a busy Raft leader or shard. Such errors
// must not empty the queue. The caller must hold mu.
func (t *tenure) momentary(c *claim, err error) bool {
	switch {
	case t.ctx.Err() != nil:
		return false
	case errors.Is(err, leases.ErrGrace): // the grace period has ended here but not yet in the shard
		return true
	}
	return c.waited && (errors.Is(err, leases.ErrUnavailable) || errors.Is(err, leases.ErrExhausted))
}

// backOff pauses a queue for retryDelay. The caller must hold mu.
func (t *tenure) rest(q *line, name string) {
	q.resting = true
	clock.AfterFunc(t.clock, t.clock.Now().Add(retry), func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		q.resting = false
		t.advance(name)
	})
}

// grant builds the response to a granted request. A retry gets the same token and no extra time
// (S40). The caller must hold mu.
func (t *tenure) grant(c *claim, r table.Result) leases.Grant {
	if r.Outcome == table.Granted || r.Outcome == table.Transferred {
		t.replicator.granted(r.Lease, c.waited)
		t.metrics.grants.Inc()
	}
	waited := c.waited || t.replicator.unconfirmed(r.Lease)
	return leases.Grant{Token: r.Lease.Token, AcquiredAt: r.Lease.AcquiredAt, Waited: waited}
}
