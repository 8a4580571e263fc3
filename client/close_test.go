package client

import (
	"context"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/leases"
)

func within(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

func TestCallsFailAfterClose(t *testing.T) {
	c := newCluster()
	a := c.client()
	for range 2 {
		if err := a.Close(t.Context()); err != nil {
			t.Errorf("Close: got %v, want nil", err)
		}
	}
	_, err := a.Acquire(t.Context(), "x")
	mustBe(t, "Acquire", err, leases.ErrClosed)
	_, err = a.TryAcquire(t.Context(), "x")
	mustBe(t, "TryAcquire", err, leases.ErrClosed)
	_, err = a.Info(t.Context())
	mustBe(t, "Info", err, leases.ErrClosed)
	mustBe(t, "Run", a.Run(t.Context(), "x", nil), leases.ErrClosed)
}

func TestCloseCancelsPendingAcquires(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		other, a := c.client(), c.client()
		defer closeClient(t, other)
		l := acquire(t, other, "x")
		var wg sync.WaitGroup
		for range 3 {
			wg.Go(func() {
				_, err := a.Acquire(t.Context(), "x")
				mustBe(t, "Acquire", err, leases.ErrClosed)
			})
		}
		time.Sleep(time.Second)
		if err := a.Close(within(t, time.Minute)); err != nil {
			t.Errorf("Close: got %v, want nil", err)
		}
		if n := c.waiters("x"); n != 0 {
			t.Errorf("%d waiters are left, want none", n)
		}
		if n := len(c.callsOf("withdraw")); n != 3 {
			t.Errorf("%d withdrawals, want 3", n)
		}
		wg.Wait()
		release(t, l)
	})
}

func TestCloseReleasesLeases(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		l, start := acquire(t, a, "x"), time.Now()
		if err := a.Close(context.Background()); err != nil || time.Since(start) != 0 || c.holder("x") != 0 {
			t.Errorf("Close: got %v after %v with the holder %v, want an immediate release",
				err, time.Since(start), c.holder("x"))
		}
		mustBe(t, "Err", l.Err(), leases.ErrClosed)
		release(t, l)
	})
}

func TestCloseWithEndedContextReleasesNothing(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		l := acquire(t, a, "x")
		mustBe(t, "Close", a.Close(within(t, 0)), context.DeadlineExceeded)
		mustBe(t, "Release", l.Release(t.Context()), leases.ErrClosed)
		if n := len(c.callsOf("release")); n != 0 {
			t.Errorf("%d releases, want none", n)
		}
	})
}

// The work calls Close itself, so Close cannot outlast it.
func TestCloseTimesOutButKeepsLeaseOfRunningWork(t *testing.T) {
	for name, run := range map[string]func(*Client, func()){
		"Run": func(a *Client, work func()) {
			_ = a.Run(context.Background(), "x", func(context.Context) error { work(); return nil })
		},
		"Elect": func(a *Client, work func()) {
			for range a.Elect(context.Background(), "x").Terms() {
				work()
			}
		},
	} {
		inBubble(t, func(t *testing.T, c *cluster) {
			a := c.client()
			run(a, func() {
				start, token := time.Now(), c.holder("x")
				mustBe(t, name+": Close", a.Close(context.Background()), context.DeadlineExceeded)
				if d := time.Since(start); d != closeTimeout {
					t.Errorf("%s: Close took %v, want %v", name, d, closeTimeout)
				}
				time.Sleep(5 * DefaultTTL)
				if got := c.holder("x"); got != token || c.expired != 0 {
					t.Errorf("%s: the holder is %v while the work runs, want %v", name, got, token)
				}
			})
			if c.holder("x") != 0 {
				t.Errorf("%s: the lease was not released", name)
			}
			<-a.ctx.Done() // the client finishes closing
			synctest.Wait()
		})
	}
}

// Close cancels the contexts, and keeps renewing until every lease is released.
func TestCloseWaitsForTheWork(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		run, manual := make(chan error), make(chan struct{})
		started := make(chan struct{})
		go func() {
			run <- a.Run(t.Context(), "x", func(ctx context.Context) error {
				close(started)
				<-ctx.Done()
				mustBe(t, "the work's cause", context.Cause(ctx), leases.ErrClosed)
				time.Sleep(time.Minute) // cleanup takes longer than the TTL
				return nil
			})
		}()
		<-started
		l := acquire(t, a, "y", WithManualRelease())
		go func() {
			defer close(manual)
			<-l.Done()
			time.Sleep(30 * time.Second)
			release(t, l)
		}()
		start := time.Now()
		if err := a.Close(within(t, time.Hour)); err != nil {
			t.Errorf("Close: got %v, want nil", err)
		}
		if d := time.Since(start); d != time.Minute {
			t.Errorf("Close took %v, want as long as the work, 1 min", d)
		}
		if err := <-run; err != nil {
			t.Errorf("Run: got %v, want nil: it kept its lease", err)
		}
		<-manual
		if c.expired != 0 || c.holder("x") != 0 || c.holder("y") != 0 {
			t.Errorf("%d leases expired; held are %v and %v, want none", c.expired, c.holder("x"), c.holder("y"))
		}
	})
}

