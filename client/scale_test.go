package client

import (
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// readCounter is a clock that counts its readings. The client takes one whenever it visits a lease.
type readCounter struct {
	clock.Clock
	reads atomic.Int64
}

func (c *readCounter) Now() clock.Instant {
	c.reads.Add(1)
	return c.Clock.Now()
}

func TestLeasesThatEndTogetherCostLinearWork(t *testing.T) {
	const n = 4000
	inBubble(t, func(t *testing.T, c *cluster) {
		counter := &readCounter{Clock: clock.NewRuntime()}
		a := c.client(WithClock(counter))
		defer closeClient(t, a)
		all := make([]*Lease, n)
		for i := range all {
			all[i] = acquire(t, a, fmt.Sprint("x", i))
		}
		counter.reads.Store(0)
		for _, l := range all {
			c.breakLease(l.Name(), true)
			c.endLease(l.Name())
		}
		if got := counter.reads.Load(); got > 4*n {
			t.Errorf("%d notifications caused %d visits to leases, want at most 2 each", 2*n, got)
		}
		for _, l := range all {
			mustBe(t, l.Name(), l.Err(), leases.ErrLost)
		}
		a.mu.Lock()
		defer a.mu.Unlock()
		if left := len(a.active) + len(a.granted) + len(a.ttls); left != 0 {
			t.Errorf("the client still has %d entries for ended leases", left)
		}
	})
}
