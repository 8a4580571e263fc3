package lessor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

type transferResult struct {
	transferred bool
	err         error
}

// goTransfer starts a transfer of x and waits until the lessor has admitted it.
func goTransfer(s *session, token tokens.Token, to leases.ID) <-chan transferResult {
	got := make(chan transferResult, 1)
	go func() {
		transferred, err := s.Transfer(context.Background(), leases.Ref{Name: "x", Token: token}, to)
		got <- transferResult{transferred, err}
	}()
	synctest.Wait()
	return got
}

// queueFixture has a holder of x and its waiters, in arrival order.
type queueFixture struct {
	t            *testing.T
	lessor       *Lessor
	log          *fakeLog
	end          context.CancelFunc
	holder       *session
	grant        leases.Grant
	holderEvents *eventRecorder
	requests     []leases.AcquireRequest
	waiter       []*session
	events       []*eventRecorder
	got          []<-chan acquireResult
	cancel       []context.CancelFunc
}

func newQueueFixture(t *testing.T, waiters int) *queueFixture {
	t.Helper()
	q := &queueFixture{t: t}
	q.lessor, q.log, q.end = startLessor(t)
	q.holder, q.holderEvents = openWithEvents(t, q.lessor)
	q.grant = mustGrant(t, q.log, q.holder, newRequest(0))
	for range waiters {
		q.addWaiter(newRequest(leases.Forever))
	}
	return q
}

func (q *queueFixture) addWaiter(c leases.AcquireRequest) {
	q.t.Helper()
	s, h := openWithEvents(q.t, q.lessor)
	ctx, leave := context.WithCancel(context.Background())
	q.t.Cleanup(leave)
	q.requests, q.waiter, q.events, q.cancel = append(q.requests, c), append(q.waiter, s), append(q.events,
		h), append(q.cancel, leave)
	q.got = append(q.got, goAcquire(ctx, s, c))
}

func (q *queueFixture) waiterID(i int) leases.ID {
	return proof.WaiterID(q.waiter[i].id, q.requests[i].Attempt)
}

// transfer starts a transfer to waiter i and returns its result channel and log entry.
func (q *queueFixture) transfer(i int) (<-chan transferResult, *logEntry) {
	q.t.Helper()
	got := goTransfer(q.holder, q.grant.Token, q.waiterID(i))
	w := q.log.next()
	if ops := w.ops(); len(ops) != 1 || ops[0].Kind != table.KindTransfer || ops[0].Attempt != q.requests[i].Attempt {
		q.t.Fatalf("got entry %v, want the transfer to waiter %d", ops, i)
	}
	return got, w
}

// checkWaiters checks the queue's contents and order.
func (q *queueFixture) checkWaiters(want ...int) {
	q.t.Helper()
	synctest.Wait()
	waiters, err := q.lessor.Queue(context.Background(), "x")
	if err != nil {
		q.t.Fatal(err)
	}
	var ids []leases.ID
	for i := range q.requests {
		ids = append(ids, q.waiterID(i))
	}
	var got []int
	for i, w := range waiters {
		if w.Position != i+1 {
			q.t.Errorf("waiter %d has position %d", i, w.Position)
		}
		got = append(got, slices.Index(ids, w.ID))
	}
	if !slices.Equal(got, want) {
		q.t.Errorf("waiting: got %v, want %v", got, want)
	}
	q.lessor.mu.Lock()
	defer q.lessor.mu.Unlock()
	if q.lessor.waiters != len(want) {
		q.t.Errorf("count of waiters: got %d, want %d", q.lessor.waiters, len(want))
	}
}

// checkGranted checks that waiter i has the lease, and returns its token.
func (q *queueFixture) checkGranted(i int) tokens.Token {
	q.t.Helper()
	synctest.Wait()
	select {
	case a := <-q.got[i]:
		if a.err != nil || !a.grant.Waited {
			q.t.Fatalf("waiter %d: got %+v, %v, want a grant with Waited set", i, a.grant, a.err)
		}
		return a.grant.Token
	default:
		q.t.Fatalf("waiter %d has no response", i)
		return 0
	}
}

