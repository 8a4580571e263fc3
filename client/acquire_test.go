package client

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens/guard"
)

func TestAcquireReturnsConfiguredLease(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.setFault(on("acquire", fault{responseDelay: time.Second}))
		start := a.clock.Now()
		l := acquire(t, a, "x", WithTTL(20*time.Second), WithAttributes([]byte("blue")),
			WithLeaseOwner(leases.Owner{Label: "me"}))
		if got, want := l.Deadline(), start.Add(leases.SubDrift(20*time.Second)); got != want {
			t.Errorf("Deadline: got %d, want %d, counted from the send time", got, want)
		}
		if l.Name() != "x" || l.Token() != c.holder("x") {
			t.Errorf("got lease %q with token %v, want \"x\" under %v", l.Name(), l.Token(), c.holder("x"))
		}
		if g := c.held["x"]; string(g.Attributes) != "blue" || g.Owner.Label != "me" {
			t.Errorf("the cluster has attributes %q, owner %v", g.Attributes, g.Owner)
		}
		if got, ok := FromContext(l.Context()); !ok || got != l {
			t.Errorf("FromContext: got %v, %v, want the lease", got, ok)
		}
		if got, err := guard.From(l.Context(), l.Name()); err != nil || got.Token != l.Token() {
			t.Errorf("guard.From: got %v, %v, want the fence with %v", got, err, l.Token())
		}
		if l.Err() != nil {
			t.Errorf("Err: got %v, want nil", l.Err())
		}
		release(t, l)
		if c.holder("x") != 0 {
			t.Error("the lease is still held after its release")
		}
	})
}

func TestLeaseContextInheritsValuesButNotCancellation(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		type key struct{}
		a := c.client()
		defer closeClient(t, a)
		ctx, cancel := context.WithCancel(context.WithValue(t.Context(), key{}, "value"))
		l, err := a.Acquire(ctx, "x")
		if err != nil {
			t.Fatal(err)
		}
		cancel()
		synctest.Wait()
		if l.Context().Err() != nil || l.Context().Value(key{}) != "value" {
			t.Errorf("Context: got error %v, value %v, want nil, value", l.Context().Err(), l.Context().Value(key{}))
		}
		release(t, l)
	})
}

func TestInvalidAcquireFailsLocally(t *testing.T) {
	c := newCluster()
	a := c.client()
	defer closeClient(t, a)
	for name, try := range map[string]func() (*Lease, error){
		"name":  func() (*Lease, error) { return a.Acquire(t.Context(), "@x") },
		"ttl":   func() (*Lease, error) { return a.Acquire(t.Context(), "x", WithTTL(time.Millisecond)) },
		"bytes": func() (*Lease, error) { return a.TryAcquire(t.Context(), "x", WithAttributes(make([]byte, 513))) },
	} {
		_, err := try()
		mustBe(t, name, err, leases.ErrInvalid)
	}
	if c.opened != 0 {
		t.Errorf("%d sessions were opened, want none", c.opened)
	}
}

func TestTryAcquireReportsHolder(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(WithOwner(leases.Owner{Label: "first"})), c.client()
		defer closeClient(t, a)
		defer closeClient(t, b)
		l := acquire(t, a, "x")
		for _, other := range []*Client{b, a} {
			start := time.Now()
			_, err := other.TryAcquire(t.Context(), "x")
			var by *leases.HeldError
			if !errors.As(err, &by) || by.Holder.Label != "first" {
				t.Errorf("TryAcquire: got %v, want a *HeldError that names the holder", err)
			}
			if d := time.Since(start); d != 0 {
				t.Errorf("TryAcquire took %v, want no delay", d)
			}
		}
		if n := len(c.callsOf("withdraw")); n != 0 {
			t.Errorf("%d rejected attempts were withdrawn, want none", n)
		}
		release(t, l)
	})
}

