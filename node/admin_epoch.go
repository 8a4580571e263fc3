package node

import (
	"context"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// MaxRequestedEpoch is the highest epoch that an operator may request. The upper half of the range
// is reserved for automatic epoch changes.
const MaxRequestedEpoch = tokens.MaxEpoch / 2

// RaiseEpochResult is the result of RaiseEpoch.
type RaiseEpochResult struct {
	Epoch  uint32       // the current epoch, at least the requested one
	Before uint32       // the epoch before the call
	Next   tokens.Token // the lowest token that a future grant can have
}

// RaiseEpoch raises the cluster's epoch to at least to (N6). If to is 0, it only reports the epoch.
// This node must be the leader, in Raft mode. Current leases keep their tokens. The call is
// idempotent. Errors match leases.ErrInvalid, leases.ErrUnavailable or leases.ErrUnknownOutcome.
func (n *Node) RaiseEpoch(ctx context.Context, to uint32) (RaiseEpochResult, error) {
	ctx, stop := await.CallContext(ctx, n.ctx, n.cfg.Name)
	defer stop()
	if to > MaxRequestedEpoch {
		return RaiseEpochResult{}, &leases.InvalidError{Field: "epoch", Value: fmt.Sprint(to), Want: fmt.Sprintf("1 to %d", MaxRequestedEpoch)}
	}
	before := n.newestToken().Epoch()
	raise := n.raiseTable
	if n.usesArbiter() {
		raise = n.driver.raiseTo
	}
	if err := raise(ctx, to); err != nil {
		return RaiseEpochResult{}, err
	}
	newest := n.newestToken()
	if newest.Epoch() > before {
		n.log.Info("raised the epoch on request", "from", before, "to", newest.Epoch())
	}
	return RaiseEpochResult{Epoch: newest.Epoch(), Before: before, Next: newest + 1}, nil
}

func (n *Node) newestToken() (newest tokens.Token) {
	n.fsm.View(func(t *table.Table) { newest = t.Newest() })
	return newest
}

// raiseTable raises the epoch of a cluster without an arbiter. The node must be serving, because a
// recovered node has to start its recovery epoch first.
func (n *Node) raiseTable(ctx context.Context, to uint32) error {
	le, err := n.requireLessor()
	if err != nil {
		return err
	}
	return le.RaiseEpoch(ctx, to)
}

// raiseTo raises the epoch in the root register and then in the table. Calls are serialized.
func (a *authorityDriver) raiseTo(ctx context.Context, to uint32) error {
	select {
	case a.raising <- struct{}{}:
		defer func() { <-a.raising }()
	case <-ctx.Done():
		return &leases.UnavailableError{Reason: "another request is raising the epoch"}
	}
	fresh := a.load() // another node may have just moved authority
	g := a.node.raftGroup()
	leads := func() bool { return g != nil && g.Raft.State() == raft.Leader }
	if err := a.checkRaise(leads()); err != nil {
		return err
	}
	var began bool
	a.view(func(m *authority.Machine, _ clock.Instant) { began = m.ReachedEpoch(to) })
	switch {
	case began:
		return nil
	case !fresh:
		return a.unreachableError()
	}
	a.raise.Store(to)
	defer a.raise.Store(0)
	a.notify()
	err := a.waitUntil(ctx, func(m *authority.Machine, _ clock.Instant) bool {
		root, _, _ := m.Root()
		began = m.ReachedEpoch(to)
		return began || root.Mode != authority.Raft || !leads()
	})
	switch {
	case err != nil:
		return await.Unknown(ctx)
	case !began: // the root register may have the epoch, in which case the next leader finishes
		return fmt.Errorf("%w: authority changed during the request", leases.ErrUnknownOutcome)
	}
	return nil
}

func (a *authorityDriver) checkRaise(leads bool) error {
	root, known := a.root()
	switch {
	case !known:
		return a.notRaftError()
	case root.Mode == authority.Fallback:
		return &leases.UnavailableError{Reason: fmt.Sprintf("the cluster is in fallback mode (epoch %d): run coordd failover --to raft first", root.Epoch)}
	case root.Mode == authority.Importing:
		return &leases.UnavailableError{Reason: fmt.Sprintf("%s is importing leases from the arbiter for epoch %d: wait for it with coordd failover --to raft", root.Owner.Node, root.Epoch)}
	case !leads:
		return a.node.notServing()
	}
	return nil
}

// RaiseEpoch implements adminv1.AdminServer.
func (a *adminServer) RaiseEpoch(ctx context.Context, req *adminv1.RaiseEpochRequest) (*adminv1.RaiseEpochResponse, error) {
	n := a.node
	if g := n.raftGroup(); g != nil && g.Raft.State() == raft.Leader || n.activeLessor() != nil {
		r, err := n.RaiseEpoch(ctx, req.GetTo())
		return &adminv1.RaiseEpochResponse{Epoch: r.Epoch, PreviousEpoch: r.Before, NextToken: uint64(r.Next)}, err
	}
	leader, err := n.leaderClient()
	if err != nil {
		return nil, err
	}
	resp, err := leader.RaiseEpoch(ctx, &peerv1.RaiseEpochRequest{ForwardedBy: n.identity().ServerID(), To: req.GetTo()})
	return &adminv1.RaiseEpochResponse{Epoch: resp.GetEpoch(), PreviousEpoch: resp.GetPreviousEpoch(), NextToken: resp.GetNextToken()}, transport.FromGRPC(err)
}

// RaiseEpoch handles a forwarded admin request.
func (p *peerServer) RaiseEpoch(ctx context.Context, req *peerv1.RaiseEpochRequest) (*peerv1.RaiseEpochResponse, error) {
	if _, err := p.verifyForwarded(req.GetForwardedBy()); err != nil {
		return nil, err
	}
	r, err := p.node.RaiseEpoch(ctx, req.GetTo())
	return &peerv1.RaiseEpochResponse{Epoch: r.Epoch, PreviousEpoch: r.Before, NextToken: uint64(r.Next)}, err
}
