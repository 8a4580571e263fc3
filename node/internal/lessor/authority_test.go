package lessor

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// fakeAuthority has an open window and no TTL ceiling by default.
type fakeAuthority struct {
	closed      atomic.Bool
	acknowledge chan struct{}                         // if not nil, WaitToAcknowledge receives from it
	deadline    func(ttl time.Duration) clock.Instant // optional
	ceiling     atomic.Int64                          // a time.Duration, or 0
	raised      chan error                            // results for WaitForTTL
}

func (w *fakeAuthority) InitialDeadline(ttl time.Duration) clock.Instant {
	if w.deadline == nil {
		return 0
	}
	return w.deadline(ttl)
}

func (w *fakeAuthority) TTLAllowed(ttl time.Duration) bool {
	return w.ceiling.Load() == 0 || int64(ttl) <= w.ceiling.Load()
}

func (w *fakeAuthority) WaitForTTL(ctx context.Context, ttl time.Duration) error {
	if w.TTLAllowed(ttl) {
		return nil
	}
	select {
	case err := <-w.raised:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

var errNoWindow = &leases.UnavailableError{Reason: "no window"}

func (w *fakeAuthority) CheckWindow() error {
	if w.closed.Load() {
		return errNoWindow
	}
	return nil
}

func (w *fakeAuthority) WaitToAcknowledge(ctx context.Context) error {
	if w.acknowledge == nil {
		return nil
	}
	select {
	case <-w.acknowledge:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// newWindowFixture returns a holder of x and one waiter, in a cluster with an arbiter.
func newWindowFixture(t *testing.T, change ...func(*Config, *RaftConfig)) (*queueFixture, *fakeAuthority) {
	t.Helper()
	w := &fakeAuthority{}
	q := &queueFixture{t: t}
	q.lessor, q.log, q.end = startLessorWith(t, func(c *Config, r *RaftConfig) {
		r.Authority = w
		for _, f := range change {
			f(c, r)
		}
	})
	q.holder, q.holderEvents = openWithEvents(t, q.lessor)
	q.grant = mustGrant(t, q.log, q.holder, newRequest(0))
	q.addWaiter(newRequest(leases.Forever))
	return q, w
}

func TestReadsAndRenewalsRequireWindow(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q, w := newWindowFixture(t)
		calls := map[string]func() error{
			"renew":   func() error { _, err := q.holder.Renew(t.Context(), []leases.Ref{q.held()}); return err },
			"get":     func() error { _, err := q.lessor.Get(t.Context(), "x"); return err },
			"list":    func() error { _, err := q.lessor.List(t.Context(), "", "", 10); return err },
			"queue":   func() error { _, err := q.lessor.Queue(t.Context(), "x"); return err },
			"check":   func() error { _, err := q.lessor.Check(t.Context(), q.held()); return err },
			"no wait": func() error { _, err := q.waiter[0].Acquire(t.Context(), newRequest(0)); return err },
			"short wait": func() error {
				_, err := q.waiter[0].Acquire(t.Context(), newRequest(time.Second))
				return err
			},
		}
		for _, closed := range []bool{false, true} {
			w.closed.Store(closed)
			for name, call := range calls {
				if err := call(); errors.Is(err, leases.ErrUnavailable) != closed {
					t.Errorf("%s, window closed %v: got %v", name, closed, err)
				}
			}
		}
		if len(q.log.entries) != 0 {
			t.Errorf("%d entries were proposed, want none", len(q.log.entries))
		}
	})
}

// Neither queued nor new requests are proposed after the window closes (S39).
func TestNothingIsProposedWithoutAWindow(t *testing.T) {
	for _, on := range []bool{true, false} {
		bubble.Test(t, func(t *testing.T) {
			q, w := newWindowFixture(t, func(c *Config, _ *RaftConfig) {
				if !on {
					c.Rules = rules.Without(rules.WindowPropose)
				}
			})
			released := make(chan error, 1)
			go func() { released <- q.holder.Release(t.Context(), q.held()) }()
			entry := q.log.next()
			w.closed.Store(true)
			entry.commit()
			if err := received(t, released); err != nil {
				t.Errorf("release proposed within the window: %v", err)
			}
			time.Sleep(time.Second)
			if proposed := len(q.log.entries) > 0; proposed == on {
				t.Fatalf("rule on %v: the next waiter was proposed %v", on, proposed)
			}
			if !on {
				q.log.commitAll()
				q.checkGranted(0)
				return
			}
			c := newRequest(0)
			c.Name = "y"
			if a := received(t, goAcquire(t.Context(), q.holder, c)); !errors.Is(a.err, leases.ErrUnavailable) {
				t.Errorf("new request: got %v, want %v", a.err, leases.ErrUnavailable)
			}
			q.end()
			q.checkRejected(0, leases.ErrUnavailable)
			if len(q.log.entries) != 0 {
				t.Error("something was proposed")
			}
			time.Sleep(time.Second)
			checkIdle(t, q.lessor)
		})
	}
}

// Neither a committed grant nor its retry is acknowledged until the authority allows it (A1).
func TestCommittedGrantWaitsToBeAcknowledged(t *testing.T) {
	for _, want := range []error{nil, leases.ErrUnknownOutcome} {
		bubble.Test(t, func(t *testing.T) {
			q, w := newWindowFixture(t)
			w.acknowledge = make(chan struct{})
			c := newRequest(0)
			c.Name = "y"
			first := goAcquire(t.Context(), q.holder, c)
			q.log.next().commit()
			time.Sleep(time.Second)
			retry := goAcquire(t.Context(), q.holder, c)
			time.Sleep(time.Second)
			if received(t, first).err == nil || len(retry) > 0 {
				t.Fatal("the grant was acknowledged")
			}
			if want == nil {
				close(w.acknowledge)
			} else {
				q.end()
			}
			if a := received(t, retry); !errors.Is(a.err, want) {
				t.Errorf("got %v, want %v", a.err, want)
			}
		})
	}
}

func TestQueueSurvivesBriefWindowGap(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q, w := newWindowFixture(t)
		go q.holder.Release(t.Context(), q.held())
		entry := q.log.next()
		w.closed.Store(true)
		entry.commit()
		time.Sleep(time.Second)
		w.closed.Store(false)
		q.log.within(t, 2*retryDelay).commit()
		q.checkGranted(0)
	})
}

