package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Retry timing for the withdrawal of a generated attempt.
const (
	undoTimeout    = 5 * time.Second
	undoTryTimeout = 2 * time.Second
	undoPause      = 50 * time.Millisecond
	maxUndoPause   = time.Second
)

// unaryAcquire is an acquire outside a session stream.
type unaryAcquire struct {
	session   leases.ID
	request   leases.AcquireRequest
	ttlSet    bool // by the client
	generated bool // the node generated the attempt ID, so the client cannot retry or withdraw it
}

// Acquire requests a lease. If the response is lost in transit, the lease becomes an orphan.
func (s *Service) Acquire(ctx context.Context, r *coorddv1.AcquireRequest) (*coorddv1.AcquireResponse, error) {
	a, err := fromAcquireRequest(r)
	var g leases.Grant
	if err == nil {
		g, err = s.acquireOrUndo(ctx, &a)
	}
	resp := toAcquireResponse(a, g)
	resp.RenewIntervalMs = s.renewIntervalMs(leases.DomainOf(r.Name))
	return respond(resp, err)
}

// acquireOrUndo withdraws a generated attempt if it may have been granted without the client
// knowing.
func (s *Service) acquireOrUndo(ctx context.Context, a *unaryAcquire) (leases.Grant, error) {
	if err := s.enter(); err != nil {
		return leases.Grant{}, err
	}
	defer s.running.Done()
	if err := admission.CountClient(callOf(ctx).local, true); err != nil {
		return leases.Grant{}, err
	}

	release, err := reserve(ctx, quotas.CountUnaryAcquires, "pending unary acquires", s.acquires)
	if err != nil {
		return leases.Grant{}, err
	}

	g, err := s.acquire(ctx, a)
	if err == nil && ctx.Err() != nil {
		err = fmt.Errorf("%w: client disconnected before the response", leases.ErrUnknownOutcome)
	}
	if !a.generated || err == nil || definitelyNotGranted(err) {
		release()
		return g, err
	}

	s.running.Go(func() {
		defer release()
		s.undo(*a)
	})
	return leases.Grant{}, err
}

func (s *Service) acquire(ctx context.Context, a *unaryAcquire) (g leases.Grant, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = panicError(s.log, "Acquire", p)
		}
	}()

	ctx, done := s.untilClosed(ctx, 0)
	defer done()
	err = withSession(ctx, s.backendFor(ctx), a.session, a.request.Name,
		func(ctx context.Context, b leases.Session) (err error) {
			if !a.ttlSet {
				a.request.TTL = b.Info().DefaultTTL(leases.DomainOf(a.request.Name))
			}
			g, err = b.Acquire(ctx, a.request)
			return err
		})
	return g, err
}

// definitelyNotGranted reports whether err rules out a grant, now or later.
func definitelyNotGranted(err error) bool {
	if errors.Is(err, leases.ErrUnknownOutcome) {
		return false
	}
	for _, sentinel := range []error{
		leases.ErrHeld, leases.ErrNotHeld, leases.ErrInvalid, leases.ErrExhausted,
		leases.ErrNotLeader, leases.ErrNoQuorum, leases.ErrUnavailable, leases.ErrGrace,
	} {
		if errors.Is(err, sentinel) {
			return true
		}
	}
	return false
}

// undo withdraws an attempt at the current serving node. It retries until undoTimeout, or until
// shortly after shutdown begins.
func (s *Service) undo(a unaryAcquire) {
	ctx, done := s.untilClosed(context.Background(), shutdownTimeout)
	defer done()
	ctx, cancel := context.WithTimeout(ctx, undoTimeout)
	defer cancel()
	for pause := undoPause; ; pause = min(2*pause, maxUndoPause) {
		err := s.tryUndo(ctx, a)
		switch {
		case err == nil:
			return
		case errors.Is(err, leases.ErrInvalid), errors.Is(err, leases.ErrClosed), ctx.Err() != nil:
			s.log.Warn("cannot withdraw the acquire of a disconnected client; any granted lease will expire",
				"name", a.request.Name, "attempt", a.request.Attempt, "ttl", a.request.TTL, "err", err)
			return
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
}

func (s *Service) tryUndo(ctx context.Context, a unaryAcquire) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = panicError(s.log, "Withdraw", p)
		}
	}()

	ctx, cancel := context.WithTimeout(ctx, undoTryTimeout)
	defer cancel()
	session, err := s.cluster.Open(ctx, a.session, leases.DomainOf(a.request.Name), func(leases.Event) {})
	if err != nil {
		return err
	}
	defer session.Close()
	return session.Withdraw(ctx, a.request.Name, a.request.Attempt)
}
