package lessor

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// waitQueue holds the pending acquires for one name in FIFO order. At most one is in flight.
type waitQueue struct {
	proposed   *pendingAcquire
	waiting    []*pendingAcquire              // in order of seq
	byAttempt  map[attemptKey]*pendingAcquire // index of waiting; nil until a request waits
	backingOff bool                           // waiting for backOff's delay before the next proposal
}

// pendingAcquire is an acquire request that has no response yet.
type pendingAcquire struct {
	leases.AcquireRequest
	request
	quota    *quotas.Quota
	seq      uint64        // arrival order within this lessor
	id       leases.ID     // the waiter ID; set when it is first queued
	waited   bool          // it has been queued
	failure  error         // why its last proposal failed, if it waits for that to end and not for a holder
	since    clock.Instant // when it was first queued
	until    time.Time     // when its wait ends, unless Wait is leases.Forever
	position int           // the queue position last sent to the session
}

// newAcquire creates a pending acquire. done must not block.
func (s *session) newAcquire(c leases.AcquireRequest, done func(leases.Grant, error)) *pendingAcquire {
	pending := &pendingAcquire{AcquireRequest: c, request: request{session: s, done: done}, quota: s.quota(c.Name)}
	if c.Wait != leases.Forever {
		pending.until = time.Now().Add(c.Wait)
	}
	return pending
}

func (p *pendingAcquire) key() attemptKey { return attemptKey{p.session.id, p.Attempt} }

// enqueue queues a request, or proposes it if it is first. The caller must hold mu.
func (le *Lessor) enqueue(c *pendingAcquire) error {
	if err := le.withdrawnError(c); err != nil {
		return err
	}

	q := le.queues[c.Name]
	if q == nil {
		q = &waitQueue{}
		le.queues[c.Name] = q
	}
	defer le.deleteIfEmpty(c.Name)
	if old := q.find(c.session.id, c.Attempt); old != nil { // a retry keeps the original position (S53)
		if err := old.mismatch(c); err != nil {
			return err
		}
		le.replace(q, old, c)
		return nil
	}

	le.lastSeq++
	c.seq = le.lastSeq
	l := le.find(c.Name)
	grace := le.graceError()
	first := l == nil && grace == nil && q.proposed == nil && len(q.waiting) == 0 &&
		(c.Wait == 0 || !le.yield(q, c.Name))
	switch {
	case l != nil && grantedTo(l, c):
		go le.repeatGrant(c, l)
		return nil
	case l == nil && grace != nil && c.Wait == 0:
		return grace
	case first && le.inflight >= le.cfg.Limits.Inflight:
		return &leases.ExhaustedError{
			Resource: "in-flight acquires", Limit: uint64(le.cfg.Limits.Inflight), Flag: "--max-inflight-acquires",
		}
	case first:
		if err := c.quota.CheckRoom(quotas.CountInflight, le.cfg.Limits.Inflight); err != nil {
			return err
		}
		le.submit(q, c)
		return nil
	}
	return le.addWaiter(q, c)
}

// addWaiter queues c if the limits on waiters allow it. The caller must hold mu.
func (le *Lessor) addWaiter(q *waitQueue, c *pendingAcquire) error {
	switch {
	case len(q.waiting) >= le.cfg.Limits.WaitersPerName:
		return &leases.ExhaustedError{
			Resource: "waiters for one name", Limit: uint64(le.cfg.Limits.WaitersPerName),
			Flag: "--max-waiters-per-name",
		}
	case le.waiters >= le.cfg.Limits.Waiters:
		return &leases.ExhaustedError{
			Resource: "total waiters", Limit: uint64(le.cfg.Limits.Waiters), Flag: "--max-waiters",
		}
	}
	if err := c.quota.CheckRoom(quotas.CountWaiters, le.cfg.Limits.Waiters); err != nil {
		return err
	}

	le.insert(q, c)
	return nil
}

