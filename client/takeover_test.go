package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// grace is the grace period for a TTL ceiling of DefaultTTL.
var grace = leases.AddDrift(DefaultTTL)

// checkReclaims checks that want leases were reclaimed in total, all in epoch.
func checkReclaims(t *testing.T, c *cluster, epoch uint32, want int) {
	t.Helper()
	got := 0
	for _, k := range c.callsOf("reclaim") {
		if got += k.size; k.epoch != epoch {
			t.Errorf("%d leases were reclaimed in epoch %d, want epoch %d", k.size, k.epoch, epoch)
		}
	}
	if got != want {
		t.Errorf("%d leases were reclaimed, want %d", got, want)
	}
}

// awaitReclaim waits until a reclaim has been sent.
func awaitReclaim(t *testing.T, c *cluster) {
	t.Helper()
	for range 1000 {
		if len(c.callsOf("reclaim")) > 0 {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
	t.Fatal("no lease was reclaimed within 10 s")
}

// The lease keeps its token and metadata.
func TestLeaseSurvivesTakeoverAndFailback(t *testing.T) {
	for name, breaks := range map[string]bool{"session survives": false, "session breaks": true} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				var log bytes.Buffer
				a := c.client(WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
				defer closeClient(t, a)
				time.Sleep(time.Second)
				l := acquire(t, a, "x", WithAttributes([]byte("blue")),
					WithLeaseOwner(leases.Owner{Label: "me", PID: 7}))
				token, acquired, before := l.Token(), time.Now(), l.Deadline()
				c.takeOver(grace)
				if breaks {
					c.breakAll(leases.ErrUnavailable)
				}
				time.Sleep(time.Minute)
				if l.Err() != nil || l.Token() != token || c.holder("x") != token {
					t.Fatalf("got %v, token %v, want it kept under %v", l.Err(), l.Token(), token)
				}
				if d := l.Deadline().Sub(before); d < 50*time.Second {
					t.Errorf("its deadline moved by %v in a minute, want it renewed all the time", d)
				}
				g := c.held["x"]
				if g.Owner.Label != "me" || g.Owner.PID != 7 || string(g.Attributes) != "blue" ||
					g.TTL != DefaultTTL || !g.at.Equal(acquired) {
					t.Errorf("the arbiter has owner %v, attributes %q, TTL %v, acquired at %v",
						g.Owner, g.Attributes, g.TTL, g.at)
				}
				c.failBack()
				time.Sleep(time.Minute)
				if l.Err() != nil || c.holder("x") != token {
					t.Errorf("after failback: got %v, held under %v, want it kept", l.Err(), c.holder("x"))
				}
				checkReclaims(t, c, 2, 1)
				a.flushLog(t.Context())
				const line = `level=INFO msg="reclaiming leases after a takeover" epoch=2`
				if got := log.String(); strings.Count(got, line) != 1 {
					t.Errorf("log: got\n%swant once: %s", got, line)
				}
				release(t, l)
				if c.holder("x") != 0 || c.expired != 0 {
					t.Error("it is still held after its release, or had to expire")
				}
			})
		})
	}
}

func TestLeaseExpiresIfReclaimIsImpossible(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		c.onOpen(func(context.Context, int) error { return leases.ErrUnavailable })
		c.takeOver(grace)
		c.breakAll(leases.ErrUnavailable)
		<-l.Done()
		if got, want := time.Since(bubbleStart), leases.SubDrift(DefaultTTL); got != want {
			t.Errorf("it ended after %v, want its own deadline, %v", got, want)
		}
		mustBe(t, "Err", l.Err(), leases.ErrExpired)
		c.onOpen(nil)
		time.Sleep(time.Minute)
		checkReclaims(t, c, 2, 0)
	})
}

