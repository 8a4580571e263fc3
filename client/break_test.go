package client

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/leases"
)

// mustBeBroken checks that err reports a broken lease.
func mustBeBroken(t *testing.T, what string, err error) {
	t.Helper()
	mustBe(t, what, err, leases.ErrLost, leases.ErrNotHeld)
	if notHeld, ok := errors.AsType[*leases.NotHeldError](err); !ok || notHeld.Reason != leases.ReasonBroken ||
		notHeld.Token == 0 {
		t.Errorf("%s: got %v, want a *NotHeldError that says that the lease was broken", what, err)
	}
}

func TestBrokenLeaseStopsRenewingAndIsReleased(t *testing.T) {
	for name, notified := range map[string]bool{"notified": true, "renewal rejected": false} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a, b := c.client(), c.client()
				defer closeClient(t, b)
				defer closeClient(t, a)
				l := acquire(t, a, "x")
				got := make(chan *Lease)
				go func() { got <- acquire(t, b, "x") }()
				time.Sleep(time.Second)
				c.breakLease("x", notified)
				synctest.Wait()
				if notified != (l.Err() != nil) {
					t.Errorf("Err after the break: got %v, want an error only if the holder was notified", l.Err())
				}
				<-l.Done()
				mustBeBroken(t, "Context's cause", context.Cause(l.Context()))
				mustBeBroken(t, "Err", l.Err())
				before := len(c.callsOf("renew"))
				time.Sleep(5 * time.Second) // the application is stopping its work
				if n := len(c.callsOf("renew")) - before; n != 0 {
					t.Errorf("%d renewals of a broken lease, want none", n)
				}
				if c.holder("x") != l.Token() || l.Token() == 0 {
					t.Error("the lease was freed before its release")
				}
				mustBeBroken(t, "Release", l.Release(t.Context()))
				mustBeBroken(t, "another Release", l.Release(t.Context()))
				if n := len(c.callsOf("release")); n != 1 {
					t.Errorf("%d releases were sent, want 1", n)
				}
				if c.holder("x") == l.Token() || c.expired != 0 {
					t.Error("its release has not freed it")
				}
				release(t, <-got)
			})
		})
	}
}

func TestBrokenLeaseReleaseRetriesUntilExpiry(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x", WithTTL(10*time.Second))
		c.breakLease("x", true)
		<-l.Done()
		c.setFault(everything(fault{dropRequest: true}))
		err := l.Release(within(t, time.Second))
		mustBeBroken(t, "Release", err)
		mustBe(t, "Release", err, leases.ErrUnknownOutcome, context.DeadlineExceeded)
		err = l.Release(t.Context())
		mustBeBroken(t, "another Release", err)
		mustBe(t, "another Release", err, leases.ErrUnknownOutcome)
		if got, want := time.Since(bubbleStart), leases.AddDrift(10*time.Second); got != want {
			t.Errorf("it was tried for %v, want %v", got, want)
		}
	})
}

func TestUnreleasedBrokenLeaseExpires(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		l := acquire(t, a, "x", WithManualRelease(), WithTTL(10*time.Second))
		c.breakLease("x", true)
		<-l.Done()
		start := time.Now()
		closeClient(t, a)
		if got, want := time.Since(start), leases.SubDrift(10*time.Second); got > want || got == 0 {
			t.Errorf("Close waited for %v, want until the lease's deadline, at most %v", got, want)
		}
		mustBeBroken(t, "Release", l.Release(t.Context()))
		if n := len(c.callsOf("release")); n != 0 {
			t.Errorf("%d releases were sent after the deadline, want none", n)
		}
	})
}

func TestCloseNamesABrokenLease(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		l := acquire(t, a, "x", WithManualRelease(), WithTTL(time.Minute))
		c.breakLease("x", true)
		<-l.Done()
		err := a.Close(within(t, time.Second))
		mustBe(t, "Close", err, context.DeadlineExceeded)
		if err == nil || !strings.Contains(err.Error(), `lease "x" (token`) ||
			!strings.Contains(err.Error(), "the application has not released it") {
			t.Errorf("Close: got %v, want it to name what is left", err)
		}
		before := len(c.calls)
		mustBeBroken(t, "Release", l.Release(t.Context()))
		if n := len(c.calls) - before; n != 0 {
			t.Errorf("%d requests after Close, want none", n)
		}
	})
}

func TestImmediateBreakNeedsNoRelease(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		l := acquire(t, a, "x")
		c.breakLease("x", true)
		<-l.Done()
		c.endLease("x")
		start := time.Now()
		closeClient(t, a)
		if d := time.Since(start); d != 0 {
			t.Errorf("Close waited for %v, want no wait", d)
		}
		mustBeBroken(t, "Release", l.Release(t.Context()))
		if n := len(c.callsOf("release")); n != 0 {
			t.Errorf("%d releases, want none", n)
		}
	})
}

// The holder may learn of an immediate break only from a rejected renewal.
func TestImmediateBreakIsDetectedByRenewal(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		notHeld := &leases.NotHeldError{Name: "x", Token: l.Token(), Reason: leases.ReasonBroken}
		c.setFault(func(k call) fault {
			if k.op == "renew" {
				return fault{perLease: notHeld}
			}
			return fault{}
		})
		c.mu.Lock()
		c.end(c.held["x"], leases.ChangeBroken)
		c.mu.Unlock()
		<-l.Done()
		mustBeBroken(t, "Release", l.Release(t.Context()))
	})
}

func TestBrokenLeaseCanBeTransferred(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, b)
		defer closeClient(t, a)
		w := queueUp(t, a, b)
		c.breakLease("x", true)
		<-w.lease.Done()
		transferred, err := w.lease.Transfer(t.Context(), w.waiters[1])
		mustBeBroken(t, "Transfer", err)
		if !transferred {
			t.Error("Transfer: got false, want true despite the break")
		}
		release(t, <-w.leases[1])
		release(t, <-w.leases[0])
	})
}

func TestBrokenUnconfirmedGrantIsWithdrawn(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, b)
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		got := make(chan *Lease)
		go func() { got <- acquire(t, b, "x") }()
		time.Sleep(time.Second)
		c.setFault(first(1, "renew", fault{dropRequest: true}))
		release(t, l)
		synctest.Wait()
		unconfirmed := c.holder("x")
		c.breakLease("x", true)
		m := <-got
		if m.Token() <= unconfirmed || m.Err() != nil || c.expired != 0 {
			t.Errorf("got token %v, %v, %d expired, want one higher than %v, nil, 0",
				m.Token(), m.Err(), c.expired, unconfirmed)
		}
		if n := len(c.callsOf("withdraw")); n != 1 {
			t.Errorf("%d withdrawals, want 1", n)
		}
		release(t, m)
	})
}