// Renewals within the window need no quorum check. Rejections do (V1), and a failed check does not
// undo other renewals in the same request.
func TestRenewInTheWindow(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q, w := newWindowFixture(t)
		time.Sleep(30 * time.Second)
		quorum := make(chan error)
		raftOf(q.lessor).quorum.check = func(context.Context) error { return <-quorum }
		both := []leases.Ref{q.held(), {Name: "y", Token: 7}}
		if errs, err := q.holder.Renew(t.Context(), both[:1]); err != nil || errs[0] != nil {
			t.Fatalf("renew: got %v, %v", errs, err)
		}
		q.lessor.mu.Lock()
		left := raftOf(q.lessor).maxRemaining(q.lessor.find("x"))
		q.lessor.mu.Unlock()
		if left != leases.AddDrift(time.Minute) {
			t.Errorf("the lease lasts for %v, want its TTL", left)
		}
		renew := func() <-chan []error {
			got := make(chan []error, 1)
			go func() {
				errs, err := q.holder.Renew(t.Context(), both)
				if err != nil {
					t.Error(err)
				}
				got <- errs
			}()
			synctest.Wait()
			return got
		}
		for _, c := range []struct {
			what      string
			quorumErr error
			closed    bool
			want      error
		}{
			{"confirmed", nil, false, leases.ErrNotHeld},
			{"not confirmed", leases.ErrNoQuorum, false, leases.ErrNoQuorum},
			{"confirmed too late", nil, true, leases.ErrUnavailable},
		} {
			got := renew()
			select {
			case errs := <-got:
				t.Fatalf("%s: got %v before the quorum check", c.what, errs)
			default:
			}
			w.closed.Store(c.closed)
			quorum <- c.quorumErr
			if errs := received(t, got); errs[0] != nil || !errors.Is(errs[1], c.want) {
				t.Errorf("%s: got %v, want the first renewed, the second %v", c.what, errs, c.want)
			}
		}
	})
}

func TestNoRenewalAfterTheDeadline(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q, _ := newWindowFixture(t)
		expiry := q.log.within(t, leases.AddDrift(time.Minute)+time.Second)
		if errs, err := q.holder.Renew(t.Context(), []leases.Ref{q.held()}); err != nil ||
			endReason(errs[0]) != leases.ReasonExpired {
			t.Errorf("got %v, %v, want ReasonExpired", errs, err)
		}
		expiry.commit()
		q.log.next().commit()
		q.checkGranted(0)
	})
}

