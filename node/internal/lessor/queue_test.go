package lessor

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// positions returns the queue positions received for an attempt.
func (h *eventRecorder) positions(attempt leases.ID) (positions []int) {
	for _, e := range h.take() {
		if q, ok := e.(leases.Queued); ok && q.Attempt == attempt {
			positions = append(positions, q.Position)
		}
	}
	return positions
}

// Waiters get their position when queued, and then at most one update per positionInterval.
func TestWaitersReceivePositions(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 4)
		updates := func(want ...[]int) {
			t.Helper()
			for i, want := range want {
				if got := q.events[i].positions(q.requests[i].Attempt); !slices.Equal(got, want) {
					t.Errorf("waiter %d received positions %v, want %v", i, got, want)
				}
			}
		}
		updates([]int{1}, []int{2}, []int{3}, []int{4})
		time.Sleep(time.Minute / 2)
		updates(nil, nil, nil, nil)
		q.cancel[1]()
		updates(nil, nil, nil, nil) // not yet
		time.Sleep(positionInterval)
		updates(nil, nil, []int{2}, []int{3})
		q.cancel[0]()
		time.Sleep(positionInterval)
		updates(nil, nil, []int{1}, []int{2})
		_, transfer := q.transfer(2)
		time.Sleep(positionInterval)
		updates(nil, nil, nil, []int{1})
		transfer.fail(raft.ErrEnqueueTimeout) // the successor is requeued
		time.Sleep(positionInterval)
		updates(nil, nil, nil, []int{2})
		retry := goAcquire(t.Context(), q.waiter[3], q.requests[3])
		updates(nil, nil, nil, []int{2}) // a retry is notified immediately
		q.checkRejected(3, leases.ErrUnavailable)
		q.got[3] = retry
		release(q.holder, q.grant.Token)
		q.log.next().commit()
		entry := q.log.next()
		time.Sleep(positionInterval)
		updates(nil, nil, nil, []int{1})
		entry.commit()
		q.checkGranted(2)
	})
}

func TestOvertakenAcquireReceivesPosition(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s, h := openWithEvents(t, le)
		other, first := openSession(t, le), newRequest(0)
		g := mustGrant(t, log, other, first)
		release(other, g.Token)
		released := log.next()
		proposeDirectly(le, other, first)
		released.commit()
		c := newRequest(leases.Forever)
		goAcquire(t.Context(), s, c)
		log.commitAll()
		if got := h.positions(c.Attempt); !slices.Equal(got, []int{1}) {
			t.Errorf("got positions %v, want [1]", got)
		}
	})
}

// A second proposal would be ordered after the withdrawal and create an orphan.
func TestWithdrawnAcquireIsNotRequeued(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s, c := openSession(t, le), newRequest(leases.Forever)
		got, holder, entry := overtaken(t.Context(), t, le, log, s, c)
		go s.Withdraw(context.Background(), c.Name, c.Attempt)
		synctest.Wait()
		entry.commit()
		log.commitAll()
		if a := received(t, got); endReason(a.err) != leases.ReasonWithdrawn {
			t.Errorf("got %+v, %v, want ReasonWithdrawn", a.grant, a.err)
		}
		checkIdle(t, le)
		release(holder, le.find("x").Token)
		log.commitAll()
		if l := le.find("x"); l != nil {
			t.Errorf("token %v is held under an attempt that was withdrawn", l.Token)
		}
	})
}

func TestReleaseAndNextGrantShareAnEntry(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 2)
		// An entry in flight makes the proposer collect the ops that follow.
		busy := func() *logEntry {
			startRelease(t, q.waiter[1], q.grant.Token) // not the holder, so no grant follows it
			return q.log.next()
		}
		first := busy()
		q.checkWaiters(0, 1)
		startRelease(t, q.holder, q.grant.Token)
		first.commit()
		q.log.next().fail(raft.ErrEnqueueTimeout)
		q.checkWaiters(0, 1)

		time.Sleep(2 * retryDelay)
		first = busy()
		startRelease(t, q.holder, q.grant.Token)
		first.commit()
		q.log.next().commit()
		q.checkGranted(0)
		q.checkWaiters(1)
	})
}