func TestReleasedLeaseIsNotReclaimed(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l, m, n := acquire(t, a, "x"), acquire(t, a, "y"), acquire(t, a, "z")
		c.takeOver(grace)
		release(t, l)
		time.Sleep(time.Second)
		if passed, err := m.Transfer(t.Context(), leases.NewID()); passed || err != nil {
			t.Errorf("Transfer: got %v, %v, want false, nil", passed, err)
		}
		time.Sleep(10 * time.Second) // z is reclaimed
		release(t, n)
		checkReclaims(t, c, 2, 1)
		for _, name := range []string{"x", "y", "z"} {
			if token := c.holder(name); token != 0 {
				t.Errorf("%s is held under %v, want it free", name, token)
			}
		}
		mustBe(t, "Err", l.Err(), leases.ErrReleased)
	})
}

// The delayed reclaim leaves an orphan, which expires normally.
func TestReleaseDuringReclaimIsFinal(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		c.takeOver(grace)
		c.setFault(on("reclaim", fault{requestDelay: time.Second}))
		awaitReclaim(t, c)
		release(t, l)
		before := len(c.callsOf("renew"))
		time.Sleep(5 * time.Second)
		mustBe(t, "Err", l.Err(), leases.ErrReleased)
		if c.holder("x") != l.Token() {
			t.Errorf("held under %v, want the orphan's token", c.holder("x"))
		}
		if n := len(c.callsOf("renew")) - before; n != 0 {
			t.Errorf("%d renewals after the release, want none", n)
		}
		time.Sleep(leases.AddDrift(DefaultTTL))
		if c.holder("x") != 0 {
			t.Error("the orphan outlived its TTL")
		}
	})
}

func TestTryAcquireRetriesDuringGracePeriod(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, b)
		defer closeClient(t, a)
		held := acquire(t, a, "held")
		c.takeOver(grace)
		_, err := b.TryAcquire(within(t, 8*time.Second), "x")
		mustBe(t, "TryAcquire", err, leases.ErrGrace, context.DeadlineExceeded)
		if e, ok := errors.AsType[*leases.GraceError](err); !ok || e.Epoch != 2 || e.Remaining != grace-8*time.Second {
			t.Errorf("TryAcquire: got %v, want a *GraceError of epoch 2 and %v", err, grace-8*time.Second)
		}
		calls := c.callsOf("acquire")[1:]
		if len(calls) < 8 || len(calls) > 60 {
			t.Errorf("%d tries in 8s, want 8 to 60", len(calls))
		}
		for i, k := range calls[1:] {
			if d := k.at.Sub(calls[i].at); d > time.Second || k.attempt != calls[0].attempt {
				t.Errorf("try %d came %v after the one before, attempt %v, want 1 s at most, %v",
					i+2, d, k.attempt, calls[0].attempt)
			}
		}
		if n := len(c.callsOf("withdraw")); n != 0 {
			t.Errorf("%d rejected attempts were withdrawn, want none", n)
		}
		if n := c.opened; n != 2 {
			t.Errorf("%d sessions were opened, want 2: ErrGrace must not cause a reconnect", n)
		}
		// The held lease has been reclaimed by now.
		start := time.Now()
		_, err = b.TryAcquire(t.Context(), "held")
		mustBe(t, "TryAcquire of a reclaimed lease", err, leases.ErrHeld)
		if d := time.Since(start); d != 0 {
			t.Errorf("TryAcquire of a reclaimed lease took %v, want no delay", d)
		}
		l, err := b.TryAcquire(t.Context(), "x")
		if err != nil {
			t.Fatalf("TryAcquire: got %v, want the lease after the grace period", err)
		}
		if d := time.Since(bubbleStart); d < grace || d > grace+time.Second {
			t.Errorf("it was granted after %v, want within a second of %v", d, grace)
		}
		if l.Token().Epoch() != 2 {
			t.Errorf("got token %v, want one of epoch 2", l.Token())
		}
		release(t, l)
		release(t, held)
	})
}