func TestTryAcquireRetriesWhileUnavailable(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.onOpen(func(context.Context, int) error {
			if time.Since(bubbleStart) < 10*time.Second {
				return leases.ErrNoQuorum
			}
			return nil
		})
		c.setFault(first(1, "acquire", fault{err: &leases.NotLeaderError{Node: "n"}}))
		l, err := a.TryAcquire(t.Context(), "x")
		if err != nil {
			t.Fatalf("TryAcquire: got %v, want a lease as soon as a node serves", err)
		}
		if d := time.Since(bubbleStart); d > 12*time.Second {
			t.Errorf("it took %v, want little more than 10 s", d)
		}
		if c.opened > 100 {
			t.Errorf("%d tries in 10 s, want backoff", c.opened)
		}
		release(t, l)
	})
}

// bubbleStart is the initial virtual time.
var bubbleStart = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)

func TestWaitersAreGrantedInFIFOOrder(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		var order []int
		var positions [3][]int
		done := make(chan int)
		for i := range 3 {
			go func() {
				l, err := a.Acquire(t.Context(), "x", OnQueued(func(p int) { positions[i] = append(positions[i], p) }))
				if err != nil {
					t.Error(err)
				}
				order = append(order, i)
				release(t, l)
				done <- i
			}()
			time.Sleep(time.Second)
		}
		time.Sleep(time.Minute) // periodic resends must keep the queue order
		release(t, l)
		for range 3 {
			<-done
		}
		if !slices.Equal(order, []int{0, 1, 2}) {
			t.Errorf("order: got %v, want [0 1 2]", order)
		}
		for i, p := range positions {
			if !slices.Equal(p, []int{i + 1}) {
				t.Errorf("waiter %d: got positions %v, want [%d]", i, p, i+1)
			}
		}
		if n := len(c.callsOf("acquire")); n < 4+3*7 || n > 4+3*16 {
			t.Errorf("%d requests were sent in a minute, want each resent about every 6 s", n)
		}
	})
}

func TestCanceledAcquireReportsLastFailure(t *testing.T) {
	tests := []struct {
		name string
		with func(c *cluster)
		ctx  func(context.Context) (context.Context, context.CancelFunc)
		want []error
	}{
		{"held, deadline", nil, func(ctx context.Context) (context.Context, context.CancelFunc) {
			return context.WithTimeout(ctx, 10*time.Second)
		}, []error{leases.ErrHeld, context.DeadlineExceeded}},
		{"held, canceled", nil, func(ctx context.Context) (context.Context, context.CancelFunc) {
			ctx, cancel := context.WithCancel(ctx)
			time.AfterFunc(10*time.Second, cancel)
			return ctx, cancel
		}, []error{leases.ErrHeld, context.Canceled}},
		{"no node serves", func(c *cluster) {
			c.onOpen(func(context.Context, int) error { return leases.ErrNoQuorum })
			c.breakAll(leases.ErrUnavailable)
		}, func(ctx context.Context) (context.Context, context.CancelFunc) {
			return context.WithTimeout(ctx, 10*time.Second)
		}, []error{leases.ErrNoQuorum, context.DeadlineExceeded}},
		{"no node responds", func(c *cluster) {
			c.onOpen(func(ctx context.Context, _ int) error { <-ctx.Done(); return context.Cause(ctx) })
			c.breakAll(leases.ErrUnavailable)
		}, func(ctx context.Context) (context.Context, context.CancelFunc) {
			return context.WithTimeout(ctx, 10*time.Second)
		}, []error{leases.ErrUnavailable, context.DeadlineExceeded}},
		{"wrong cluster", func(c *cluster) {
			c.onOpen(func(context.Context, int) error { return &leases.WrongClusterError{} })
		}, func(ctx context.Context) (context.Context, context.CancelFunc) {
			return context.WithTimeout(ctx, 10*time.Second)
		}, []error{leases.ErrWrongCluster, context.DeadlineExceeded}},
		{
			"responses are lost", func(c *cluster) { c.setFault(on("acquire", fault{dropRequest: true})) },
			func(ctx context.Context) (context.Context, context.CancelFunc) {
				return context.WithTimeout(ctx, 10*time.Second)
			},
			[]error{leases.ErrUnknownOutcome, context.DeadlineExceeded},
		},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				holder, a := c.client(WithOwner(leases.Owner{Label: "holder"})), c.client()
				l := acquire(t, holder, "x", WithTTL(time.Minute))
				if test.with != nil {
					test.with(c)
				}
				ctx, cancel := test.ctx(t.Context())
				defer cancel()
				start := time.Now()
				_, err := a.Acquire(ctx, "x")
				mustBe(t, "Acquire", err, test.want...)
				if d := time.Since(start); d != 10*time.Second {
					t.Errorf("it waited for %v, want 10 s", d)
				}
				if err != nil && strings.HasPrefix(err.Error(), "context") {
					t.Errorf("the error starts with the context's cause: %v", err)
				}
				c.setFault(nil)
				c.onOpen(nil)
				time.Sleep(time.Second)
				if n := c.waiters("x"); n != 0 {
					t.Errorf("%d waiters are left after a second, want none", n)
				}
				release(t, l)
				closeClient(t, a)
				closeClient(t, holder)
			})
		})
	}
}

