package lessor

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

// A retry must not propose an op. Ordered after a release, it would be granted ahead of the
// waiters.
func TestRetryOfGrantedAttemptReturnsSameToken(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s, c := openSession(t, le), newRequest(0)
		g := mustGrant(t, log, s, c)
		waits := goAcquire(t.Context(), openSession(t, le), newRequest(leases.Forever))
		if a := received(t, goAcquire(t.Context(), s, c)); a.err != nil || a.grant != g {
			t.Errorf("got %+v, %v, want the grant again, %+v", a.grant, a.err, g)
		}
		other := c
		other.TTL += time.Second
		if a := received(t, goAcquire(t.Context(), s, other)); !errors.Is(a.err, leases.ErrInvalid) {
			t.Errorf("with another TTL: got %v, want %v", a.err, leases.ErrInvalid)
		}
		if len(log.entries) != 0 {
			t.Errorf("the retries have proposed %d entries, want none", len(log.entries))
		}
		release(s, g.Token)
		released := log.next()
		late := goAcquire(t.Context(), s, c)
		synctest.Wait()
		released.commit()
		log.commitAll()
		if a := received(t, waits); a.err != nil || a.grant.Token != g.Token+1 || !a.grant.Waited {
			t.Errorf("waiter: got %+v, %v, want the next token", a.grant, a.err)
		}
		if a := received(t, late); a.err == nil && a.grant != g {
			t.Errorf("delayed duplicate: got %+v, want the original grant or an error", a.grant)
		}
		if a := received(t, goAcquire(t.Context(), s, c)); a.err == nil || !errors.Is(a.err, leases.ErrHeld) {
			t.Errorf("duplicate after the next grant: got %+v, %v, want ErrHeld", a.grant, a.err)
		}
	})
}

func TestOnlyOwnSessionCanWithdraw(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		holder := openSession(t, le)
		g := mustGrant(t, log, holder, newRequest(0))
		s, c := openSession(t, le), newRequest(leases.Forever)
		first := goAcquire(t.Context(), s, c)
		synctest.Wait()
		go openSession(t, le).Withdraw(context.Background(), "x", c.Attempt)
		log.next().commit()
		retry := goAcquire(t.Context(), s, c)
		synctest.Wait()
		if a := received(t, first); !errors.Is(a.err, leases.ErrUnavailable) {
			t.Errorf("original request: got %v, want ErrUnavailable", a.err)
		}
		release(holder, g.Token)
		log.commitAll()
		if a := received(t, retry); a.err != nil {
			t.Errorf("got %v, want the lease", a.err)
		}
	})
}

func TestMassExpiryAndCloseSpanBatches(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		const many = 2*maxBatch + 100
		le.cfg.Limits = Limits{Inflight: 2 * many, Waiters: 2 * many, WaitersPerName: 2 * many}
		s, waiters := openSession(t, le), openSession(t, le)
		for i := range many {
			c := newRequest(0)
			c.Name = "x" + leases.NewID().String()
			if !s.StartAcquire(c, func(leases.Grant, error) {}) {
				t.Fatalf("acquire %d was not admitted", i)
			}
		}
		log.commitAll()
		mustGrant(t, log, s, newRequest(0))
		results := make(chan error, many)
		for range many {
			if !waiters.StartAcquire(newRequest(leases.Forever), func(_ leases.Grant, err error) { results <- err }) {
				t.Fatal("an acquire was not admitted")
			}
		}
		waiters.Close()
		for range many {
			if err := received(t, results); !errors.Is(err, leases.ErrUnknownOutcome) {
				t.Fatalf("got %v, want %v", err, leases.ErrUnknownOutcome)
			}
		}
		time.Sleep(2 * leases.MaxTTL)
		log.commitAll()
		if n := len(raftOf(le).deadlines.byName); n != 0 {
			t.Errorf("%d leases have not expired", n)
		}
		checkIdle(t, le)
	})
}