// The authority can extend the initial deadlines (W4), but never shorten them.
func TestDeadlinesOfANewWindow(t *testing.T) {
	for _, c := range []struct {
		more, want time.Duration
	}{
		{10 * time.Second, 10*time.Second + leases.AddDrift(time.Minute)},
		{-10 * time.Second, leases.AddDrift(time.Minute)},
	} {
		bubble.Test(t, func(t *testing.T) {
			clk := clock.NewRuntime()
			q, _ := newWindowFixture(t, func(_ *Config, r *RaftConfig) {
				r.Authority.(*fakeAuthority).deadline = func(ttl time.Duration) clock.Instant {
					return clk.Now().Add(c.more + leases.AddDrift(ttl))
				}
			})
			time.Sleep(time.Second)
			q.lessor.Init(q.lessor.ctx)
			s, err := q.lessor.Get(t.Context(), "x")
			if err != nil || s.MaxRemaining != c.want {
				t.Errorf("got %v, %v, want at most %v", s.MaxRemaining, err, c.want)
			}
		})
	}
}

// With an arbiter, the root register must change first.
func TestNoBumpWithAnArbiter(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessorWith(t, func(_ *Config, r *RaftConfig) { r.Authority = &fakeAuthority{} })
		if err := log.fsm.Restore(tableAt(1, tokens.MaxCounter/2)); err != nil {
			t.Fatal(err)
		}
		mustGrant(t, log, openSession(t, le), newRequest(0))
		synctest.Wait()
		if n := len(log.entries); n != 0 {
			t.Errorf("%d entries were proposed", n)
		}
	})
}

func TestReclaimRenewsInRaftMode(t *testing.T) {
	for _, arbiter := range []bool{true, false} {
		bubble.Test(t, func(t *testing.T) {
			q := newQueueFixture(t, 0)
			if arbiter {
				q, _ = newWindowFixture(t)
			}
			time.Sleep(30 * time.Second)
			requested := []leases.ReclaimRequest{
				{Ref: q.held(), TTL: time.Minute},
				{Ref: leases.Ref{Name: "x", Token: q.grant.Token + 1}, TTL: time.Minute},
			}
			errs, err := q.holder.Reclaim(t.Context(), 7, withProofs(requested))
			if err != nil || errs[0] != nil || !errors.Is(errs[1], leases.ErrNotHeld) {
				t.Errorf("got %v, %v, want the first renewed, the second rejected", errs, err)
			}
			q.lessor.mu.Lock()
			left := q.lessor.replicator.maxRemaining(q.lessor.find("x"))
			q.lessor.mu.Unlock()
			if left != leases.AddDrift(time.Minute) {
				t.Errorf("it lasts for %v, want its TTL", left)
			}
			if _, err := q.holder.Reclaim(t.Context(), 7, []leases.ReclaimRequest{{Ref: q.held()}}); !errors.Is(err,
				leases.ErrInvalid) {
				t.Errorf("without a TTL: got %v, want %v", err, leases.ErrInvalid)
			}
		})
	}
}

func TestDrainFailsWaitersAndAwaitsInflightOps(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q, _ := newWindowFixture(t)
		c := newRequest(0)
		c.Name = "y"
		proposed := goAcquire(t.Context(), q.holder, c)
		entry := q.log.next()
		z := newRequest(0)
		z.Name = "z"
		next := goAcquire(t.Context(), q.holder, z) // in the next entry
		drained := make(chan error, 1)
		go func() { drained <- q.lessor.Drain(t.Context()) }()
		q.checkRejected(0, leases.ErrUnavailable)
		for name, err := range map[string]error{
			"acquire": received(t, goAcquire(t.Context(), q.holder, newRequest(leases.Forever))).err,
			"release": q.holder.Release(t.Context(), q.held()),
		} {
			if !errors.Is(err, leases.ErrUnavailable) {
				t.Errorf("%s: got %v, want %v", name, err, leases.ErrUnavailable)
			}
		}
		if _, err := q.holder.Renew(t.Context(), []leases.Ref{q.held()}); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("renew: got %v, want %v", err, leases.ErrUnavailable)
		}
		if _, err := q.lessor.open(leases.NewID(), leases.Info{}, func(leases.Event) {}); !errors.Is(err,
			leases.ErrUnavailable) {
			t.Errorf("open: got %v, want %v", err, leases.ErrUnavailable)
		}
		if q.holder.StartAcquire(newRequest(0), func(leases.Grant, error) {}) ||
			q.holder.StartRelease(q.held(), func(error) {}) {
			t.Error("a request was admitted")
		}
		for _, e := range []*logEntry{entry, nil} {
			if e == nil {
				e = q.log.next()
			}
			if len(drained) != 0 {
				t.Error("Drain returned with ops in flight")
			}
			e.commit()
			synctest.Wait()
		}
		if err := received(t, drained); err != nil {
			t.Error(err)
		}
		for _, got := range []<-chan acquireResult{proposed, next} {
			if a := received(t, got); a.err != nil {
				t.Errorf("in-flight acquire: %v", a.err)
			}
		}
		time.Sleep(2 * leases.AddDrift(time.Minute)) // leases no longer expire
		if len(q.log.entries) != 0 {
			t.Error("something was proposed")
		}
		if err := q.lessor.Drain(t.Context()); err != nil {
			t.Errorf("again: %v", err)
		}
		checkIdle(t, q.lessor)
	})
}

