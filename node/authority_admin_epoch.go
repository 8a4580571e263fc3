package node

import (
	"context"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/tokens"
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

// RaiseEpoch implements Node.RaiseEpoch.
func (ad *authorityAdmin) RaiseEpoch(ctx context.Context, to uint32) (RaiseEpochResult, error) {
	ctx, stop := await.CallContext(ctx, ad.ctx, ad.cfg.Name)
	defer stop()
	if to > MaxRequestedEpoch {
		return RaiseEpochResult{}, leases.Invalidf("epoch", to, "1 to %d", MaxRequestedEpoch)
	}

	before := ad.local.newestToken().Epoch()
	raise := ad.raiseTable
	if ad.driver.inUse() {
		raise = ad.raiseTo
	}
	if err := raise(ctx, to); err != nil {
		return RaiseEpochResult{}, err
	}

	newest := ad.local.newestToken()
	if newest.Epoch() > before {
		ad.log.Info("raised the epoch on request", "from", before, "to", newest.Epoch())
	}
	return RaiseEpochResult{Epoch: newest.Epoch(), Before: before, Next: newest + 1}, nil
}

// raiseTable raises the epoch of a cluster without an arbiter. The node must be serving, because a
// recovered node has to start its recovery epoch first.
func (ad *authorityAdmin) raiseTable(ctx context.Context, to uint32) error {
	le, err := ad.lessors.require()
	if err != nil {
		return err
	}
	return le.RaiseEpoch(ctx, to)
}

// raiseTo raises the epoch in the root register and then in the table. Calls are serialized.
func (ad *authorityAdmin) raiseTo(ctx context.Context, to uint32) error {
	select {
	case ad.raising <- struct{}{}:
		defer func() { <-ad.raising }()
	case <-ctx.Done():
		return &leases.UnavailableError{Reason: "another request is raising the epoch"}
	}

	fresh := ad.driver.load() // another node may have just moved authority
	g := ad.local.raftGroup()
	leads := func() bool { return g != nil && g.Raft.State() == raft.Leader }
	if err := ad.checkRaise(leads()); err != nil {
		return err
	}

	var began bool
	ad.driver.view(func(m *authority.Machine, _ clock.Instant) { began = m.ReachedEpoch(to) })
	switch {
	case began:
		return nil
	case !fresh:
		return ad.driver.unreachableError()
	}

	ad.driver.raise.Store(to)
	defer ad.driver.raise.Store(0)
	ad.driver.notify()
	err := ad.driver.waitUntil(ctx, func(m *authority.Machine, _ clock.Instant) bool {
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

func (ad *authorityAdmin) checkRaise(leads bool) error {
	root, known := ad.driver.root()
	switch {
	case !known:
		return ad.driver.notRaftError()
	case root.Mode == authority.Fallback:
		return errs.Errorf(leases.ErrUnavailable,
			"the cluster is in fallback mode (epoch %d); run coordd authority failover --to raft first", root.Epoch)
	case root.Mode == authority.Importing:
		return errs.Errorf(
			leases.ErrUnavailable,
			"%s is importing leases from the arbiter for epoch %d; wait for it with coordd authority failover --to raft",
			root.Owner.Node,
			root.Epoch,
		)
	case !leads:
		return ad.lessors.notServing()
	}
	return nil
}
