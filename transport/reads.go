package transport

import (
	"context"
	"errors"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// These are the calls about leases that need no session. Each must reach the node that grants the name:
// the delegate of its domain if it has one, as in @jobs/42, and otherwise the serving node. A search
// finds that node (search.go). The calls can be repeated safely, so the search moves on after a lost
// response.

// Get implements leases.Reader. It finds the serving node as Open does.
func (c *Conn) Get(ctx context.Context, name string) (leases.State, error) {
	if err := leases.ValidateName(name); err != nil {
		return leases.State{}, err
	}

	var state leases.State
	err := c.callServingNode(ctx, name, func(ctx context.Context, node coorddv1.CoorddClient) error {
		resp, err := node.Get(ctx, &coorddv1.GetRequest{Name: name})
		if err != nil {
			return err
		}

		state, err = wire.FromLeaseStatus(resp.Lease)
		return err
	})
	return state, err
}

// List implements leases.Reader.
func (c *Conn) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	if err := leases.ValidateList(prefix, after, limit); err != nil {
		return leases.Page{}, err
	}

	// In fallback mode, the leases are in the arbiter, an external store, and a list reads all of its
	// registers, which is slow. That cannot happen to a member's own call (DialConfig.Direct),
	// because members forward only to a Raft leader or a delegate.
	s := c.newSearch(leases.DomainOf(prefix))
	s.slow = s.domain == "" && !c.cfg.Direct

	var page leases.Page
	err := c.read(ctx, s, func(ctx context.Context, node coorddv1.CoorddClient) error {
		resp, err := node.List(ctx, &coorddv1.ListRequest{Prefix: prefix, After: after, Limit: uint32(limit)})
		if err != nil {
			return err
		}

		page, err = wire.FromListResponse(resp)
		return err
	})
	return page, err
}

// Queue implements leases.Reader. It returns at most the first 8192 waiters.
func (c *Conn) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	if err := leases.ValidateName(name); err != nil {
		return nil, err
	}

	var waiters []leases.Waiter
	err := c.callServingNode(ctx, name, func(ctx context.Context, node coorddv1.CoorddClient) error {
		resp, err := node.Queue(ctx, &coorddv1.QueueRequest{Name: name})
		if err != nil {
			return err
		}

		waiters, err = wire.FromQueueResponse(resp)
		return err
	})
	return waiters, err
}

// Check implements leases.Reader.
func (c *Conn) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	ref := leases.Ref{Name: name, Token: token}
	if err := ref.Validate(); err != nil {
		return leases.CheckResult{}, err
	}

	var result leases.CheckResult
	err := c.callServingNode(ctx, name, func(ctx context.Context, node coorddv1.CoorddClient) error {
		resp, err := node.Check(ctx, &coorddv1.CheckRequest{Name: name, Token: uint64(token)})
		if err != nil {
			return err
		}

		result, err = wire.FromCheckResponse(ref, resp)
		return err
	})
	return result, err
}

// TryRenew renews one lease in one round trip, without opening a session. Members use it to forward a
// renewal. If decided is true, err is nil or matches leases.ErrNotHeld. Otherwise the caller should try
// a session.
func (c *Conn) TryRenew(ctx context.Context, session leases.ID, held leases.Ref) (decided bool, err error) {
	req := &coorddv1.RenewRequest{Name: held.Name, Session: session.String(), Token: uint64(held.Token)}

	var renewErr error // from the last node that was asked
	renew := func(ctx context.Context, node coorddv1.CoorddClient) error {
		_, renewErr = node.Renew(ctx, req)
		if errors.Is(renewErr, leases.ErrNotHeld) {
			return nil // that is an answer, so the search ends
		}
		return renewErr
	}

	// Pass on only coordd's own headers.
	searchErr := c.callServingNode(withHeaders(ctx, ctx), held.Name, renew)
	return searchErr == nil, renewErr
}

// callServingNode performs a read at the node that serves a name or prefix. It does not retry an
// invalid request.
func (c *Conn) callServingNode(
	ctx context.Context, name string, rpc func(context.Context, coorddv1.CoorddClient) error,
) error {
	return c.read(ctx, c.newSearch(leases.DomainOf(name)), rpc)
}

// read is callServingNode with a search from newSearch.
func (c *Conn) read(ctx context.Context, s *search, rpc func(context.Context, coorddv1.CoorddClient) error) error {
	var rejected error
	err := c.runSearch(ctx, s, func(ctx context.Context, l *link, _ *search) error {
		err := rpc(ctx, coorddv1.NewCoorddClient(l.cc))
		if err == nil {
			err = c.verifyCluster(ctx, l) // the response does not say which cluster it is from
		}

		// Every node would reject the request, so end the search as if it had succeeded.
		if isFinalForRead(err) {
			rejected = err
			return nil
		}
		return wire.ReadError(err)
	})
	if err != nil {
		return err
	}
	return rejected
}