func TestQueueSurvivesTransientRaftErrors(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 2)
		q.addWaiter(newRequest(time.Second))
		q.addWaiter(newRequest(leases.Forever))
		release(q.holder, q.grant.Token)
		q.log.next().commit()
		for range 3 {
			q.log.within(t, 2*retryDelay).fail(raft.ErrLeadershipTransferInProgress)
			q.checkWaiters(0, 1, 2, 3)
		}
		late := q.log.within(t, 2*retryDelay)
		q.cancel[0]() // while it is proposed
		late.fail(raft.ErrEnqueueTimeout)
		q.checkRejected(0, leases.ErrUnknownOutcome)
		q.checkWaiters(1, 2, 3)
		withdrawn := q.log.within(t, 2*retryDelay)
		go q.waiter[1].Withdraw(context.Background(), "x", q.requests[1].Attempt)
		synctest.Wait()
		withdrawn.fail(raft.ErrEnqueueTimeout)
		q.checkRejected(1, leases.ErrNotHeld)
		q.log.next().commit() // the Withdraw
		q.checkWaiters(2, 3)
		time.Sleep(time.Second) // one wait times out while in flight
		q.log.next().fail(raft.ErrEnqueueTimeout)
		q.checkRejected(2, leases.ErrUnavailable)
		q.checkWaiters(3)
		newcomer := goAcquire(t.Context(), openSession(t, q.lessor), newRequest(leases.Forever))
		q.log.within(t, 2*retryDelay).commit()
		token := q.checkGranted(3)
		release(q.waiter[3], token)
		q.log.next().commit()
		q.log.next().fail(raft.ErrNotLeader)
		synctest.Wait()
		q.end() // the queue ends with the term
		if a := received(t, newcomer); !errors.Is(a.err, leases.ErrUnavailable) {
			t.Errorf("when the term has ended: got %v, want %v", a.err, leases.ErrUnavailable)
		}
		time.Sleep(time.Second)
		checkIdle(t, q.lessor)
	})
}

// In a queue of 1,000, each release proposes one acquire, and position updates are rate limited.
func TestLongQueueIsGrantedInFIFOOrder(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const long = 1000
		le, log, _ := startLessor(t)
		le.cfg.Limits = Limits{Inflight: 10, Waiters: long, WaitersPerName: long}
		holder := openSession(t, le)
		token := mustGrant(t, log, holder, newRequest(0)).Token
		type waiter struct {
			request leases.AcquireRequest
			s       *session
			events  *eventRecorder
			got     <-chan acquireResult
		}
		var waiters []waiter
		for range long {
			s, h := openWithEvents(t, le)
			c := newRequest(leases.Forever)
			waiters = append(waiters, waiter{c, s, h, goAcquire(context.Background(), s, c)})
		}
		for _, c := range []leases.AcquireRequest{newRequest(leases.Forever), newRequest(time.Second)} {
			if a := received(t, goAcquire(t.Context(), openSession(t, le), c)); !errors.Is(a.err, leases.ErrExhausted) {
				t.Errorf("one more: got %v, want %v", a.err, leases.ErrExhausted)
			}
		}
		for _, w := range waiters {
			w.events.take()
		}
		time.Sleep(time.Second)
		began, updates := time.Now(), 0
		for i, w := range waiters[:100] {
			release(holder, token)
			log.next().commit()
			entry := log.next()
			if ops := entry.ops(); len(ops) != 1 || ops[0].Attempt != w.request.Attempt {
				t.Fatalf("release %d: proposed %d acquires, the first under attempt %v, want that of waiter %d",
					i, len(ops), ops[0].Attempt, i)
			}
			entry.commit()
			a := received(t, w.got)
			if a.err != nil {
				t.Fatal(a.err)
			}
			holder, token = w.s, a.grant.Token
			time.Sleep(10 * time.Millisecond)
		}
		time.Sleep(positionInterval)
		for i, w := range waiters[100:] {
			positions := w.events.positions(w.request.Attempt)
			updates += len(positions)
			if len(positions) == 0 || positions[len(positions)-1] != i+1 {
				t.Errorf("the waiter at position %d received %v", i+1, positions)
			}
		}
		if limit := int(time.Since(began)/positionInterval) * long; updates > limit {
			t.Errorf("position updates in %v: got %d, want at most %d", time.Since(began), updates, limit)
		}
		for _, w := range waiters[100:] { // all of them leave
			w.s.Close()
		}
		log.commitAll()
		checkIdle(t, le)
	})
}