func TestCloseListsOnlySomeOfManyLeases(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		for i := range maxListedLeases + 3 {
			acquire(t, a, strings.Repeat("x", i+1))
		}
		c.setFault(everything(fault{dropRequest: true}))
		err := a.Close(within(t, time.Second))
		if err == nil || strings.Count(err.Error(), "expires within") != maxListedLeases ||
			!strings.Contains(err.Error(), "and 3 more") {
			t.Errorf("Close: got %v, want %d leases and a count of the rest", err, maxListedLeases)
		}
	})
}

func TestCloseReportsUnsettledLeases(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		endless, releasing := acquire(t, a, "endless", WithManualRelease()), acquire(t, a, "releasing")
		c.setFault(func(k call) fault {
			return fault{dropRequest: k.op == "release" || k.op == "withdraw" || k.name == "waiting"}
		})
		go releasing.Release(context.Background())
		go a.Acquire(context.Background(), "waiting")
		time.Sleep(time.Second)
		start := time.Now()
		err := a.Close(within(t, 5*time.Second))
		if d := time.Since(start); d != 5*time.Second {
			t.Errorf("Close took %v, want 5 s", d)
		}
		mustBe(t, "Close", err, context.DeadlineExceeded)
		for _, want := range []string{
			`lease "endless" (token 4294967297) expires within 20.2s: the application has not released it`,
			`lease "releasing" (token 4294967298) expires within 20.2s: no response to its release`,
			`lease "waiting" (token 0) expires within 20.2s: no response to its withdrawal`,
		} {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("Close: got %v, want it to say %q", err, want)
			}
		}
		if again := a.Close(t.Context()); again != err {
			t.Errorf("another Close: got %v, want the same error", again)
		}
		if endless.Err() == nil || endless.holder.Stage() != holder.Ended {
			t.Error("the abandoned lease has not ended")
		}
		before := len(c.calls)
		mustBe(t, "Release", endless.Release(t.Context()), leases.ErrClosed)
		time.Sleep(time.Minute)
		if n := len(c.calls) - before; n != 0 {
			t.Errorf("%d requests after Close, want none", n)
		}
		if c.holder("endless") != 0 {
			t.Error("the lease has not expired")
		}
	})
}

func TestCloseWaitsForWithdrawals(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		c.setFault(func(k call) fault {
			return fault{dropResponse: k.op == "acquire", dropRequest: k.op == "withdraw" && k.n <= 3}
		})
		if _, err := a.Acquire(within(t, time.Second), "x"); err == nil {
			t.Error("Acquire: got a lease, want an error")
		}
		if err := a.Close(within(t, time.Minute)); err != nil {
			t.Errorf("Close: got %v, want nil", err)
		}
		if c.holder("x") != 0 {
			t.Error("an orphan is left")
		}
	})
}

func TestConcurrentCloseWaitsForFirst(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		l := acquire(t, a, "x", WithManualRelease())
		var wg sync.WaitGroup
		wg.Go(func() {
			if err := a.Close(within(t, time.Minute)); err != nil {
				t.Errorf("Close: got %v, want nil", err)
			}
		})
		time.Sleep(time.Second)
		mustBe(t, "Close with a short timeout", a.Close(within(t, time.Second)), context.DeadlineExceeded)
		wg.Go(func() {
			if err := a.Close(within(t, time.Minute)); err != nil {
				t.Errorf("the other Close: got %v, want nil", err)
			}
		})
		time.Sleep(time.Second)
		release(t, l)
		wg.Wait()
	})
}

func TestCloseAtAnyTimeLeavesNoOrphans(t *testing.T) {
	for i := range 40 {
		inBubble(t, func(t *testing.T, c *cluster) {
			a := c.client()
			c.setFault(everything(fault{requestDelay: 50 * time.Millisecond, responseDelay: 50 * time.Millisecond}))
			var wg sync.WaitGroup
			for _, name := range []string{"x", "x", "y"} {
				wg.Go(func() {
					for {
						l, err := a.Acquire(context.Background(), name)
						if err != nil {
							mustBe(t, "Acquire", err, leases.ErrClosed)
							return
						}
						time.Sleep(100 * time.Millisecond)
						l.Release(context.Background())
					}
				})
			}
			time.Sleep(time.Duration(i) * 17 * time.Millisecond)
			if err := a.Close(within(t, 10*time.Second)); err != nil {
				t.Errorf("Close: got %v, want nil", err)
			}
			wg.Wait()
			if c.holder("x") != 0 || c.holder("y") != 0 || c.waiters("x") != 0 {
				t.Errorf("held: %v, %v, %d waiting, want nothing", c.holder("x"), c.holder("y"), c.waiters("x"))
			}
		})
	}
}
