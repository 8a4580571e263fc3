package lessor

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// lastingDelegation never ends.
type lastingDelegation struct{}

func (lastingDelegation) Covers(clock.Instant, time.Duration) error { return nil }
func (lastingDelegation) Exhausted() error                          { return nil }

var testBlock = table.Block{First: tokens.New(1, 2), Count: 100, Stride: 1}

// startDomain returns the lessor of @d, which has no tokens yet, and a session.
func startDomain(t *testing.T) (*Domain, *domainSession) {
	t.Helper()
	cfg := testConfig(clock.NewRuntime())
	cfg.Limits.TTL = time.Minute
	d := NewDomain(cfg, leases.Ref{Name: "@d", Token: tokens.New(1, 1)}, lastingDelegation{}, nil)
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	d.Init(ctx)
	d.Run(ctx, &running)
	t.Cleanup(func() { cancel(); running.Wait() })
	s, err := d.Open(leases.NewID(), leases.Info{}, func(leases.Event) {}, func(string) *quotas.Quota { return nil })
	if err != nil {
		t.Fatal(err)
	}
	return d, s.(*domainSession)
}

func acquireNow(s *domainSession, name string, ttl time.Duration) leases.Ref {
	token, _ := s.AcquireNow(&leases.AcquireRequest{Name: name, Attempt: leases.NewID(), TTL: ttl})
	return leases.Ref{Name: name, Token: token}
}

// A name is free but has a waiter while its queue backs off.
func TestDirectAcquireDoesNotOvertakeWaiters(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d, s := startDomain(t)
		waiter := newRequest(leases.Forever)
		waiter.Name = "@d/x"
		got := goAcquire(t.Context(), s.session, waiter)
		d.AddBlock(testBlock)
		if h := acquireNow(s, "@d/x", time.Minute); h.Token != 0 {
			t.Fatalf("got token %v ahead of the waiter", h.Token)
		}
		time.Sleep(retryDelay)
		if a := received(t, got); a.err != nil {
			t.Error(a.err)
		}
	})
}

func TestDirectPathRefusesWhatOrdinaryCallsReject(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d, s := startDomain(t)
		d.AddBlock(testBlock)
		held := acquireNow(s, "@d/held", time.Minute)
		for name, ttl := range map[string]time.Duration{
			"@d/held": time.Minute, "@d/long": 2 * time.Minute, "@d/\x00": time.Minute, "@other/x": time.Minute,
		} {
			if h := acquireNow(s, name, ttl); h.Token != 0 {
				t.Errorf("granted %q for %v", name, ttl)
			}
		}
		if s.ReleaseNow(leases.Ref{Name: held.Name, Token: held.Token + 1}) {
			t.Error("released a lease with the wrong token")
		}
		if frozen, _ := d.Freeze(false); len(frozen) != 1 || frozen[0].Ref() != held {
			t.Errorf("got %v for the handover, want %v", frozen, held)
		}
		if acquireNow(s, "@d/late", time.Minute).Token != 0 || s.ReleaseNow(held) {
			t.Error("a frozen domain changed")
		}
	})
}

// The second lease reuses the deadline entry of the first.
func TestDirectGrantExpires(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d, s := startDomain(t)
		d.AddBlock(testBlock)
		if !s.ReleaseNow(acquireNow(s, "@d/first", time.Second)) {
			t.Fatal("the first lease was not released")
		}
		acquireNow(s, "@d/second", time.Minute)
		for _, want := range []int{1, 0} {
			if time.Sleep(time.Minute); d.Stats().Leases != want {
				t.Errorf("got %d leases, want %d", d.Stats().Leases, want)
			}
		}
	})
}

// A grant does not wake the expiry loop, so the loop must never sleep past the deadline of a new lease.
func TestShortestLeaseExpiresOnTime(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d, s := startDomain(t)
		d.AddBlock(testBlock)
		acquireNow(s, "@d/long", time.Minute)

		for pause := time.Duration(0); pause < leases.MinTTL; pause += leases.MinTTL / 7 {
			time.Sleep(pause)
			synctest.Wait()
			acquireNow(s, "@d/short", leases.MinTTL)

			time.Sleep(leases.AddDrift(leases.MinTTL) - time.Millisecond)
			before := d.Stats().Leases
			time.Sleep(2 * time.Millisecond)
			after := d.Stats().Leases

			if before != 2 || after != 1 {
				t.Fatalf("got %d leases just before the deadline and %d just after, want 2 and 1", before, after)
			}
		}
	})
}

// A low TTL ceiling keeps the domain's limit below the member's setting.
func TestSessionReportsTheDomainsMaxTTL(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		if _, s := startDomain(t); s.Info().MaxTTL != time.Minute {
			t.Errorf("got the maximum TTL %v, want 1m", s.Info().MaxTTL)
		}
	})
}