// checkRejected checks waiter i's error.
func (q *queueFixture) checkRejected(i int, want error) {
	q.t.Helper()
	synctest.Wait()
	select {
	case a := <-q.got[i]:
		if !errors.Is(a.err, want) {
			q.t.Errorf("waiter %d: got %+v, %v, want %v", i, a.grant, a.err, want)
		}
	default:
		q.t.Errorf("waiter %d has no response, want %v", i, want)
	}
}

// checkGrantOrder grants and releases the lease for each waiter in order, leaving the lessor idle.
func (q *queueFixture) checkGrantOrder(order ...int) {
	q.t.Helper()
	for _, i := range order {
		q.log.next().commit()
		release(q.waiter[i], q.checkGranted(i))
		q.log.next().commit()
	}
	checkIdle(q.t, q.lessor)
	if l := q.lessor.find("x"); l != nil {
		q.t.Errorf("x is held under %v", l.Token)
	}
}

func (q *queueFixture) checkTransfer(got <-chan transferResult, transferred bool, want error) {
	q.t.Helper()
	synctest.Wait()
	select {
	case g := <-got:
		if g.transferred != transferred || !errors.Is(g.err, want) {
			q.t.Errorf("the holder: got %v, %v, want %v, %v", g.transferred, g.err, transferred, want)
		}
	default:
		q.t.Errorf("the holder has no response")
	}
}

func endReason(err error) leases.EndReason {
	var e *leases.NotHeldError
	if !errors.As(err, &e) {
		return leases.ReasonUnknown
	}
	return e.Reason
}

// The successor gets a higher token and the short first deadline. Other waiters keep their order.
func TestTransferSkipsQueue(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 3)
		got, w := q.transfer(1)
		q.checkWaiters(0, 2)
		w.commit()
		q.checkTransfer(got, true, nil)
		token := q.checkGranted(1)
		if token <= q.grant.Token {
			t.Errorf("the successor's token: got %v, want more than %v", token, q.grant.Token)
		}
		s, err := q.lessor.Get(t.Context(), "x")
		if err != nil {
			t.Fatal(err)
		}
		if s.Token != token || s.MaxRemaining != leases.AddDrift(leases.FirstDeadline) ||
			s.Last.Reason != leases.ReasonTransferred || s.Last.Token != q.grant.Token || s.Last.Next != token {
			t.Errorf("got %+v, want token %v, for %v, after one that was transferred",
				s, token, leases.AddDrift(leases.FirstDeadline))
		}
		if errs, err := q.holder.Renew(t.Context(), []leases.Ref{{Name: "x", Token: q.grant.Token}}); err != nil ||
			endReason(errs[0]) != leases.ReasonTransferred {
			t.Errorf("a renewal by the holder: got %v, %v, want ReasonTransferred", errs, err)
		}
		if errs, err := q.waiter[1].Renew(t.Context(), []leases.Ref{{Name: "x", Token: token}}); err != nil ||
			errs[0] != nil {
			t.Errorf("the successor's confirmation: got %v, %v", errs, err)
		}
		release(q.waiter[1], token)
		q.log.next().commit()
		q.checkGrantOrder(0, 2)
	})
}

// After a leader change, a client that copied an ID may be queued ahead of its owner.
func TestTransferIgnoresCopiedIDs(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 1)
		q.addWaiter(q.requests[0])
		listed, err := q.lessor.Queue(t.Context(), "x")
		if err != nil {
			t.Fatal(err)
		}
		got := goTransfer(q.holder, q.grant.Token, listed[1].ID)
		q.log.next().commit()
		q.checkTransfer(got, true, nil)
		q.checkGranted(1)
	})
}

func TestTransferWithoutWaiterReleases(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 2)
		got := goTransfer(q.holder, q.grant.Token, leases.NewID())
		q.log.next().commit()
		q.checkTransfer(got, false, nil)
		q.checkGrantOrder(0, 1)
	})
}

func TestInvalidTransfers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 1)
		for _, c := range []struct {
			h  leases.Ref
			to leases.ID
		}{
			{leases.Ref{Name: "x", Token: q.grant.Token}, leases.ID{}},
			{leases.Ref{Name: "@x/", Token: q.grant.Token}, q.requests[0].Attempt},
			{leases.Ref{Name: "x"}, q.requests[0].Attempt},
		} {
			if _, err := q.holder.Transfer(t.Context(), c.h, c.to); !errors.Is(err, leases.ErrInvalid) {
				t.Errorf("transfer %v to %v: got %v, want %v", c.h, c.to, err, leases.ErrInvalid)
			}
		}
		if len(q.log.entries) != 0 {
			t.Error("an invalid transfer was proposed")
		}
	})
}