func TestPositionUpdatesAreBatched(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const queues, each = 60, 100
		le, log, _ := startLessor(t)
		le.cfg.Limits = Limits{Inflight: queues, Waiters: queues * each, WaitersPerName: each}
		s := openSession(t, le)
		var first []context.CancelFunc
		var last []*eventRecorder
		for i := range queues {
			c := newRequest(0)
			c.Name = fmt.Sprint("job-", i)
			mustGrant(t, log, s, c)
			for j := range each {
				ctx, leave := context.WithCancel(context.Background())
				defer leave()
				waiter, h := openWithEvents(t, le)
				c := newRequest(leases.Forever)
				c.Name = fmt.Sprint("job-", i)
				goAcquire(ctx, waiter, c)
				h.take()
				if j == 0 {
					first = append(first, leave)
				}
				if j == each-1 {
					last = append(last, h)
				}
			}
		}
		time.Sleep(time.Second)
		for _, leave := range first {
			leave()
		}
		synctest.Wait()
		count := func() (updates int) {
			for _, h := range last {
				updates += len(h.take())
			}
			return updates
		}
		const firstBatch = positionBatch/(each-1) + 1
		time.Sleep(positionInterval)
		if got := count(); got != firstBatch {
			t.Errorf("queues in the first batch: got %d, want %d", got, firstBatch)
		}
		time.Sleep(positionInterval)
		if got := count(); got != queues-firstBatch {
			t.Errorf("queues in the second batch: got %d, want %d", got, queues-firstBatch)
		}
	})
}

// workload applies random client, operator, Raft and clock actions to a lessor.
type workload struct {
	t      *testing.T
	rand   *rand.Rand
	lessor *Lessor
	log    *fakeLog

	sessions []*session
	attempts []*member // in arrival order
}

type member struct {
	request   leases.AcquireRequest
	session   *session
	cancel    context.CancelFunc
	got       <-chan acquireResult
	result    *acquireResult
	withdrawn bool
}

func (c *workload) pick() *member {
	if len(c.attempts) == 0 {
		return nil
	}
	return c.attempts[c.rand.IntN(len(c.attempts))]
}

func (c *workload) join(m *member) {
	ctx, leave := context.WithCancel(context.Background())
	m.cancel, m.result = leave, nil
	if got := make(chan acquireResult, 1); c.rand.IntN(2) == 0 &&
		m.session.StartAcquire(m.request, func(g leases.Grant, err error) { got <- acquireResult{g, err} }) {
		m.got = got // only closing the session cancels it
		return
	}
	m.got = goAcquire(ctx, m.session, m.request)
}

func (c *workload) step() {
	m := c.pick()
	switch n := c.rand.IntN(20); {
	case n < 6 || m == nil:
		wait := []time.Duration{0, time.Second, 5 * time.Second, leases.Forever, leases.Forever}[c.rand.IntN(5)]
		m = &member{request: newRequest(wait), session: c.sessions[c.rand.IntN(len(c.sessions))]}
		m.request.TTL = []time.Duration{time.Second, time.Minute}[c.rand.IntN(2)]
		c.join(m)
		c.attempts = append(c.attempts, m)
	case n < 7: // retry on a new connection, possibly after the response
		if again, err := c.lessor.open(m.session.id, leases.Info{}, func(leases.Event) {}); err == nil && !m.withdrawn {
			before := m.cancel
			c.t.Cleanup(before)
			m.session = again
			c.join(m)
		}
	case n < 8:
		m.cancel()
	case n < 9:
		m.withdrawn = true
		go m.session.Withdraw(context.Background(), "x", m.request.Attempt)
	case n < 10:
		m.session.Close()
		for i, s := range c.sessions {
			if s == m.session {
				c.sessions[i] = openSession(c.t, c.lessor)
			}
		}
	case n < 14:
		if l := c.lessor.find("x"); l != nil {
			holder, err := c.lessor.open(l.Session, leases.Info{}, func(leases.Event) {})
			if err != nil {
				c.t.Fatal(err)
			}
			h := l.Ref()
			switch c.rand.IntN(5) {
			case 0, 1:
				go holder.Release(context.Background(), h)
			case 2, 3:
				go holder.Transfer(context.Background(), h, proof.WaiterID(m.session.id, m.request.Attempt))
			case 4:
				go c.lessor.Break(context.Background(), h, c.rand.IntN(2) == 0)
			}
		}
	case n < 15:
		time.Sleep(time.Duration(c.rand.Int64N(int64(3 * time.Second))))
	default:
		c.commit()
	}
}