// This must work despite network latency.
func TestAcquireTimeoutReportsHolder(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(WithOwner(leases.Owner{Label: "first"})), c.client()
		defer closeClient(t, a)
		defer closeClient(t, b)
		l := acquire(t, a, "x")
		c.setFault(everything(fault{requestDelay: 20 * time.Millisecond, responseDelay: 20 * time.Millisecond}))
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		_, err := b.Acquire(ctx, "x")
		var by *leases.HeldError
		if !errors.As(err, &by) || by.Holder.Label != "first" {
			t.Errorf("Acquire: got %v, want it to name the holder", err)
		}
		release(t, l)
	})
}

func TestTryAcquireDoesNotRetryExhausted(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.setFault(on("acquire", fault{err: &leases.ExhaustedError{Resource: "waiters", Limit: 1}}))
		_, err := a.TryAcquire(t.Context(), "x")
		mustBe(t, "TryAcquire", err, leases.ErrExhausted)
		if n := len(c.callsOf("withdraw")); n != 0 {
			t.Errorf("%d withdrawals, want none", n)
		}
	})
}

func TestAcquireWaitsForCapacity(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.setFault(func(k call) fault {
			if k.op == "acquire" && time.Since(bubbleStart) < time.Minute {
				return fault{err: &leases.ExhaustedError{Resource: "waiters", Limit: 1}}
			}
			return fault{}
		})
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		_, err := a.Acquire(ctx, "x")
		mustBe(t, "Acquire with a deadline", err, leases.ErrExhausted, context.DeadlineExceeded)
		explained := 0
		l, err := a.Acquire(t.Context(), "x", onLimit(func(error) { explained++ }))
		if err != nil || explained != 1 {
			t.Fatalf("got %v after %d explanations, want the lease after one", err, explained)
		}
		release(t, l)
	})
}

func TestClosedBackendIsNotRetried(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		c.onOpen(func(context.Context, int) error { return leases.ErrClosed })
		a := c.client()
		defer closeClient(t, a)
		_, err := a.Acquire(t.Context(), "x")
		mustBe(t, "Acquire", err, leases.ErrClosed)
		_, err = a.Info(t.Context())
		mustBe(t, "Info", err, leases.ErrClosed)
	})
}

func TestInfoRetriesUntilConnected(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.onOpen(func(_ context.Context, try int) error {
			if try < 3 {
				return leases.ErrUnavailable
			}
			return nil
		})
		info, err := a.Info(t.Context())
		if err != nil || info.ElectionTimeout != time.Second {
			t.Errorf("Info: got %+v, %v", info, err)
		}
		c.breakAll(leases.ErrUnavailable)
		c.onOpen(func(context.Context, int) error { return leases.ErrNoQuorum })
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = a.Info(ctx)
		mustBe(t, "Info", err, leases.ErrNoQuorum, context.DeadlineExceeded)
	})
}

