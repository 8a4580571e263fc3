package client

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// slowArbiter makes a cluster look like one in fallback mode, whose first node delays calls.
type slowArbiter struct {
	*cluster
	ping           error
	renew, acquire time.Duration
	opens, largest atomic.Int64 // largest is the most leases in one renewal
}

func (b *slowArbiter) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	s, err := b.cluster.Open(ctx, id, domain, on)
	if err != nil || b.opens.Add(1) > 1 {
		return s, err
	}
	return slowSession{s, b}, nil
}

type slowSession struct {
	leases.Session
	backend *slowArbiter
}

func (s slowSession) Info() leases.Info { return leases.Info{Shards: leases.DefaultShards} }

func (s slowSession) wait(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-s.Done():
		return leases.ErrUnknownOutcome
	case <-ctx.Done():
		return errors.Join(leases.ErrUnknownOutcome, context.Cause(ctx))
	}
}

func (s slowSession) Renew(ctx context.Context, held []leases.Ref) ([]error, error) {
	if len(held) == 0 {
		return nil, s.backend.ping
	}
	if n := int64(len(held)); n > s.backend.largest.Load() {
		s.backend.largest.Store(n)
	}
	if err := s.wait(ctx, s.backend.renew); err != nil {
		return nil, err
	}
	return s.Session.Renew(ctx, held)
}

func (s slowSession) Acquire(ctx context.Context, req leases.AcquireRequest) (leases.Grant, error) {
	if req.Name == "slow" {
		if err := s.wait(ctx, s.backend.acquire); err != nil {
			return leases.Grant{}, err
		}
	}
	return s.Session.Acquire(ctx, req)
}

func TestRenewalWaitsForTheArbiterWhilePingsSucceed(t *testing.T) {
	for name, tc := range map[string]struct {
		ping           error
		renew, acquire time.Duration
		opens, largest int64
	}{
		"prompt arbiter":       {nil, 0, 0, 1, 3},
		"slow arbiter":         {leases.ErrExhausted, 7 * time.Second, 0, 1, 1},
		"too slow":             {leases.ErrExhausted, 9 * time.Second, 0, 2, 1},
		"silent arbiter":       {leases.ErrUnavailable, 3 * time.Second, 0, 2, 1},
		"one acquire timeout":  {leases.ErrExhausted, 7 * time.Second, 2500 * time.Millisecond, 1, 1},
		"acquires always fail": {leases.ErrExhausted, 7 * time.Second, time.Hour, 2, 1},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				b := &slowArbiter{cluster: newCluster(), ping: tc.ping, renew: tc.renew, acquire: tc.acquire}
				a := New(b, WithClock(clock.NewRuntime()))
				defer closeClient(t, a)
				var held []*Lease
				for i := range 3 {
					held = append(held, acquire(t, a, fmt.Sprint(i)))
				}
				time.Sleep(6 * time.Second) // until the renewals are in flight
				if tc.acquire > 0 {
					acquire(t, a, "slow")
				}
				time.Sleep(DefaultTTL)
				for _, l := range held {
					if l.Err() != nil {
						t.Error(l.Err())
					}
				}
				if opens, largest := b.opens.Load(), b.largest.Load(); opens != tc.opens || largest != tc.largest {
					t.Errorf("got %d sessions and %d leases in a request, want %d and %d",
						opens, largest, tc.opens, tc.largest)
				}
			})
		})
	}
}