func TestBackoffIsLimitedByGracePeriod(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		const short = 50 * time.Millisecond
		c.takeOver(short)
		l, err := a.TryAcquire(t.Context(), "x")
		if err != nil {
			t.Fatal(err)
		}
		if d := time.Since(bubbleStart); d > 2*short {
			t.Errorf("it was granted after %v, want %v at most", d, 2*short)
		}
		release(t, l)
	})
}

func TestWaitersKeepOrderDuringGracePeriod(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		got := make(chan int)
		var wg sync.WaitGroup
		wait := func(i int) {
			wg.Go(func() {
				l := acquire(t, a, "x")
				got <- i
				if d := time.Since(bubbleStart); d < grace {
					t.Errorf("waiter %d was granted the lease after %v, in the grace period", i, d)
				}
				release(t, l)
			})
			time.Sleep(100 * time.Millisecond)
		}
		wait(0) // before the takeover
		c.takeOver(grace - time.Since(bubbleStart))
		release(t, l)
		time.Sleep(time.Second)
		wait(1)
		wait(2)
		for want := range 3 {
			if i := <-got; i != want {
				t.Errorf("granted to waiter %d, want %d", i, want)
			}
		}
		wg.Wait()
		if d := time.Since(bubbleStart); d != grace {
			t.Errorf("all waiters finished after %v, want %v", d, grace)
		}
		attempts := map[leases.ID]bool{}
		for _, k := range c.callsOf("acquire") {
			attempts[k.attempt] = true
		}
		if len(attempts) != 4 {
			t.Errorf("%d attempts, want 4: each waiter keeps its own", len(attempts))
		}
	})
}

func TestAcquireTimesOutDuringGracePeriod(t *testing.T) {
	for name, held := range map[string]bool{"free": false, "held": true} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.client()
				defer closeClient(t, a)
				l := acquire(t, a, "x")
				c.takeOver(grace)
				want := leases.ErrHeld
				if !held {
					release(t, l)
					want = leases.ErrGrace
				}
				c.setFault(everything(fault{requestDelay: 20 * time.Millisecond, responseDelay: 20 * time.Millisecond}))
				_, err := a.Acquire(within(t, 10*time.Second), "x")
				mustBe(t, "Acquire", err, want, context.DeadlineExceeded)
				time.Sleep(time.Second)
				if n := c.waiters("x"); n != 0 {
					t.Errorf("%d waiters are left, want none", n)
				}
				if held {
					release(t, l)
				}
			})
		})
	}
}

// The client queues again with a new attempt (S46).
func TestUnconfirmedGrantIsNotReclaimed(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, b)
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		got := make(chan *Lease)
		go func() { got <- acquire(t, b, "x") }()
		time.Sleep(time.Second)
		c.setFault(on("renew", fault{err: leases.ErrUnavailable}))
		release(t, l)
		time.Sleep(time.Second)
		unconfirmed := c.holder("x")
		c.takeOver(grace)
		c.setFault(nil)
		m := <-got
		if unconfirmed != tokens.New(1, 2) || m.Token() != tokens.New(2, 1) {
			t.Errorf("got token %v after %v, want the first of epoch 2", m.Token(), unconfirmed)
		}
		checkReclaims(t, c, 2, 0)
		calls := c.callsOf("acquire")
		if calls[1].attempt == calls[len(calls)-1].attempt {
			t.Error("final errored attempt was reused")
		}
		if n := len(c.callsOf("withdraw")); n != 1 {
			t.Errorf("%d attempts were withdrawn, want 1: a handover may preserve the grant", n)
		}
		release(t, m)
	})
}

