package transport

import (
	"context"
	"errors"

	"google.golang.org/grpc/metadata"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Get implements leases.Reader. It finds the serving node as Open does.
func (c *Conn) Get(ctx context.Context, name string) (s leases.State, err error) {
	if err := leases.ValidateName(name); err != nil {
		return leases.State{}, err
	}
	err = c.callServingNode(ctx, name, func(ctx context.Context, node coorddv1.CoorddClient) error {
		r, err := node.Get(ctx, &coorddv1.GetRequest{Name: name})
		if err == nil {
			s, err = wire.FromLeaseStatus(r.Lease)
		}
		return err
	})
	return s, err
}

// List implements leases.Reader.
func (c *Conn) List(ctx context.Context, prefix, after string, limit int) (p leases.Page, err error) {
	if err := leases.ValidateList(prefix, after, limit); err != nil {
		return leases.Page{}, err
	}

	s := c.newSearch(leases.DomainOf(prefix))
	// In fallback mode, a list reads every shard. Members forward only to a Raft leader or a delegate.
	s.slow = s.domain == "" && !c.cfg.Direct
	err = c.read(ctx, s, func(ctx context.Context, node coorddv1.CoorddClient) error {
		r, err := node.List(ctx, &coorddv1.ListRequest{Prefix: prefix, After: after, Limit: uint32(limit)})
		if err == nil {
			p, err = wire.FromListResponse(r)
		}
		return err
	})
	return p, err
}

// Queue implements leases.Reader. It returns at most the first 8192 waiters.
func (c *Conn) Queue(ctx context.Context, name string) (waiters []leases.Waiter, err error) {
	if err := leases.ValidateName(name); err != nil {
		return nil, err
	}
	err = c.callServingNode(ctx, name, func(ctx context.Context, node coorddv1.CoorddClient) error {
		r, err := node.Queue(ctx, &coorddv1.QueueRequest{Name: name})
		if err == nil {
			waiters, err = wire.FromQueueResponse(r)
		}
		return err
	})
	return waiters, err
}

// TryRenew renews one lease in one round trip, without a session. If decided is true, err is nil or matches
// leases.ErrNotHeld. Otherwise the caller should try a session.
func (c *Conn) TryRenew(ctx context.Context, session leases.ID, held leases.Ref) (decided bool, err error) {
	r := &coorddv1.RenewRequest{Name: held.Name, Session: session.String(), Token: uint64(held.Token)}
	renew := func(ctx context.Context, node coorddv1.CoorddClient) error {
		if _, err = node.Renew(ctx, r); errors.Is(err, leases.ErrNotHeld) {
			return nil
		}
		return err
	}
	decided = c.callServingNode(withHeaders(ctx, ctx), held.Name, renew) == nil
	return decided, err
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
			err = c.verifyCluster(ctx, l)
		}
		if isFinalForRead(err) {
			rejected = err
			return nil
		}
		return wire.ReadError(err)
	})
	if err == nil {
		err = rejected
	}
	return err
}

// verifyCluster checks that l leads to the pinned cluster, pinning it if necessary. Read responses
// carry no cluster ID, and a position from one cluster is meaningless in another.
func (c *Conn) verifyCluster(ctx context.Context, l *link) error {
	dial := l.dials.Load()
	if l.verifiedDial.Load() == dial && c.pinnedCluster() != nil {
		return nil
	}

	// With the headers of a forwarded call, the leader would respond in place of the member.
	md, _ := metadata.FromOutgoingContext(ctx)
	md.Delete(wire.ForwardHeader)
	r, err := c.nodeStatus(metadata.NewOutgoingContext(ctx, md), l, "")
	if err != nil {
		return err
	}

	cluster, err := leases.ParseID(r.GetCluster().GetCluster())
	if err != nil {
		return &leases.UnavailableError{Reason: "node did not report a cluster ID"}
	}
	if err := c.checkCluster(cluster, true); err != nil {
		return err
	}

	var members []string
	for _, m := range r.GetCluster().GetMembers() {
		members = append(members, m.GetAddress())
		if m.GetName() == r.GetCluster().GetNode() {
			c.learnBackend(l.addr, m.GetAddress())
		}
	}

	l.verifiedDial.Store(dial)
	c.learnMembers(members)
	return nil
}

// Check implements leases.Reader.
func (c *Conn) Check(ctx context.Context, name string, token tokens.Token) (check leases.CheckResult, err error) {
	h := leases.Ref{Name: name, Token: token}
	if err := h.Validate(); err != nil {
		return leases.CheckResult{}, err
	}
	err = c.callServingNode(ctx, name, func(ctx context.Context, node coorddv1.CoorddClient) error {
		r, err := node.Check(ctx, &coorddv1.CheckRequest{Name: name, Token: uint64(token)})
		if err == nil {
			check, err = wire.FromCheckResponse(h, r)
		}
		return err
	})
	return check, err
}