// commit commits or fails the next proposed entry.
func (c *workload) commit() {
	synctest.Wait()
	select {
	case w := <-c.log.entries:
		if c.rand.IntN(8) == 0 {
			w.fail(raft.ErrEnqueueTimeout)
		} else {
			w.commit()
		}
	default:
	}
}

// check verifies the invariants of an idle lessor.
func (c *workload) check() {
	synctest.Wait()
	c.t.Helper()
	for _, m := range c.attempts {
		if m.result == nil {
			select {
			case a := <-m.got:
				m.result = &a
			default:
			}
		}
	}
	le := c.lessor
	le.mu.Lock()
	defer le.mu.Unlock()
	waiters := 0
	for name, q := range le.queues {
		waiters += len(q.waiting)
		if q.proposed == nil && len(q.waiting) == 0 {
			c.t.Errorf("the empty queue of %s was not deleted", name)
		}
		if q.proposed == nil && !q.backingOff && le.find(name) == nil && len(c.log.entries) == 0 {
			c.t.Errorf("%d requests wait for %s, which is free and has no acquire in flight", len(q.waiting), name)
		}
		if !slices.IsSortedFunc(q.waiting, func(a, b *pendingAcquire) int { return int(a.seq) - int(b.seq) }) {
			c.t.Errorf("the queue of %s is out of order", name)
		}
		if len(q.byAttempt) != len(q.waiting) {
			c.t.Errorf("the index of %s has %d entries for %d waiters", name, len(q.byAttempt), len(q.waiting))
		}
		for _, w := range q.waiting {
			if q.byAttempt[w.key()] != w {
				c.t.Errorf("attempt %v waits and is not in the index", w.Attempt)
			}
			if le.withdrawn.has(attemptKey{w.session.id, w.Attempt}, le.cfg.Clock) {
				c.t.Errorf("attempt %v waits and was withdrawn", w.Attempt)
			}
		}
	}
	if le.waiters != waiters {
		c.t.Errorf("count of waiters: got %d, want %d", le.waiters, waiters)
	}
	if len(c.log.entries) == 0 && le.inflight != 0 {
		c.t.Errorf("count of acquires: got %d, want none with nothing in the log", le.inflight)
	}
	for name, w := range raftOf(le).deadlines.byName {
		if l := le.find(name); len(c.log.entries) == 0 && (l == nil || l.Token != w.Token) {
			c.t.Errorf("token %v of %s has a deadline, but the table has %+v", w.Token, name, l)
		}
	}
}

func TestQueueInvariantsUnderRandomLoad(t *testing.T) {
	for seed := range tier.Seeds(t, 10, 60) {
		bubble.Test(t, func(t *testing.T) {
			c := &workload{t: t, rand: rand.New(rand.NewPCG(seed, 1))}
			c.lessor, c.log, _ = startLessor(t)
			for range 5 {
				c.sessions = append(c.sessions, openSession(t, c.lessor))
			}
			for i := range 300 {
				if c.step(); t.Failed() {
					t.Fatalf("seed %d, step %d", seed, i)
				}
				c.check()
			}
			// Release leases until the queue is empty.
			for range 3 * len(c.attempts) {
				time.Sleep(retryDelay) // the queue may be backing off
				c.log.commitAll()
				c.check()
				l := c.lessor.find("x")
				if l == nil {
					break
				}
				holder, err := c.lessor.open(l.Session, leases.Info{}, func(leases.Event) {})
				if err != nil {
					t.Fatal(err)
				}
				release(holder, l.Token)
			}
			time.Sleep(time.Minute)
			c.log.commitAll()
			checkIdle(t, c.lessor)
			held := map[tokens.Token]bool{}
			for _, m := range c.attempts {
				m.cancel()
				m.session.Close()
				if m.result == nil {
					a := received(t, m.got)
					m.result = &a
				}
				if n := len(m.session.pending); n != 0 {
					t.Errorf("seed %d: a closed session has %d pending requests", seed, n)
				}
				if m.result.err == nil {
					if held[m.result.grant.Token] {
						t.Errorf("token %v was granted twice", m.result.grant.Token)
					}
					held[m.result.grant.Token] = true
				}
			}
			if len(held) < 10 {
				t.Errorf("seed %d: only %d of %d attempts were granted", seed, len(held), len(c.attempts))
			}
		})
	}
}
