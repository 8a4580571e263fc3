package client

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/leases"
)

func TestReleaseEndsLeaseBeforeResponse(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		c.setFault(on("release", fault{requestDelay: 20 * time.Second, responseDelay: time.Second}))
		before := len(c.callsOf("renew"))
		done := make(chan error)
		go func() { done <- l.Release(t.Context()) }()
		synctest.Wait()
		mustBe(t, "Err while the release is in flight", l.Err(), leases.ErrReleased)
		mustBe(t, "Context's cause", context.Cause(l.Context()), leases.ErrReleased)
		if err := <-done; err == nil {
			t.Error("Release: got nil, want an error: the lease had expired before it arrived")
		}
		if n := len(c.callsOf("renew")) - before; n != 0 {
			t.Errorf("%d renewals after the release was sent, want none", n)
		}
	})
}

func TestReleaseIsRetried(t *testing.T) {
	tests := []struct {
		name string
		f    fault
		want error // nil: none
	}{
		{"request lost", fault{dropRequest: true}, nil},
		{"response lost", fault{dropResponse: true}, nil}, // the retry gets ErrNotHeld
		{"broken", fault{closed: true}, nil},
		{"unknown", fault{err: leases.ErrUnknownOutcome}, nil},
		{"unavailable", fault{err: leases.ErrUnavailable}, nil},
		{"exhausted", fault{err: &leases.ExhaustedError{}}, nil},
		{"released by a duplicate", fault{err: &leases.NotHeldError{Reason: leases.ReasonReleased}}, nil},
		{"expired", fault{err: &leases.NotHeldError{Reason: leases.ReasonExpired}}, leases.ErrNotHeld},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.client()
				defer closeClient(t, a)
				l := acquire(t, a, "x")
				c.setFault(first(2, "release", test.f))
				err := l.Release(t.Context())
				if test.want == nil && err != nil {
					t.Errorf("Release: got %v, want nil", err)
				} else if test.want != nil {
					mustBe(t, "Release", err, test.want, leases.ErrLost)
				} else if test.f.err == nil && c.holder("x") != 0 {
					t.Error("the lease is held after its release")
				}
				for _, k := range c.callsOf("release") {
					if k.token != l.Token() {
						t.Errorf("a release named token %v, want %v", k.token, l.Token())
					}
				}
			})
		})
	}
}

// ErrNotHeld counts as success only if an earlier try may have been applied.
func TestReleaseOfEndedLeaseReportsLoss(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		c.setFault(func(k call) fault {
			if k.op == "release" && k.n == 1 {
				c.free(c.held["x"])
				return fault{err: leases.ErrUnavailable}
			}
			return fault{}
		})
		mustBe(t, "Release", l.Release(t.Context()), leases.ErrNotHeld, leases.ErrLost)
	})
}

func TestReleaseWithCanceledContextRunsInBackground(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		c.setFault(first(2, "release", fault{dropRequest: true}))
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		err := l.Release(ctx)
		mustBe(t, "Release", err, leases.ErrUnknownOutcome, context.Canceled)
		mustBe(t, "Err", l.Err(), leases.ErrReleased)
		time.Sleep(6 * time.Second)
		if c.holder("x") != 0 {
			t.Error("the lease is still held 6 s later")
		}
		if err := l.Release(ctx); err != nil {
			t.Errorf("another Release, after the response: got %v, want nil", err)
		}
	})
}

// The caller's context cancels the first request. The retry runs in the background.
func TestReleaseOutlivesItsContext(t *testing.T) {
	for name, f := range map[string]fault{
		"in transit": {requestDelay: 3 * time.Second}, "applied": {responseDelay: 3 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.client()
				defer closeClient(t, a)
				l := acquire(t, a, "x")
				c.setFault(func(k call) fault {
					if k.op == "release" && k.n == 1 {
						return f
					}
					// An instant retry could finish before Release sees that its context has ended.
					return fault{responseDelay: time.Millisecond}
				})
				err := l.Release(within(t, 500*time.Millisecond))
				mustBe(t, "Release", err, leases.ErrUnknownOutcome, context.DeadlineExceeded)
				if got := time.Since(bubbleStart); got != 500*time.Millisecond {
					t.Errorf("Release took %v, want as long as its context", got)
				}
				if err := l.Release(t.Context()); err != nil {
					t.Errorf("another Release: got %v, want nil", err)
				}
				if n := len(c.callsOf("release")); n != 2 || c.holder("x") != 0 || c.opened != 1 {
					t.Errorf("%d releases over %d sessions, held under %v, want 2 over 1, 0",
						n, c.opened, c.holder("x"))
				}
			})
		})
	}
}

func TestReleaseEndsWithItsClient(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		l := acquire(t, a, "x")
		c.setFault(on("release", fault{dropRequest: true}))
		released := make(chan error)
		go func() { released <- l.Release(context.Background()) }()
		time.Sleep(100 * time.Millisecond)
		mustBe(t, "Close", a.Close(within(t, 100*time.Millisecond)), context.DeadlineExceeded)
		synctest.Wait()
		select {
		case err := <-released:
			mustBe(t, "Release", err, leases.ErrClosed)
		default:
			t.Error("Release is still waiting after Close returned")
			<-released
		}
	})
}

func TestReleaseStopsRetryingAtExpiry(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x", WithTTL(10*time.Second))
		c.setFault(everything(fault{dropRequest: true}))
		err := l.Release(t.Context())
		mustBe(t, "Release", err, leases.ErrUnknownOutcome)
		if got, want := time.Since(bubbleStart), leases.AddDrift(10*time.Second); got != want {
			t.Errorf("it was tried for %v, want %v", got, want)
		}
	})
}

func TestConcurrentReleasesSendOneRequest(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		c.setFault(on("release", fault{responseDelay: time.Second}))
		var wg sync.WaitGroup
		for range 10 {
			wg.Go(func() { release(t, l) })
		}
		wg.Wait()
		if n := len(c.callsOf("release")); n != 1 {
			t.Errorf("%d releases were sent, want 1", n)
		}
	})
}

// An acquire request that is still in transit must not be granted after the release.
func TestReleaseWithdrawsUnresolvedAcquire(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.setFault(first(1, "acquire", fault{requestDelay: 10 * time.Second}))
		l := acquire(t, a, "x", WithTTL(time.Minute))
		release(t, l)
		time.Sleep(15 * time.Second)
		if c.holder("x") != 0 {
			t.Error("a delayed acquire request was granted")
		}
	})
}

// A hung node keeps its connections open, so only the timeout moves the release to another node.
func TestReleaseTimeoutReplacesTheSession(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		c.setFault(first(1, "release", fault{dropRequest: true}))
		// A timeout of the acquire can still be delivered after its timer was canceled.
		time.AfterFunc(time.Millisecond, func() { a.timeouts.onDue(l) })
		release(t, l)
		calls, timeout := c.callsOf("release"), requestTimeout(DefaultTTL)
		if len(calls) != 2 || calls[1].conn != 2 {
			t.Fatalf("got releases %+v, want one retry over a new session", calls)
		}
		if d := calls[1].at.Sub(calls[0].at); d < timeout || d > timeout+backoffBase {
			t.Errorf("the retry came after %v, want %v and a backoff", d, timeout)
		}
	})
}

// The node answers a superseded acquire request while the release is in flight.
func TestReleaseIgnoresAcquireResponses(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		c.setFault(on("release", fault{requestDelay: time.Second}))
		time.AfterFunc(time.Millisecond, func() { l.respond(response{seq: 1}) })
		if release(t, l); c.holder("x") != 0 {
			t.Error("Release returned before the lease had ended")
		}
	})
}
