package client

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func TestGetReturnsLeaseState(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x", WithLabel("night"), WithAttributes([]byte("blue")))
		s, err := a.Get(t.Context(), "x")
		if err != nil || !s.Held || s.Token != l.Token() || s.Owner.Label != "night" || string(s.Attributes) != "blue" {
			t.Errorf("Get: got %+v, %v", s, err)
		}
		release(t, l)
		if s, err := a.Get(t.Context(), "x"); err != nil || s.Held {
			t.Errorf("Get of a free name: got %+v, %v", s, err)
		}
	})
}

func TestErrorStatesTheContextsCauseOnce(t *testing.T) {
	ctx, cancel := context.WithCancelCause(t.Context())
	cause := errors.New("tried for 9s")
	cancel(cause)
	for _, last := range []error{leases.ErrUnavailable, fmt.Errorf("%w: %v", leases.ErrUnavailable, cause)} {
		err, want := canceledError(ctx, "get", last), fmt.Sprintf("get: %v: %v", leases.ErrUnavailable, cause)
		if err.Error() != want || !errors.Is(err, cause) || !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("after %q: got %q, want %q, which matches both", last, err, want)
		}
	}
}

func TestQueueListsWaiters(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client(WithOwner(leases.Owner{Label: "successor"}))
		defer closeClient(t, b)
		defer closeClient(t, a)
		w := queueUp(t, a, b)
		queue, err := a.Queue(t.Context(), "x")
		if err != nil || len(queue) != 2 || queue[0].Owner.Label != "successor" || queue[0].Position != 1 {
			t.Errorf("Queue: got %+v, %v", queue, err)
		}
		release(t, w.lease)
		for i := range w.leases {
			release(t, <-w.leases[i])
		}
	})
}

func TestCheckReturnsTokenState(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		want := leases.CheckResult{Name: "x", Token: l.Token(), Newest: l.Token(), TokenState: leases.TokenHeld}
		if got, err := a.Check(t.Context(), "x", l.Token()); err != nil || got != want {
			t.Errorf("Check: got %+v, %v, want %+v", got, err, want)
		}
		release(t, l)
		if got, err := a.Check(t.Context(), "x", l.Token()); err != nil || got.TokenState != leases.TokenEnded {
			t.Errorf("Check after the end: got %+v, %v", got, err)
		}
	})
}

func TestListFetchesPagesLazily(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		var all []*Lease
		for _, name := range []string{"a", "job/5", "job/1", "job/3", "job/2", "job/4", "z"} {
			all = append(all, acquire(t, a, name))
		}
		c.pageSize = 2
		c.setFault(func(k call) fault {
			if k.n%2 == 1 { // the first try for each page fails
				return fault{err: leases.ErrNoQuorum}
			}
			return fault{}
		})
		n := 0
		for s, err := range a.List(t.Context(), "job/") {
			if n++; err != nil || s.Name != fmt.Sprintf("job/%d", n) {
				t.Errorf("lease %d: got %v, %v", n, s.Name, err)
			}
		}
		if n != 5 {
			t.Errorf("%d leases were listed, want 5", n)
		}
		sizes := []int{}
		for page, err := range a.Pages(t.Context(), "") {
			if err != nil || page.At != (leases.Position{Epoch: 1, Revision: 7}) {
				t.Errorf("page: got %v, %v, want one of position 1/7", page.At, err)
			}
			sizes = append(sizes, len(page.Leases))
		}
		if fmt.Sprint(sizes) != "[2 2 2 1]" {
			t.Errorf("pages: got %v leases, want [2 2 2 1]", sizes)
		}
		before := len(c.callsOf("list"))
		for range a.List(t.Context(), "") {
			break
		}
		for range a.Pages(t.Context(), "") {
			break
		}
		if n := len(c.callsOf("list")) - before; n > 4 {
			t.Errorf("%d requests, want one page per abandoned loop", n)
		}
		c.setFault(nil)
		for _, l := range all {
			release(t, l)
		}
	})
}

// reads lists the unary read calls.
var reads = map[string]func(context.Context, *Client) error{
	"get":   func(ctx context.Context, a *Client) error { _, err := a.Get(ctx, "x"); return err },
	"queue": func(ctx context.Context, a *Client) error { _, err := a.Queue(ctx, "x"); return err },
	"check": func(ctx context.Context, a *Client) error { _, err := a.Check(ctx, "x", 1); return err },
	"list": func(ctx context.Context, a *Client) (last error) {
		for _, err := range a.List(ctx, "x") {
			last = err
		}
		return last
	},
}