// insert queues a request in arrival order, so a requeued request regains its position. The caller
// must hold mu.
func (le *Lessor) insert(q *waitQueue, c *pendingAcquire) {
	i, _ := slices.BinarySearchFunc(q.waiting, c.seq, func(other *pendingAcquire, seq uint64) int {
		return cmp.Compare(other.seq, seq)
	})
	if !le.cfg.Rules.On(rules.FIFO) {
		i = 0
	}

	q.waiting = slices.Insert(q.waiting, i, c)
	if q.byAttempt == nil {
		q.byAttempt = map[attemptKey]*pendingAcquire{}
	}

	q.byAttempt[c.key()] = c
	le.waiters++
	c.quota.Add(quotas.CountWaiters, 1)
	le.ttls.add(c.TTL)
	if len(q.waiting) == 1 {
		le.replicator.setHasWaiters(c.Name, true)
	}
	if !c.waited {
		c.waited, c.since, c.id = true, le.cfg.Clock.Now(), leases.WaiterID(c.session.id, c.Attempt)
	}

	le.startWaitTimer(c)
	c.notifyPosition(i + 1)
	if i < len(q.waiting)-1 {
		le.positions.moved(c.Name)
	}
}

// removeAt removes and returns the waiter at an index. The caller must hold mu.
func (le *Lessor) removeAt(q *waitQueue, i int) *pendingAcquire {
	c := q.waiting[i]
	if i == 0 { // a handover must not shift the queue
		q.waiting[0] = nil
		q.waiting = q.waiting[1:]
	} else {
		q.waiting = slices.Delete(q.waiting, i, i+1)
	}

	delete(q.byAttempt, c.key())
	le.waiters--
	c.quota.Add(quotas.CountWaiters, -1)
	le.ttls.remove(c.TTL)
	if len(q.waiting) == 0 {
		le.replicator.setHasWaiters(c.Name, false)
	}
	if i < len(q.waiting) {
		le.positions.moved(c.Name)
	}
	return c
}

// find returns the proposed or waiting request for an attempt, or nil.
func (q *waitQueue) find(session, attempt leases.ID) *pendingAcquire {
	key := attemptKey{session, attempt}
	if q.proposed != nil && q.proposed.key() == key {
		return q.proposed
	}
	return q.byAttempt[key]
}

// seqRange returns the sequence numbers of the first and last requests, or zeros if q is nil or empty.
func (q *waitQueue) seqRange() (first, last uint64) {
	if q != nil && len(q.waiting) > 0 {
		first, last = q.waiting[0].seq, q.waiting[len(q.waiting)-1].seq
	}
	if q != nil && q.proposed != nil {
		return q.proposed.seq, max(last, q.proposed.seq)
	}
	return first, last
}

// replace fails old and gives its position to c. The caller must hold mu.
func (le *Lessor) replace(q *waitQueue, old, c *pendingAcquire) {
	old.reply(leases.Grant{}, &leases.UnavailableError{Reason: "a retry of this request is waiting in its place"})
	c.since = old.since
	c.seq = old.seq
	c.waited = old.waited
	c.id = old.id
	c.quota = old.quota
	if q.proposed == old {
		q.proposed = c // the result goes to the latest retry
		return
	}

	i := slices.Index(q.waiting, old)
	q.waiting[i], q.byAttempt[c.key()] = c, c
	le.startWaitTimer(c)
	c.notifyPosition(i + 1)
}

// startWaitTimer enforces a request's wait limit. Safety does not depend on it, so it uses a cheap
// runtime timer that stops during suspend. The caller must hold mu.
func (le *Lessor) startWaitTimer(c *pendingAcquire) {
	if c.timer != nil || c.Wait == leases.Forever {
		return
	}

	c.timer = time.AfterFunc(time.Until(c.until), func() {
		le.mu.Lock()
		removed := le.cancelWait(c)
		le.mu.Unlock()
		if !removed {
			return // already proposed or completed
		}
		err := le.confirmedHeldError(c.session.ctx, c.Name)
		le.mu.Lock()
		defer le.mu.Unlock()
		if l := le.find(c.Name); l != nil && grantedTo(l, c) { // see advance
			go le.repeatGrant(c, l)
			return
		}
		switch {
		case le.find(c.Name) != nil:
		case c.failure != nil:
			err = c.failure
		case le.queues[c.Name] == nil && errors.Is(err, leases.ErrHeld):
			err = errFreeTooLate
		}
		c.reply(leases.Grant{}, err)
	})
}