func TestOnlyHolderCanTransfer(t *testing.T) {
	for _, c := range []struct {
		what string
		from func(q *queueFixture) (*session, tokens.Token)
		want leases.EndReason
	}{
		{
			"another session", func(q *queueFixture) (*session, tokens.Token) {
				return q.waiter[1], q.grant.Token
			}, leases.ReasonUnknown,
		},
		{
			"another token", func(q *queueFixture) (*session, tokens.Token) {
				return q.holder, q.grant.Token + 7
			}, leases.ReasonUnknown,
		},
		{"a delayed duplicate", func(q *queueFixture) (*session, tokens.Token) {
			old := q.grant.Token
			release(q.holder, old)
			q.log.next().commit()
			q.log.next().commit()
			q.checkGranted(0)
			return q.holder, old
		}, leases.ReasonReleased},
	} {
		t.Run(c.what, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				q := newQueueFixture(t, 3)
				s, token := c.from(q)
				time.Sleep(time.Second) // flush position updates
				for _, h := range q.events {
					h.take()
				}
				before, _ := q.lessor.Queue(t.Context(), "x")
				holder := q.lessor.find("x").Token
				got := goTransfer(s, token, q.waiterID(2))
				w := q.log.next()
				if op := w.ops()[0]; op.Kind != table.KindRelease {
					t.Errorf("proposed a %v, want a plain release", op.Kind)
				}
				w.commit()
				g := received(t, got)
				if g.transferred || !errors.Is(g.err, leases.ErrNotHeld) || endReason(g.err) != c.want {
					t.Errorf("got %v, %v, want %v", g.transferred, g.err, c.want)
				}
				time.Sleep(time.Second)
				for i, h := range q.events {
					if e := h.take(); len(e) != 0 {
						t.Errorf("waiter %d received %v", i, e)
					}
				}
				if after, _ := q.lessor.Queue(t.Context(), "x"); len(after) != len(before) {
					t.Errorf("waiting: got %v, want %v", after, before)
				}
				if now := q.lessor.find("x"); now == nil || now.Token != holder {
					t.Errorf("the holder: got %v, want %v", now, holder)
				}
			})
		})
	}
}

func TestDuplicateTransferIsHarmless(t *testing.T) {
	for _, committed := range []bool{false, true} {
		t.Run(fmt.Sprintf("after the first has completed %v", committed), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				q := newQueueFixture(t, 2)
				got, w := q.transfer(1)
				if committed {
					w.commit()
					synctest.Wait()
				}
				again := goTransfer(q.holder, q.grant.Token, q.waiterID(1))
				if !committed {
					w.commit()
				}
				q.log.next().commit()
				q.checkTransfer(got, true, nil)
				if g := received(t, again); g.transferred || endReason(g.err) != leases.ReasonTransferred {
					t.Errorf("duplicate: got %v, %v, want ReasonTransferred", g.transferred, g.err)
				}
				token := q.checkGranted(1)
				release(q.waiter[1], token)
				q.log.next().commit()
				q.checkGrantOrder(0)
			})
		})
	}
}