// The retry goes to another node, and the TTL counts from the first send (S40).
func TestAcquireRetriesWithSameAttempt(t *testing.T) {
	for name, f := range map[string]fault{
		"response lost": {dropResponse: true},
		"lost":          {dropRequest: true},
		"broken":        {closed: true},
		"unknown":       {err: leases.ErrUnknownOutcome},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.client()
				defer closeClient(t, a)
				acquires := first(2, "acquire", f)
				c.setFault(func(k call) fault {
					if k.op == "renew" { // after two timeouts, one is due at once
						return fault{responseDelay: time.Millisecond}
					}
					return acquires(k)
				})
				start := a.clock.Now()
				l := acquire(t, a, "x", WithTTL(20*time.Second))
				calls := c.callsOf("acquire")
				if len(calls) != 3 || calls[0].attempt != calls[1].attempt || calls[0].attempt != calls[2].attempt {
					t.Fatalf("got %d requests %v, want 3 of one attempt", len(calls), calls)
				}
				if calls[0].conn == calls[2].conn {
					t.Error("all requests went to one node, want a switch")
				}
				if name == "response lost" && calls[1].at.Sub(calls[0].at) < 2*time.Second {
					t.Errorf("the first retry came after %v, want 2 s or more", calls[1].at.Sub(calls[0].at))
				}
				if got, want := l.Deadline(), start.Add(leases.SubDrift(20*time.Second)); got != want {
					t.Errorf("Deadline: got %v, want %v from the first send time", got, want)
				}
				if n := c.grants; n != 1 {
					t.Errorf("%d grants, want 1", n)
				}
				release(t, l)
			})
		})
	}
}

func TestLateGrantIsConfirmed(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.setFault(func(k call) fault {
			switch {
			case k.op == "acquire" && time.Since(bubbleStart) < 5*time.Second:
				return fault{dropResponse: true}
			case k.op == "renew":
				return fault{responseDelay: 300 * time.Millisecond}
			}
			return fault{}
		})
		l := acquire(t, a, "x", WithTTL(8*time.Second))
		renewals := c.callsOf("renew")
		if len(renewals) != 1 {
			t.Fatalf("%d renewals before Acquire returned, want 1", len(renewals))
		}
		if got, want := l.Deadline(),
			clock.Instant(renewals[0].at.Sub(bubbleStart)).Add(leases.SubDrift(8*time.Second)); got != want {
			t.Errorf("Deadline: got %v, want %v, from the confirmation's send time", got, want)
		}
		if now := time.Now(); !now.Equal(renewals[0].at.Add(300 * time.Millisecond)) {
			t.Errorf("Acquire returned at %v, want when the renewal completed", now)
		}
		release(t, l)
	})
}

func TestWaitedGrantIsConfirmed(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x", WithTTL(time.Minute))
		time.AfterFunc(time.Second, func() { l.Release(context.Background()) })
		// The first two confirmations are lost.
		c.setFault(first(2, "renew", fault{dropRequest: true}))
		b := acquire(t, a, "x", WithTTL(time.Minute))
		renewals := c.callsOf("renew")
		if len(renewals) != 3 {
			t.Fatalf("%d renewals before Acquire returned, want 3", len(renewals))
		}
		if got, want := b.Deadline(),
			clock.Instant(renewals[2].at.Sub(bubbleStart)).Add(leases.SubDrift(time.Minute)); got != want {
			t.Errorf("Deadline: got %v, want %v, from the confirmation's send time", got, want)
		}
		release(t, b)
	})
}

// The first grant expires before it is confirmed.
func TestRejectedConfirmationStartsNewAttempt(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		time.AfterFunc(time.Second, func() { l.Release(context.Background()) })
		c.setFault(func(k call) fault {
			return fault{dropRequest: k.op == "renew" && time.Since(bubbleStart) < 8*time.Second}
		})
		b := acquire(t, a, "x")
		calls := c.callsOf("acquire")
		if calls[1].attempt == calls[len(calls)-1].attempt {
			t.Error("final errored attempt was reused")
		}
		if c.expired != 1 || c.grants != 3 {
			t.Errorf("%d expired, %d grants, want 1 and 3", c.expired, c.grants)
		}
		if b.Token() != c.holder("x") {
			t.Errorf("got token %v, want the newest, %v", b.Token(), c.holder("x"))
		}
		release(t, b)
	})
}