// errFreeTooLate ends a wait for a name that has no holder to report. In fallback mode, it may have been free
// throughout: a waiter can queue behind a stale cache, or behind the turn of a waiter that has left.
var errFreeTooLate = &leases.UnavailableError{Reason: "the name is free, but the wait ended before it was granted"}

// cancelWait removes a request from its queue and reports whether it was queued. It also keeps an
// in-flight request from being requeued. The caller must hold mu.
func (le *Lessor) cancelWait(c *pendingAcquire) bool {
	c.Wait = 0
	q := le.queues[c.Name]
	if q == nil {
		return false
	}
	return le.drop(q, c)
}

// drop must be called with mu held.
func (le *Lessor) drop(q *waitQueue, c *pendingAcquire) bool {
	i := slices.Index(q.waiting, c)
	if i < 0 {
		return false
	}
	le.removeAt(q, i)
	le.deleteIfEmpty(c.Name)
	return true
}

// deleteIfEmpty must be called with mu held.
func (le *Lessor) deleteIfEmpty(name string) {
	if q := le.queues[name]; q != nil && q.proposed == nil && len(q.waiting) == 0 {
		delete(le.queues, name)
	}
}

// advance proposes the first waiter if the name can be granted. After the lessor stops, the
// sessions fail their own waiters. The caller must hold mu.
func (le *Lessor) advance(name string) {
	defer le.deleteIfEmpty(name)
	q := le.queues[name]
	if q == nil || len(q.waiting) == 0 {
		return
	}
	if l := le.find(name); l != nil { // an install can restore the grant of a queued retry
		if c := q.byAttempt[attemptKey{l.Session, l.Attempt}]; c != nil {
			go le.repeatGrant(le.removeAt(q, slices.Index(q.waiting, c)), l)
		}
	}

	for le.maySubmit(q) && le.find(name) == nil && !le.yield(q, name) {
		le.submit(q, le.removeAt(q, 0))
	}
}

// yield pauses q and returns true if the free name is left to the waiters at another node. The caller
// must hold mu.
func (le *Lessor) yield(q *waitQueue, name string) bool {
	r, shared := le.replicator.(*fallbackReplicator)
	if !shared || !r.turnsFor(name).mustYield(name) {
		return false
	}
	le.backOff(q, name, minTurnPause)
	return true
}

// advanceEarly proposes the first waiter right behind the release of h, so that a handover takes
// one commit. If the release fails, the table rejects the grant and the waiter regains its position.
// The caller must hold mu.
func (le *Lessor) advanceEarly(session leases.ID, h leases.Ref) {
	if _, shared := le.replicator.(*fallbackReplicator); shared {
		return // the waiters at other nodes would never find the name free
	}
	if q := le.queues[h.Name]; q != nil && le.maySubmit(q) {
		if l := le.find(h.Name); l != nil && l.Token == h.Token && l.Session == session {
			le.submit(q, le.removeAt(q, 0))
		}
	}
}

// maySubmit reports whether q has a waiter that can be proposed. The caller must hold mu.
func (le *Lessor) maySubmit(q *waitQueue) bool {
	return q.proposed == nil && !q.backingOff && len(q.waiting) > 0 && le.checkServing() == nil &&
		le.graceError() == nil
}

// submit proposes the request at the head of q. The caller must hold mu.
func (le *Lessor) submit(q *waitQueue, c *pendingAcquire) {
	q.proposed = c
	le.proposeGrant(c.op(table.KindAcquire), func(r table.Result, err error) { le.finishAcquire(q, r, err) })
}

// proposeGrant proposes an acquire or transfer and counts it as in flight. The caller must hold mu.
func (le *Lessor) proposeGrant(op table.Op, callback fsm.Callback) {
	le.inflight++
	le.ttls.add(op.TTL)
	op.Quota.Add(quotas.CountInflight, 1)
	ttl := op.TTL
	quota := op.Quota // avoids capturing all of op
	le.propose(op, func(r table.Result, err error) {
		le.inflight--
		quota.Add(quotas.CountInflight, -1)
		le.ttls.remove(ttl)
		callback(r, err)
	})
}

