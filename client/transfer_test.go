package client

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/leases"
)

// contended is a held lease x and its two waiters, in queue order.
type contended struct {
	lease   *Lease
	waiters [2]leases.ID
	leases  [2]chan *Lease
}

func queueUp(t *testing.T, a, b *Client, opts ...LeaseOption) *contended {
	t.Helper()
	w := &contended{lease: acquire(t, a, "x", opts...)}
	for i := range w.leases {
		w.leases[i] = make(chan *Lease, 1)
		go func() { w.leases[i] <- acquire(t, b, "x", opts...) }()
		time.Sleep(time.Second)
	}
	queue, err := a.Queue(t.Context(), "x")
	if err != nil || len(queue) != 2 {
		t.Fatalf("Queue: got %v, %v, want two waiters", queue, err)
	}
	w.waiters = [2]leases.ID{queue[0].ID, queue[1].ID}
	return w
}

func TestTransferBypassesQueue(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, b)
		defer closeClient(t, a)
		w := queueUp(t, a, b)
		transferred, err := w.lease.Transfer(t.Context(), w.waiters[1])
		if !transferred || err != nil {
			t.Errorf("Transfer: got %v, %v, want true, nil", transferred, err)
		}
		mustBe(t, "Err", w.lease.Err(), leases.ErrReleased)
		successor := <-w.leases[1]
		if successor.Token() != c.holder("x") || successor.Token() <= w.lease.Token() {
			t.Errorf("the successor has token %v, x is held under %v, want the same, higher than %v",
				successor.Token(), c.holder("x"), w.lease.Token())
		}
		for range 2 {
			if transferred, err := w.lease.Transfer(t.Context(), w.waiters[0]); !transferred || err != nil {
				t.Errorf("another Transfer: got %v, %v, want the first one's response", transferred, err)
			}
			release(t, w.lease)
		}
		if n := len(c.callsOf("transfer")) + len(c.callsOf("release")); n != 1 {
			t.Errorf("%d requests, want 1", n)
		}
		release(t, successor)
		release(t, <-w.leases[0])
	})
}

func TestTransferToUnknownWaiterReleases(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		_, err := l.Transfer(t.Context(), leases.ID{})
		mustBe(t, "Transfer to the zero ID", err, leases.ErrInvalid)
		if l.Err() != nil {
			t.Errorf("Err after an invalid Transfer: got %v, want nil", l.Err())
		}
		transferred, err := l.Transfer(t.Context(), leases.NewID())
		if transferred || err != nil {
			t.Errorf("Transfer to an unknown waiter: got %v, %v, want false, nil", transferred, err)
		}
		mustBe(t, "Err", l.Err(), leases.ErrReleased)
		if c.holder("x") != 0 {
			t.Error("the lease is still held")
		}
	})
}

func TestTransferAfterReleaseHasNoEffect(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, b)
		defer closeClient(t, a)
		w := queueUp(t, a, b)
		release(t, w.lease)
		if transferred, err := w.lease.Transfer(t.Context(), w.waiters[1]); transferred || err != nil {
			t.Errorf("Transfer: got %v, %v, want the response to the Release, false, nil", transferred, err)
		}
		for i := range w.leases {
			release(t, <-w.leases[i])
		}
	})
}

func TestTransferIsRetried(t *testing.T) {
	for name, f := range map[string]fault{
		"request lost":  {dropRequest: true},
		"response lost": {dropResponse: true}, // the retry reports the result
		"broken":        {closed: true},
		"unknown":       {err: leases.ErrUnknownOutcome},
		"unavailable":   {err: leases.ErrUnavailable},
		"not leader":    {err: &leases.NotLeaderError{Node: "n"}},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, c *cluster) {
				a, b := c.client(), c.client()
				defer closeClient(t, b)
				defer closeClient(t, a)
				w := queueUp(t, a, b)
				c.setFault(first(2, "transfer", f))
				transferred, err := w.lease.Transfer(t.Context(), w.waiters[1])
				if !transferred || err != nil {
					t.Errorf("Transfer: got %v, %v, want true, nil", transferred, err)
				}
				calls := c.callsOf("transfer")
				for _, k := range calls {
					if k.token != w.lease.Token() || k.attempt != w.waiters[1] {
						t.Errorf("got %+v, want identical retries", k)
					}
				}
				if last := calls[len(calls)-1]; last.conn == calls[0].conn {
					t.Error("all requests went to one node, want a switch")
				}
				release(t, <-w.leases[1])
				release(t, <-w.leases[0])
			})
		})
	}
}

// The transfer continues in the background after its context ends.
func TestTransferEndsLeaseBeforeResponse(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a, b := c.client(), c.client()
		defer closeClient(t, b)
		defer closeClient(t, a)
		w := queueUp(t, a, b)
		before := len(c.callsOf("renew"))
		c.setFault(on("transfer", fault{requestDelay: time.Second, responseDelay: 500 * time.Millisecond}))
		done := make(chan error)
		go func() {
			ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
			defer cancel()
			transferred, err := w.lease.Transfer(ctx, w.waiters[0])
			if transferred {
				t.Error("Transfer: got true, before there was a response")
			}
			done <- err
		}()
		synctest.Wait()
		mustBe(t, "Err while the transfer is in flight", w.lease.Err(), leases.ErrReleased)
		mustBe(t, "Transfer", <-done, leases.ErrUnknownOutcome, context.DeadlineExceeded)
		successor := <-w.leases[0]
		if transferred, err := w.lease.Transfer(t.Context(), w.waiters[0]); !transferred || err != nil {
			t.Errorf("Transfer after the response: got %v, %v, want true, nil", transferred, err)
		}
		for _, k := range c.callsOf("renew")[before:] {
			if k.token == w.lease.Token() {
				t.Error("the lease was renewed after the transfer was sent")
			}
		}
		release(t, successor)
		release(t, <-w.leases[1])
	})
}

func TestTransferOfExpiredLeaseFailsLocally(t *testing.T) {
	inBubble(t, func(t *testing.T, c *cluster) {
		a := c.client()
		defer closeClient(t, a)
		l := acquire(t, a, "x")
		c.setFault(everything(fault{dropRequest: true}))
		time.Sleep(time.Minute)
		transferred, err := l.Transfer(t.Context(), leases.NewID())
		mustBe(t, "Transfer", err, leases.ErrNotHeld, leases.ErrExpired)
		if transferred || len(c.callsOf("transfer")) != 0 {
			t.Errorf("got %v, %d requests, want false, none", transferred, len(c.callsOf("transfer")))
		}
	})
}
