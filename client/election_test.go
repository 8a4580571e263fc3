package client

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func TestElectionYieldsTermsWithIncreasingTokens(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		type key struct{}
		e := a.Elect(context.WithValue(t.Context(), key{}, "value"), "x", WithLabel("candidate"))
		var last tokens.Token
		terms := 0
		for term := range e.Terms() {
			if term.Context().Err() != nil || term.Token() != c.holder("x") || term.Token() <= last {
				t.Errorf("term %d: got %v, token %v, want the current token, above %v",
					terms, term.Context().Err(), term.Token(), last)
			}
			if l, ok := FromContext(term.Context()); !ok || l != term.Lease() ||
				term.Context().Value(key{}) != "value" {
				t.Errorf("the term's context has lease %v, %v", l, ok)
			}
			if c.held["x"].Owner.Label != "candidate" {
				t.Errorf("the lease belongs to %v, want the candidate", c.held["x"].Owner)
			}
			last = term.Token()
			if terms++; terms == 3 {
				break
			}
		}
		if err := e.Err(); err != nil || terms != 3 {
			t.Errorf("after breaking out of the loop: got %v, %d terms, want nil, 3", err, terms)
		}
		if c.holder("x") != 0 {
			t.Error("the lease is held after breaking out of the loop")
		}
	})
}

// A former leader rejoins at the back of the queue.
func TestCandidatesLeadInRotation(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var mu sync.Mutex
		var order []int
		leading := 0
		var wg sync.WaitGroup
		for i := range 3 {
			wg.Go(func() {
				a := c.client()
				defer closeClient(t, a)
				time.Sleep(time.Duration(i) * time.Second)
				e := a.Elect(ctx, "x")
				for term := range e.Terms() {
					mu.Lock()
					order = append(order, i)
					if leading++; leading != 1 {
						t.Errorf("%d concurrent leaders", leading)
					}
					mu.Unlock()
					workFor(term.Context(), 10*time.Second)
					mu.Lock()
					leading--
					mu.Unlock()
				}
				mustBe(t, "Err", e.Err(), context.Canceled)
			})
		}
		time.Sleep(85 * time.Second)
		cancel()
		wg.Wait()
		if want := []int{0, 1, 2, 0, 1, 2, 0, 1, 2}; !slices.Equal(order, want) {
			t.Errorf("they led in the order %v, want %v", order, want)
		}
		if c.holder("x") != 0 {
			t.Error("the lease is held after the election")
		}
	})
}

// workFor sleeps for d or until ctx ends.
func workFor(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}

func TestElectionCampaignsAgainAfterLoss(t *testing.T) {
	for name, test := range map[string]struct {
		lose func(c *cluster)
		want error
	}{
		"ended":  {func(c *cluster) { c.endLease("x") }, leases.ErrLost},
		"broken": {func(c *cluster) { c.breakLease("x", true) }, leases.ErrLost},
		"expired": {func(c *cluster) {
			c.setFault(func(call) fault { return fault{dropRequest: time.Since(bubbleStart) < time.Minute} })
		}, leases.ErrExpired},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.client()
				defer closeClient(t, a)
				var terms []tokens.Token
				e := a.Elect(t.Context(), "x")
				for term := range e.Terms() {
					if terms = append(terms, term.Token()); len(terms) == 2 {
						break
					}
					test.lose(c)
					<-term.Context().Done()
					mustBe(t, "the term's cause", context.Cause(term.Context()), test.want)
				}
				if len(terms) != 2 || terms[0] >= terms[1] || e.Err() != nil {
					t.Errorf("got terms %v, %v, want two, nil", terms, e.Err())
				}
				if c.holder("x") != 0 {
					t.Error("the lease is held after breaking out of the loop")
				}
			})
		})
	}
}

func TestResignReleasesImmediately(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, b)
		defer closeClient(t, a)
		got := make(chan *Lease)
		for term := range a.Elect(t.Context(), "x").Terms() {
			go func() { got <- acquire(t, b, "x") }()
			time.Sleep(time.Second)
			if err := term.Resign(t.Context()); err != nil {
				t.Errorf("Resign: got %v, want nil", err)
			}
			mustBe(t, "the term's cause", context.Cause(term.Context()), leases.ErrReleased)
			release(t, <-got) // granted while the loop body is still running
			break
		}
		if n := len(c.callsOf("release")); n != 2 {
			t.Errorf("%d releases, want one of each", n)
		}
	})
}

