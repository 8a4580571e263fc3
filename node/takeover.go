package node

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

// Takeover forces a switch to fallback mode. The operator must first make sure that all takeover
// candidates are down (V4).
func (n *Node) TakeOver(ctx context.Context) (AuthorityChange, error) {
	a := n.arbitration
	if !n.governed() {
		return AuthorityChange{}, errNoArbiter()
	}
	ctx, stop := n.ending(ctx)
	defer stop()
	if !a.load() {
		return AuthorityChange{}, a.unread()
	}
	began := n.clock.Now()
	root, known := a.root()
	switch {
	case !known:
		return AuthorityChange{}, &leases.UnavailableError{Reason: "cannot read the root register"}
	case root.Mode == authority.Fallback:
		return AuthorityChange{}, &leases.UnavailableError{Reason: fmt.Sprintf("the cluster is already in fallback mode (epoch %d)", root.Epoch)}
	}
	if ctx.Err() != nil { // the operator's check of the candidates may be out of date
		return AuthorityChange{}, &leases.UnavailableError{Reason: "the request ended before the takeover started"}
	}
	var from, version arbiter.Version
	a.take(func(m *authority.Machine, now clock.Instant) {
		from = m.Version()
		m.Force(now, true)
	})
	defer a.take(func(m *authority.Machine, now clock.Instant) { m.Force(now, false) })
	before := root.Epoch
	err := a.until(ctx, func(m *authority.Machine, _ clock.Instant) bool {
		root, version, _ = m.Root()
		return root.Epoch > before || !m.Forcing()
	})
	switch {
	case err != nil:
		return AuthorityChange{}, unknown(ctx)
	case root.Epoch == before && version == from:
		return AuthorityChange{}, fmt.Errorf("%w: cannot update the root register within four authority leases; check that the takeover candidates are still down, then try again", leases.ErrUnknownOutcome)
	case root.Epoch == before:
		return AuthorityChange{}, &leases.UnavailableError{Reason: "the root register changed during the request: a takeover candidate is still running"}
	case root.Mode != authority.Fallback:
		return AuthorityChange{}, &leases.UnavailableError{Reason: fmt.Sprintf("authority changed during the request: %s, epoch %d", root.Mode, root.Epoch)}
	}
	return AuthorityChange{Epoch: root.Epoch, Took: n.clock.Now().Sub(began)}, nil
}

// Takeover implements adminv1.AdminServer.
func (a *admin) Takeover(ctx context.Context, _ *adminv1.TakeoverRequest) (*adminv1.TakeoverResponse, error) {
	c, err := a.node.TakeOver(ctx)
	return &adminv1.TakeoverResponse{Epoch: c.Epoch}, err
}