func TestLeaseKnownToBeBrokenIsNotReclaimed(t *testing.T) {
	t.Run("notified", func(t *testing.T) {
		inBubble(t, func(t *testing.T, c *cluster) {
			a := c.client()
			defer closeClient(t, a)
			l := acquire(t, a, "x")
			c.breakLease("x", true)
			<-l.Done()
			c.takeOver(grace)
			time.Sleep(5 * time.Second)
			checkReclaims(t, c, 2, 0)
			mustBeBroken(t, "Release", l.Release(t.Context()))
		})
	})
	t.Run("forgotten", func(t *testing.T) {
		inBubble(t, func(t *testing.T, c *cluster) {
			a := c.client()
			defer closeClient(t, a)
			l := acquire(t, a, "x")
			c.breakLease("x", false)
			c.takeOver(grace)
			time.Sleep(time.Minute)
			if l.Err() != nil {
				t.Errorf("got %v, want it kept: a takeover loses the broken flag", l.Err())
			}
			c.breakLease("x", false)
			<-l.Done()
			mustBeBroken(t, "Err", l.Err())
			mustBeBroken(t, "Release", l.Release(t.Context()))
		})
	})
	t.Run("reclaim rejected", func(t *testing.T) {
		inBubble(t, func(t *testing.T, c *cluster) {
			a := c.client()
			defer closeClient(t, a)
			l := acquire(t, a, "x")
			c.takeOver(grace)
			time.Sleep(6 * time.Second)
			c.breakLease("x", false)
			// Simulate a delayed response from before the first reclaim.
			c.setFault(on("renew", fault{perLease: &leases.GraceError{Epoch: 2}}))
			<-l.Done()
			mustBeBroken(t, "Err", l.Err())
			checkReclaims(t, c, 2, 2)
			c.setFault(nil)
			mustBeBroken(t, "Release", l.Release(t.Context()))
			if c.holder("x") != 0 {
				t.Error("its release has not freed it")
			}
		})
	})
}

func TestLeaseSurvivesRepeatedTakeovers(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		for range 3 {
			c.takeOver(grace)
			time.Sleep(grace)
			c.failBack()
			time.Sleep(time.Second)
		}
		if l.Err() != nil || c.holder("x") != tokens.New(1, 1) {
			t.Errorf("got %v, held under %v, want it kept under its first token", l.Err(), c.holder("x"))
		}
		var epochs []uint32
		for _, k := range c.callsOf("reclaim") {
			epochs = append(epochs, k.epoch)
		}
		if fmt.Sprint(epochs) != "[2 4 6]" {
			t.Errorf("reclaims in epochs %v, want [2 4 6]", epochs)
		}
		release(t, l)
	})
}

func TestReclaimIsRetriedInNewerEpoch(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		c.takeOver(grace)
		c.setFault(first(1, "reclaim", fault{requestDelay: time.Second}))
		awaitReclaim(t, c)
		c.failBack()
		c.takeOver(grace)
		time.Sleep(2 * time.Second)
		calls := c.callsOf("reclaim")
		if len(calls) != 2 || calls[0].epoch != 2 || calls[1].epoch != 4 ||
			calls[1].at.Sub(calls[0].at) != time.Second {
			t.Errorf("got %+v, want a reclaim in epoch 2, immediately followed by one in epoch 4", calls)
		}
		time.Sleep(time.Minute)
		if l.Err() != nil || c.holder("x") != l.Token() {
			t.Errorf("got %v, held under %v, want it kept", l.Err(), c.holder("x"))
		}
		release(t, l)
	})
}

// The next renewal triggers another reclaim.
func TestLeaseSurvivesTransientReclaimErrors(t *testing.T) {
	for name, f := range map[string]fault{
		"lost":          {dropRequest: true},
		"response lost": {dropResponse: true},
		"broken":        {closed: true},
		"none":          {err: leases.ErrUnavailable},
		"each":          {perLease: leases.ErrUnavailable},
		"no quorum":     {perLease: leases.ErrNoQuorum},
		"invalid":       {perLease: &leases.InvalidError{Field: "ttl"}},
		"same epoch":    {perLease: &leases.GraceError{Epoch: 2}},
		"older epoch":   {perLease: &leases.GraceError{Epoch: 1}},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.client()
				defer closeClient(t, a)
				l := acquire(t, a, "x", WithTTL(20*time.Second))
				c.takeOver(leases.AddDrift(20 * time.Second))
				c.setFault(func(k call) fault { // the first renewal is due by 5 s, the lease ends at 19.8 s
					if k.op == "reclaim" && time.Since(bubbleStart) < 17*time.Second {
						return f
					}
					return fault{}
				})
				time.Sleep(time.Minute)
				if l.Err() != nil || c.holder("x") != l.Token() {
					t.Errorf("got %v, held under %v, want it kept under %v", l.Err(), c.holder("x"), l.Token())
				}
				if n := len(c.callsOf("reclaim")); n > 50 {
					t.Errorf("%d reclaims, want backoff", n)
				}
				release(t, l)
			})
		})
	}
}