// Whatever happens during the transfer, the successor ends up granted, requeued or failed.
func TestSuccessorChangesDuringTransfer(t *testing.T) {
	type outcome struct {
		successor error
		stays     bool // queued
	}
	noReply := outcome{successor: leases.ErrUnknownOutcome}
	for _, c := range []struct {
		what                string
		meanwhile           func(q *queueFixture)
		transferred, failed outcome // if the transfer succeeds or fails
	}{
		{"waits", func(*queueFixture) {}, outcome{}, outcome{stays: true}},
		{"leaves", func(q *queueFixture) { q.cancel[1]() }, noReply, noReply},
		{"its session ends", func(q *queueFixture) { q.waiter[1].Close() }, noReply, noReply},
		{
			"wait times out", func(*queueFixture) { time.Sleep(11 * time.Second) },
			outcome{},
			outcome{successor: leases.ErrUnavailable},
		},
		{
			"is withdrawn", func(q *queueFixture) {
				go q.waiter[1].Withdraw(context.Background(), "x", q.requests[1].Attempt)
			},
			outcome{},
			outcome{successor: leases.ErrNotHeld}, // its Withdraw comes after the grant
		},
	} {
		for _, lost := range []error{nil, raft.ErrLeadershipTransferInProgress} {
			t.Run(fmt.Sprintf("%s, %v", c.what, lost), func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					q := newQueueFixture(t, 1)
					q.addWaiter(newRequest(10 * time.Second))
					q.addWaiter(newRequest(leases.Forever))
					got, w := q.transfer(1)
					c.meanwhile(q)
					synctest.Wait()
					want := c.transferred
					if lost == nil {
						w.commit()
						q.checkTransfer(got, true, nil)
					} else {
						want = c.failed
						w.fail(lost)
						q.checkTransfer(got, false, leases.ErrUnavailable)
					}
					synctest.Wait()
					switch {
					case want.stays:
						q.checkWaiters(0, 1, 2)
					case want.successor != nil:
						q.checkWaiters(0, 2)
						q.checkRejected(1, want.successor)
					default:
						q.checkWaiters(0, 2)
						q.checkGranted(1)
					}
					if lost != nil { // the holder falls back to a release
						release(q.holder, q.grant.Token)
						q.log.commitAll()
						q.checkGranted(0)
						return
					}
					// Without a renewal, the lease expires at the first deadline.
					q.log.within(t, leases.AddDrift(leases.FirstDeadline)+time.Second).commit()
					q.log.next().commit()
					q.checkGranted(0)
					q.checkWaiters(2)
				})
			})
		}
	}
}

// The result goes to the latest retry.
func TestSuccessorRetriesDuringTransfer(t *testing.T) {
	for _, lost := range []bool{false, true} {
		t.Run(fmt.Sprintf("lost %v", lost), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				q := newQueueFixture(t, 2)
				got, w := q.transfer(1)
				second, err := q.lessor.open(q.waiter[1].id, leases.Info{}, func(leases.Event) {})
				if err != nil {
					t.Fatal(err)
				}
				retry := goAcquire(t.Context(), second, q.requests[1])
				q.checkRejected(1, leases.ErrUnavailable)
				q.waiter[1].Close() // does not affect the retry
				if lost {
					w.fail(raft.ErrEnqueueTimeout)
					q.checkTransfer(got, false, leases.ErrUnavailable)
					q.checkWaiters(0, 1)
					got, w = q.transfer(1)
				}
				w.commit()
				q.checkTransfer(got, true, nil)
				if a := received(t, retry); a.err != nil || !a.grant.Waited {
					t.Errorf("the successor: got %+v, %v, want a grant with Waited set", a.grant, a.err)
				}
				q.checkWaiters(0)
			})
		})
	}
}

func TestFailedTransferRestoresPosition(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 4)
		got, w := q.transfer(2)
		q.cancel[0]()
		q.cancel[1]()
		q.checkWaiters(3)
		w.fail(raft.ErrEnqueueTimeout)
		q.checkTransfer(got, false, leases.ErrUnavailable)
		q.checkWaiters(2, 3)
		release(q.holder, q.grant.Token)
		q.log.next().commit()
		q.checkGrantOrder(2, 3)
	})
}