func TestWithdrawnAttemptIsReplaced(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.setFault(first(1, "acquire", fault{err: &leases.NotHeldError{Name: "x", Reason: leases.ReasonWithdrawn}}))
		l := acquire(t, a, "x")
		if calls := c.callsOf("acquire"); len(calls) != 2 || calls[0].attempt == calls[1].attempt {
			t.Errorf("got %v, want two attempts", calls)
		}
		release(t, l)
	})
}

func TestWaiterLeavesHungNode(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, a)
		defer closeClient(t, b)
		l := acquire(t, a, "x", WithTTL(time.Minute))
		got := make(chan *Lease)
		go func() { got <- acquire(t, b, "x") }()
		time.Sleep(time.Second)
		hung := c.callsOf("acquire")[1].conn
		c.setFault(func(k call) fault { return fault{dropRequest: k.conn == hung} })
		time.Sleep(resendInterval + resendInterval + 3*time.Second)
		if n := c.waiters("x"); n != 1 {
			t.Errorf("%d waiters, want 1", n)
		}
		calls := c.callsOf("acquire")
		if last := calls[len(calls)-1]; last.conn == hung || last.attempt != calls[1].attempt {
			t.Errorf("got %+v, want the same attempt at another node", last)
		}
		release(t, l)
		release(t, <-got)
	})
}

// The waiter requeues with the same attempt ID.
func TestLeaseAndWaiterSurviveLeaderChange(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, a)
		defer closeClient(t, b)
		l := acquire(t, a, "x", WithTTL(10*time.Second))
		token := l.Token()
		got := make(chan *Lease)
		go func() { got <- acquire(t, b, "x") }()
		for range 5 {
			time.Sleep(3 * time.Second)
			until := time.Now().Add(2 * time.Second)
			c.onOpen(func(context.Context, int) error {
				if time.Now().Before(until) {
					return leases.ErrNoQuorum
				}
				return nil
			})
			c.changeLeader()
		}
		time.Sleep(3 * time.Second)
		if l.Err() != nil || l.Token() != token || c.holder("x") != token {
			t.Errorf("got %v, token %v, want the lease kept under %v", l.Err(), l.Token(), token)
		}
		attempts := map[leases.ID]bool{}
		for _, k := range c.callsOf("acquire") {
			attempts[k.attempt] = true
		}
		if len(attempts) != 2 || c.waiters("x") != 1 {
			t.Errorf("%d attempts, %d waiting, want 2 and 1", len(attempts), c.waiters("x"))
		}
		release(t, l)
		release(t, <-got)
	})
}

func TestGrantRacingWithTimeoutIsNotOrphaned(t *testing.T) {
	for range 50 {
		inBubble(t, func(t *testing.T, c *cluster) {
			a := c.client()
			c.setFault(on("acquire", fault{responseDelay: time.Second}))
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			l, err := a.Acquire(ctx, "x")
			if err == nil {
				release(t, l)
			}
			time.Sleep(time.Second)
			if c.holder("x") != 0 {
				t.Errorf("the lease is held after Acquire's %v", err)
			}
			closeClient(t, a)
		})
	}
}

func TestOnlyALastingFailureToConnectIsLogged(t *testing.T) {
	for outage, wantLines := range map[time.Duration]int{time.Second: 0, 10 * time.Second: 1} {
		inBubble(t, func(t *testing.T, c *cluster) {
			end := time.Now().Add(outage)
			c.onOpen(func(context.Context, int) error {
				if time.Now().Before(end) {
					return leases.ErrNoQuorum
				}
				return nil
			})

			var log strings.Builder
			a := c.client(WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
			acquire(t, a, "x")
			closeClient(t, a)

			if got := strings.Count(log.String(), "\n"); got != wantLines {
				t.Errorf("after an outage of %v: got %d lines, want %d:\n%s", outage, got, wantLines, &log)
			}
		})
	}
}

func TestConnectErrorIsNotWrappedTwice(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.onOpen(func(ctx context.Context, _ int) error {
			<-ctx.Done()
			return &leases.UnavailableError{Reason: "cannot reach n1"}
		})
		_, err := a.Acquire(within(t, 15*time.Second), "x")
		const want = `acquire lease "x": cannot reach n1: context deadline exceeded`
		if err == nil || err.Error() != want {
			t.Errorf("got %v, want %s", err, want)
		}
	})
}