func TestDrainPreventsRequeueing(t *testing.T) {
	for _, successor := range []bool{true, false} {
		bubble.Test(t, func(t *testing.T) {
			q, _ := newWindowFixture(t)
			if successor {
				q.transfer(0)
				q.log.all[len(q.log.all)-1].fail(raft.ErrEnqueueTimeout)
				synctest.Wait()
				_, w := q.transfer(0)
				go q.lessor.Drain(t.Context())
				synctest.Wait()
				w.fail(raft.ErrEnqueueTimeout)
			} else {
				go q.holder.Release(t.Context(), q.held())
				q.log.next().commit()
				w := q.log.next()
				go q.lessor.Drain(t.Context())
				synctest.Wait()
				w.fail(raft.ErrEnqueueTimeout)
			}
			q.checkRejected(0, leases.ErrUnavailable)
			time.Sleep(time.Second)
			checkIdle(t, q.lessor)
		})
	}
}

func TestDrainHonorsContext(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q, _ := newWindowFixture(t)
		go q.holder.Release(t.Context(), q.held())
		q.log.next()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := q.lessor.Drain(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want %v", err, context.DeadlineExceeded)
		}
	})
}

// An acquire above the ceiling waits for it to rise, and fails if it is lowered again (W5).
func TestAcquireWaitsForTTLCeiling(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		raised := make(chan error)
		w := &fakeAuthority{raised: raised}
		w.ceiling.Store(int64(30 * time.Second))
		le, log, _ := startLessorWith(t, func(_ *Config, r *RaftConfig) { r.Authority = w })
		s := openSession(t, le)
		long := newRequest(0) // of a minute
		if s.StartAcquire(long, func(leases.Grant, error) {}) {
			t.Error("StartAcquire admitted a TTL above the ceiling")
		}
		got := goAcquire(t.Context(), s, long)
		if len(got) != 0 || len(log.entries) != 0 {
			t.Fatal("it did not wait for the ceiling")
		}
		raised <- errNoWindow
		if a := received(t, got); !errors.Is(a.err, leases.ErrUnavailable) {
			t.Errorf("not raised: got %v, want %v", a.err, leases.ErrUnavailable)
		}
		got = goAcquire(t.Context(), s, long)
		raised <- nil // lowered again before admission
		if a := received(t, got); !errors.Is(a.err, leases.ErrUnavailable) {
			t.Errorf("lowered meanwhile: got %v, want %v", a.err, leases.ErrUnavailable)
		}
		got = goAcquire(t.Context(), s, long)
		w.ceiling.Store(int64(time.Minute))
		raised <- nil
		log.next().commit()
		if a := received(t, got); a.err != nil {
			t.Error(a.err)
		}
	})
}

func TestLongestTTLIncludesPendingAcquires(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q, _ := newWindowFixture(t)
		is := func(want time.Duration) {
			t.Helper()
			synctest.Wait()
			if got := q.lessor.LongestTTL(); got != want {
				t.Errorf("got %v, want %v", got, want)
			}
		}
		is(time.Minute)
		for _, ttl := range []time.Duration{4 * time.Minute, 2 * time.Minute, 3 * time.Minute} {
			c := newRequest(leases.Forever)
			c.TTL = ttl
			q.addWaiter(c)
		}
		is(4 * time.Minute) // waits
		q.cancel[1]()
		is(3 * time.Minute)
		transfer, entry := q.transfer(3)
		is(3 * time.Minute) // in flight
		entry.commit()
		q.checkTransfer(transfer, true, nil)
		token := q.checkGranted(3)
		is(3 * time.Minute) // held
		release(q.waiter[3], token)
		q.log.next().commit()
		is(2 * time.Minute) // waits behind one that is in flight
		q.log.next().fail(raft.ErrEnqueueTimeout)
		q.cancel[0]()
		q.cancel[2]()
		q.log.commitAll()
		time.Sleep(time.Second)
		is(0)
		checkIdle(t, q.lessor)
	})
}