// op returns the op that grants the request.
func (p *pendingAcquire) op(kind table.Kind) table.Op {
	return table.Op{
		Kind: kind, Name: p.Name, Session: p.session.id, Attempt: p.Attempt, TTL: p.TTL,
		Owner: p.Owner, Attributes: p.Attributes, AcquiredAt: time.Now(), Quota: p.quota,
	}
}

// acquireError returns the error for an acquire that failed although the name was not taken.
func (le *Lessor) acquireError(name string, r table.Result, err error) error {
	switch {
	case err != nil:
		return err
	case r.Outcome == table.Mismatch:
		return &leases.InvalidError{Field: r.Field, Value: "changed", Want: "the attempt's original value"}
	case r.Outcome == table.TokensExhausted:
		return &leases.ExhaustedError{Resource: "fencing tokens of this epoch", Limit: 1 << 32}
	case r.Outcome == table.ShardFull:
		s, _ := le.replicator.shards()
		full := &leases.ExhaustedError{
			Resource: fmt.Sprintf("bytes of leases in arbiter shard %d", s.Of(name)), Limit: uint64(s.Bytes),
		}
		return errs.Advise(full,
			"release leases or shorten their attributes, because --shard-bytes is fixed at bootstrap")
	default:
		return &leases.UnavailableError{Reason: "unexpected lease table outcome: " + r.Outcome.String()}
	}
}

// finishAcquire handles the result of q's in-flight request. The caller must hold mu.
func (le *Lessor) finishAcquire(q *waitQueue, r table.Result, err error) {
	c := q.proposed
	q.proposed = nil
	taken := err == nil && r.Outcome == table.Rejected // another grant came first
	transient := le.isTransient(c, err)
	if transient && err != errAwaitingTokens && !errors.Is(err, leases.ErrGrace) {
		c.setFailure(err)
	} else {
		c.setFailure(nil)
	}

	switch {
	case err == nil && (r.Outcome == table.Granted || r.Outcome == table.Repeated):
		c.reply(le.grant(c, r), nil)
	case (taken || transient) && le.withdrawnError(c) != nil:
		c.reply(leases.Grant{}, le.withdrawnError(c))
	case taken && c.Wait == 0:
		c.reply(leases.Grant{}, le.heldError(c.Name))
	case taken, transient && c.Wait != 0: // back to the head of the queue
		le.insert(q, c)
	default:
		c.reply(leases.Grant{}, le.acquireError(c.Name, r, err))
	}
	if transient {
		le.backOff(q, c.Name, retryDelay)
	}

	le.advance(c.Name)
}

// isTransient reports whether err is temporary, such as a busy Raft leader or shard. Such errors
// must not empty the queue. The caller must hold mu.
func (le *Lessor) isTransient(c *pendingAcquire, err error) bool {
	switch _, overQuota := errors.AsType[*quotas.Error](err); {
	case le.ctx.Err() != nil, overQuota: // the latter must not hold up the waiters of other rules
		return false
	case errors.Is(err, leases.ErrGrace): // the grace period has ended here but not yet in the shard
		return true
	case errors.Is(err, fallback.ErrOverloaded), err == errAwaitingTokens:
		return true
	}
	return c.waited && (errors.Is(err, leases.ErrUnavailable) || errors.Is(err, leases.ErrExhausted))
}

// backOff pauses a queue for delay. The caller must hold mu.
func (le *Lessor) backOff(q *waitQueue, name string, delay time.Duration) {
	q.backingOff = true
	clock.AfterFunc(le.cfg.Clock, le.cfg.Clock.Now().Add(delay), func() {
		le.mu.Lock()
		defer le.mu.Unlock()
		q.backingOff = false
		le.advance(name)
	})
}

// grant builds the response to a granted request. A retry gets the same token and no extra time
// (S40). The caller must hold mu.
func (le *Lessor) grant(c *pendingAcquire, r table.Result) leases.Grant {
	if r.Outcome == table.Granted || r.Outcome == table.Transferred {
		le.recordGrant(r.Lease, c.waited)
	}
	waited := c.waited || le.replicator.unconfirmed(r.Lease)
	return leases.Grant{
		Token: r.Lease.Token, Proof: le.signer.Sign(r.Lease.Ref()), AcquiredAt: r.Lease.AcquiredAt, Waited: waited,
	}
}