// The takeover is also logged only once.
func TestReclaimsAreBatched(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		const n = 1000
		var log bytes.Buffer
		a := c.client(WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
		defer closeClient(t, a)
		all := make([]*Lease, n)
		var wg sync.WaitGroup
		for i := range all {
			wg.Go(func() {
				time.Sleep(time.Duration(i) * time.Millisecond)
				all[i] = acquire(t, a, fmt.Sprint(i))
			})
		}
		wg.Wait()
		time.Sleep(10 * time.Second)
		c.takeOver(grace)
		time.Sleep(20 * time.Second)
		calls := c.callsOf("reclaim")
		reclaimed := 0
		for _, k := range calls {
			if reclaimed += k.size; k.size > maxBatch {
				t.Errorf("%d leases in one request, want %d at most", k.size, maxBatch)
			}
		}
		if reclaimed != n || len(calls) > 6 {
			t.Errorf("%d leases were reclaimed in %d requests, want %d in 6 at most", reclaimed, len(calls), n)
		}
		a.flushLog(t.Context())
		if got := strings.Count(log.String(), "reclaiming leases after a takeover"); got != 1 {
			t.Errorf("the takeover was logged %d times, want once", got)
		}
		for _, l := range all {
			if l.Err() != nil || c.holder(l.Name()) != l.Token() || l.Token().Epoch() != 1 {
				t.Fatalf("lease %s: got %v, held under %v, want it kept under %v",
					l.Name(), l.Err(), c.holder(l.Name()), l.Token())
			}
			wg.Go(func() { release(t, l) })
		}
		wg.Wait()
	})
}

// Such a node returns a transient error for each lease.
func TestClientLeavesNodeWithoutArbiter(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l, m := acquire(t, a, "x"), acquire(t, a, "y")
		c.setFault(func(k call) fault {
			if k.op == "renew" && k.conn == 1 {
				return fault{perLease: &leases.UnavailableError{Reason: "the arbiter is unreachable"}}
			}
			return fault{}
		})
		c.takeOver(grace)
		time.Sleep(8 * time.Second)
		calls := c.callsOf("renew")
		if len(calls) < 3 || calls[1].conn != 1 || calls[maxTransientErrors].conn != 2 {
			t.Fatalf("got %+v, want a node switch after %d transient errors", calls, maxTransientErrors)
		}
		checkReclaims(t, c, 2, 2)
		synctest.Wait()
		if l.Err() != nil || m.Err() != nil {
			t.Errorf("got %v, %v, want both kept", l.Err(), m.Err())
		}
		release(t, l)
		release(t, m)
	})
}

func TestPartialFailureKeepsSession(t *testing.T) {
	unknown := leases.ErrUnavailable
	rejected := &leases.NotHeldError{Name: "x"}
	for _, test := range []struct {
		results []error
		want    error
	}{
		{[]error{nil}, nil},
		{[]error{unknown}, unknown},
		{[]error{unknown, leases.ErrNoQuorum}, unknown},
		{[]error{unknown, nil}, nil},
		{[]error{unknown, rejected}, nil},
		{[]error{unknown, &leases.GraceError{Epoch: 2}}, nil},
	} {
		if got := allTransient(test.results); got != test.want {
			t.Errorf("%v: got %v, want %v", test.results, got, test.want)
		}
	}
}
