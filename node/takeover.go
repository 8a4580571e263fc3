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

// TakeOver lets this node begin a fallback epoch, as an operator wants it (V4).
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
		return AuthorityChange{}, &leases.UnavailableError{Reason: "the root register could not be read"}
	case root.Mode == authority.Fallback:
		return AuthorityChange{}, &leases.UnavailableError{Reason: fmt.Sprintf("the registers have authority already, in epoch %d", root.Epoch)}
	}
	if ctx.Err() != nil { // what was true of the takers need not be any more
		return AuthorityChange{}, &leases.UnavailableError{Reason: "the call has ended before anything was done"}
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
		return AuthorityChange{}, fmt.Errorf("%w: in four authority leases the root register could not be read and written; what was true of the members that may take over need not be now: look, and ask again", leases.ErrUnknownOutcome)
	case root.Epoch == before:
		return AuthorityChange{}, &leases.UnavailableError{Reason: "the root register was written meanwhile: a node that may take over is not gone"}
	case root.Mode != authority.Fallback:
		return AuthorityChange{}, &leases.UnavailableError{Reason: fmt.Sprintf("authority has passed on meanwhile: %s, epoch %d", root.Mode, root.Epoch)}
	}
	return AuthorityChange{Epoch: root.Epoch, Took: n.clock.Now().Sub(began)}, nil
}

// TakeOver implements adminv1.AdminServer.
func (a *admin) TakeOver(ctx context.Context, _ *adminv1.TakeOverRequest) (*adminv1.TakeOverResponse, error) {
	c, err := a.node.TakeOver(ctx)
	return &adminv1.TakeOverResponse{Epoch: c.Epoch}, err
}