func TestReadsRetryTransientErrors(t *testing.T) {
	for op, read := range reads {
		for name, f := range map[string]fault{
			"unavailable": {err: leases.ErrUnavailable},
			"not leader":  {err: &leases.NotLeaderError{Node: "n"}},
			"no quorum":   {err: leases.ErrNoQuorum},
			"unknown":     {err: leases.ErrUnknownOutcome},
			"other":       {err: errors.New("unexpected error")},
			"hung":        {dropRequest: true},
		} {
			t.Run(op+"/"+name, func(t *testing.T) {
				inBubble(t, func(t *testing.T, c *cluster) {
					a := c.client()
					defer closeClient(t, a)
					c.setFault(first(3, op, f))
					if err := read(t.Context(), a); err != nil {
						t.Errorf("got %v, want nil", err)
					}
					if n := len(c.callsOf(op)); n != 4 {
						t.Errorf("%d requests, want 4", n)
					}
				})
			})
		}
	}
}

func TestReadsStopOnPermanentErrorOrTimeout(t *testing.T) {
	for op, read := range reads {
		for name, test := range map[string]struct {
			f    fault
			took time.Duration
			want []error
		}{
			"no quorum": {
				fault{err: leases.ErrNoQuorum}, time.Minute, []error{leases.ErrNoQuorum, context.DeadlineExceeded},
			},
			"hung": {
				fault{dropRequest: true}, time.Minute, []error{leases.ErrUnknownOutcome, context.DeadlineExceeded},
			},
			"invalid":   {fault{err: &leases.InvalidError{Field: "prefix"}}, 0, []error{leases.ErrInvalid}},
			"exhausted": {fault{err: &leases.ExhaustedError{Resource: "calls"}}, 0, []error{leases.ErrExhausted}},
			"closed":    {fault{err: leases.ErrClosed}, 0, []error{leases.ErrClosed}},
		} {
			t.Run(op+"/"+name, func(t *testing.T) {
				inBubble(t, func(t *testing.T, c *cluster) {
					a := c.client()
					defer closeClient(t, a)
					c.setFault(on(op, test.f))
					start := time.Now()
					mustBe(t, op, read(within(t, time.Minute), a), test.want...)
					if d := time.Since(start); d != test.took {
						t.Errorf("it took %v, want %v", d, test.took)
					}
					if n := len(c.callsOf(op)); n > 150 {
						t.Errorf("%d requests in a minute, want backoff", n)
					}
				})
			})
		}
	}
}

func TestReadTimeoutAdaptsToSlowNetwork(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		c.setFault(on("get", fault{responseDelay: 5 * time.Second}))
		if _, err := a.Get(within(t, time.Minute), "x"); err != nil {
			t.Errorf("Get: got %v, want nil", err)
		}
	})
}

func TestHungReadsEndWithContextOrClose(t *testing.T) {
	for op, read := range reads {
		t.Run(op, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a := c.client()
				c.setFault(everything(fault{dropRequest: true}))
				mustBe(t, op, read(within(t, time.Second), a), leases.ErrUnavailable, context.DeadlineExceeded)
				done := make(chan error)
				go func() { done <- read(context.Background(), a) }()
				time.Sleep(time.Second)
				closeClient(t, a)
				mustBe(t, op+" while the client is closed", <-done, leases.ErrClosed)
				mustBe(t, op+" after that", read(context.Background(), a), leases.ErrClosed)
			})
		})
	}
}

func TestInvalidReadsFailLocally(t *testing.T) {
	c := newCluster()
	a := c.client()
	defer closeClient(t, a)
	_, err := a.Get(t.Context(), "@x/")
	mustBe(t, "Get", err, leases.ErrInvalid)
	_, err = a.Queue(t.Context(), "")
	mustBe(t, "Queue", err, leases.ErrInvalid)
	_, err = a.Check(t.Context(), "", 1)
	mustBe(t, "Check", err, leases.ErrInvalid)
	for _, token := range []tokens.Token{0, tokens.Max + 1} {
		_, err = a.Check(t.Context(), "x", token)
		mustBe(t, "Check", err, leases.ErrInvalid)
	}
	if n := len(c.calls); n != 0 {
		t.Errorf("%d requests, want none", n)
	}
}