// Exactly one of the racing ops ends the lease, and the queue advances.
func TestTransferRacesWithExpiryAndBreak(t *testing.T) {
	brk := func(now bool) func(*queueFixture) {
		return func(q *queueFixture) {
			go q.lessor.Break(context.Background(), leases.Ref{Name: "x", Token: q.grant.Token}, now)
		}
	}
	expires := func(*queueFixture) { time.Sleep(leases.AddDrift(time.Minute)) }
	transfers := func(q *queueFixture) { go q.holder.Transfer(context.Background(), q.held(), q.waiterID(1)) }
	for _, c := range []struct {
		what          string
		first, second func(*queueFixture)
		transferred   bool
	}{
		{"expired before", expires, transfers, false},
		{"expired after", transfers, expires, true},
		{"broken before", brk(false), transfers, true},
		{"broken after", transfers, brk(false), true},
		{"broken before", brk(true), transfers, false},
		{"broken after", transfers, brk(true), true},
		{
			"released before", func(q *queueFixture) {
				go q.holder.Release(context.Background(), q.held())
			}, transfers, false,
		},
	} {
		t.Run(c.what, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				q := newQueueFixture(t, 3)
				c.first(q)
				first := q.log.next()
				c.second(q)
				synctest.Wait()
				first.commit()
				q.log.next().commit()
				if c.transferred {
					token := q.checkGranted(1)
					if l := q.lessor.find("x"); l == nil || l.Token != token || l.Broken {
						t.Fatalf("got %+v, want the successor's lease", l)
					}
					q.checkWaiters(0, 2)
					release(q.waiter[1], token)
					q.log.next().commit()
					q.checkGrantOrder(0, 2)
					return
				}
				q.checkGrantOrder(0, 1, 2)
			})
		})
	}
}

func (q *queueFixture) held() leases.Ref { return leases.Ref{Name: "x", Token: q.grant.Token} }

func TestTermEndsDuringATransfer(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := newQueueFixture(t, 2)
		got, w := q.transfer(1)
		q.end()
		q.checkTransfer(got, false, leases.ErrUnknownOutcome)
		q.checkRejected(1, leases.ErrUnknownOutcome)
		q.checkRejected(0, leases.ErrUnavailable)
		if g := received(t, goTransfer(q.holder, q.grant.Token, q.waiterID(1))); !errors.Is(g.err,
			leases.ErrUnavailable) && !errors.Is(g.err, leases.ErrUnknownOutcome) {
			t.Errorf("after the end: got %v, want an indeterminate error", g.err)
		}
		w.commit()
		checkIdle(t, q.lessor)
	})
}

// A transfer from an old epoch is proposed again. It becomes a release if the successor withdrew,
// because the withdrawal may precede it in the log.
func TestTransferDuringEpochBump(t *testing.T) {
	for _, withdrawn := range []bool{false, true} {
		t.Run(fmt.Sprintf("withdrawn %v", withdrawn), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				q := newQueueFixture(t, 2)
				if err := raftOf(q.lessor).proposer.Propose(table.Op{Kind: table.KindBump, Epoch: 2},
					func(table.Result, error) {}); err != nil {
					t.Fatal(err)
				}
				bump := q.log.next()
				got := goTransfer(q.holder, q.grant.Token, q.waiterID(1))
				bump.commit()
				stale := q.log.next()
				// The table has the new epoch, and the transfer has no result yet.
				stale.apply()
				if withdrawn {
					go q.waiter[1].Withdraw(context.Background(), "x", q.requests[1].Attempt)
					synctest.Wait()
				}
				stale.close()
				q.log.commitAll()
				if withdrawn {
					q.checkTransfer(got, false, nil)
					q.checkRejected(1, leases.ErrNotHeld)
					q.checkGranted(0)
					return
				}
				q.checkTransfer(got, true, nil)
				if token := q.checkGranted(1); token.Epoch() != 2 {
					t.Errorf("the successor's token: got %v, want one of epoch 2", token)
				}
				q.checkWaiters(0)
			})
		})
	}
}

func TestTransferReleasesIfTokensAreExhausted(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		if err := log.fsm.Restore(tableAt(1, tokens.MaxCounter-1)); err != nil {
			t.Fatal(err)
		}
		holder, successor, c := openSession(t, le), openSession(t, le), newRequest(leases.Forever)
		g := mustGrant(t, log, holder, newRequest(0))
		log.next().fail(raft.ErrEnqueueTimeout) // the bump
		waits := goAcquire(t.Context(), successor, c)
		got := goTransfer(holder, g.Token, proof.WaiterID(successor.id, c.Attempt))
		log.next().commit()
		log.next().commit()
		if g := received(t, got); g.transferred || g.err != nil {
			t.Errorf("the holder: got %v, %v, want a release", g.transferred, g.err)
		}
		if a := received(t, waits); !errors.Is(a.err, leases.ErrExhausted) {
			t.Errorf("the successor: got %v, want %v", a.err, leases.ErrExhausted)
		}
		checkIdle(t, le)
	})
}
