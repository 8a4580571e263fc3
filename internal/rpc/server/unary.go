package server

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// sessionCall runs a unary call in a temporary backend session.
func (s *Service) sessionCall(
	ctx context.Context, id leases.ID, name string, call func(context.Context, leases.Session) error,
) error {
	if err := s.enter(); err != nil {
		return err
	}
	defer s.running.Done()
	ctx, done := s.untilClosed(ctx, shutdownTimeout)
	defer done()
	return withSession(ctx, s.backendFor(ctx), id, name, call)
}

// withSession opens a session on b for one call about name. A failure to open has no side effects.
func withSession(
	ctx context.Context, b leases.Backend, id leases.ID, name string, call func(context.Context, leases.Session) error,
) error {
	session, err := b.Open(ctx, id, leases.DomainOf(name), func(leases.Event) {})
	if err != nil {
		return readError(err)
	}
	defer session.Close()
	return writeError(call(ctx, session))
}

func respond[R any](r *R, err error) (*R, error) {
	if err != nil {
		return nil, wire.ToGRPC(withRequestField(err))
	}
	return r, nil
}

// Withdraw cancels an attempt.
func (s *Service) Withdraw(ctx context.Context, r *coorddv1.WithdrawRequest) (*coorddv1.WithdrawResponse, error) {
	w, err := fromWithdrawRequest(r)
	if err == nil {
		err = s.sessionCall(ctx, w.session, r.Name, func(ctx context.Context, b leases.Session) error {
			return b.Withdraw(ctx, w.name, w.attempt)
		})
	}
	return respond(&coorddv1.WithdrawResponse{}, err)
}

// Renew restarts a lease's TTL.
func (s *Service) Renew(ctx context.Context, r *coorddv1.RenewRequest) (*coorddv1.RenewResponse, error) {
	session, ref, err := parseHolder(r.Session, r.Name, r.Token)
	if err == nil {
		err = s.renew(ctx, session, ref)
	}
	if err == nil {
		_ = admission.CountClient(callOf(ctx).local, false) // a holder is never refused
	}
	return respond(&coorddv1.RenewResponse{RenewIntervalMs: s.renewIntervalMs(leases.DomainOf(r.Name))}, err)
}

func (s *Service) renew(ctx context.Context, session leases.ID, ref leases.Ref) error {
	if s.tryRenew != nil {
		if decided, err := s.tryRenew(ctx, session, ref); decided {
			return err
		}
	}
	return s.sessionCall(ctx, session, ref.Name, func(ctx context.Context, b leases.Session) error {
		return singleResult(b.Renew(ctx, []leases.Ref{ref}))
	})
}

// Reclaim keeps a lease after a takeover.
func (s *Service) Reclaim(ctx context.Context, r *coorddv1.ReclaimRequest) (*coorddv1.ReclaimResponse, error) {
	session, lease, err := fromReclaimRequest(r)
	if err == nil {
		err = s.sessionCall(ctx, session, r.Name, func(ctx context.Context, b leases.Session) error {
			return singleResult(b.Reclaim(ctx, r.Epoch, []leases.ReclaimRequest{lease}))
		})
	}
	return respond(&coorddv1.ReclaimResponse{}, err)
}

// singleResult returns the result of a batch of one lease.
func singleResult(results []error, err error) error {
	switch {
	case err != nil:
		return err
	case len(results) != 1:
		return &wire.InternalError{Reason: fmt.Sprintf("%d results for 1 lease", len(results))}
	}
	return results[0]
}

// Release ends a lease.
func (s *Service) Release(ctx context.Context, r *coorddv1.ReleaseRequest) (*coorddv1.ReleaseResponse, error) {
	session, ref, err := parseHolder(r.Session, r.Name, r.Token)
	if err == nil {
		err = s.sessionCall(ctx, session, r.Name,
			func(ctx context.Context, b leases.Session) error { return b.Release(ctx, ref) })
	}
	return respond(&coorddv1.ReleaseResponse{}, err)
}

// Transfer releases a lease and grants it to a waiter.
func (s *Service) Transfer(ctx context.Context, r *coorddv1.TransferRequest) (*coorddv1.TransferResponse, error) {
	session, ref, err := parseHolder(r.Session, r.Name, r.Token)
	var to leases.ID
	if err == nil {
		to, err = wire.ParseID("to", r.To)
	}

	resp := &coorddv1.TransferResponse{}
	if err == nil {
		err = s.sessionCall(ctx, session, r.Name, func(ctx context.Context, b leases.Session) (err error) {
			resp.Transferred, err = b.Transfer(ctx, ref, to)
			return err
		})
	}
	return respond(resp, err)
}