func TestElectionEndsWithItsContext(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, b)
		defer closeClient(t, a)
		ctx, cancel := context.WithCancelCause(t.Context())
		leader, other := a.Elect(ctx, "x"), b.Elect(ctx, "x")
		time.AfterFunc(time.Minute, func() { cancel(errWork) })
		done := make(chan error)
		for term := range leader.Terms() {
			go func() {
				for range other.Terms() {
					t.Error("the other was elected after the end")
				}
				done <- other.Err()
			}()
			<-term.Context().Done()
			mustBe(t, "the term's cause", context.Cause(term.Context()), errWork)
			mustBe(t, "Err of the waiting candidate", <-done, errWork)
		}
		mustBe(t, "Err", leader.Err(), errWork)
		time.Sleep(time.Second)
		if c.holder("x") != 0 || c.waiters("x") != 0 {
			t.Error("the election left a lease or waiter")
		}
		for range leader.Terms() {
			t.Error("a term began after the end")
		}
	})
}

func TestElectionStopsOnPermanentError(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		e := a.Elect(t.Context(), "@x")
		for range e.Terms() {
			t.Error("it was elected under a name that is reserved")
		}
		mustBe(t, "Err", e.Err(), leases.ErrInvalid)

		e = a.Elect(t.Context(), "x")
		closed := make(chan error)
		for term := range e.Terms() {
			go func() { closed <- a.Close(within(t, time.Minute)) }()
			<-term.Context().Done()
			mustBe(t, "the term's cause", context.Cause(term.Context()), leases.ErrClosed)
		}
		mustBe(t, "Err", e.Err(), leases.ErrClosed)
		if err := <-closed; err != nil {
			t.Errorf("Close: got %v, want nil", err)
		}
	})
}

func TestElectionRetriesExhausted(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.setFault(func(k call) fault {
			if k.op == "acquire" && time.Since(bubbleStart) < time.Minute {
				return fault{err: &leases.ExhaustedError{Resource: "waiters", Limit: 1}}
			}
			return fault{}
		})
		for range a.Elect(t.Context(), "x").Terms() {
			break
		}
		if d := time.Since(bubbleStart); d < time.Minute || d > time.Minute+backoffCap {
			t.Errorf("it was elected after %v, want within a second of the minute", d)
		}
		if n := len(c.callsOf("acquire")); n < 30 || n > 200 {
			t.Errorf("%d tries in a minute, want retries with backoff", n)
		}
	})
}

// Very short terms must not cause a busy loop. Long terms need no backoff.
func TestElectionBacksOff(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		terms := 0
		for term := range a.Elect(within(t, time.Minute), "x").Terms() {
			if terms++; terms%2 == 0 {
				c.endLease("x")
				<-term.Context().Done()
			}
		}
		if terms < 30 || terms > 200 {
			t.Errorf("%d terms in a minute, want retries with backoff", terms)
		}
		var left time.Time
		for term := range a.Elect(within(t, time.Minute), "x").Terms() {
			if d := time.Since(left); !left.IsZero() && d > 2*backoffBase {
				t.Errorf("the next term began after %v, want almost immediately", d)
			}
			workFor(term.Context(), 5*time.Second)
			left = time.Now()
		}
	})
}

func TestElectionLimitsWaitForRelease(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		var left time.Time
		for range a.Elect(t.Context(), "x", WithTTL(time.Minute)).Terms() {
			if !left.IsZero() {
				if d := time.Since(left); d < releaseTimeout || d > releaseTimeout+5*time.Second {
					t.Errorf("the next term began after %v, want it soon after %v", d, releaseTimeout)
				}
				break
			}
			left = time.Now()
			c.setFault(func(k call) fault {
				return fault{dropRequest: k.op == "release" && time.Since(left) < releaseTimeout}
			})
		}
	})
}

func TestElectionReleasesOnPanic(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		var ctx context.Context
		func() {
			defer func() {
				if p := recover(); p != "boom" {
					t.Errorf("got panic %v, want boom", p)
				}
			}()
			for term := range a.Elect(t.Context(), "x").Terms() {
				ctx = term.Context()
				panic("boom")
			}
		}()
		synctest.Wait()
		if !errors.Is(context.Cause(ctx), leases.ErrReleased) || c.holder("x") != 0 {
			t.Errorf("after a panic: context %v, x held under %v, want it released", context.Cause(ctx), c.holder("x"))
		}
	})
}
