package lessor

import (
	"context"
	"errors"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// Break revokes a lease for an operator (W7). Normally the lease is only marked as broken: renewals
// fail, and the name stays held until the holder releases it or its deadline passes, so the holder
// has time to stop. With now, the name is free at once, and only fencing protects the holder's data.
//
// Break requires the token, so that a delayed duplicate cannot revoke a later lease (S51).
func (le *Lessor) Break(ctx context.Context, ref leases.Ref, now bool) (leases.BreakResult, error) {
	if err := le.validateRef(ref); err != nil {
		return leases.BreakResult{}, err
	}

	// Rules.On is always true outside tests, which show here what happens if the token is ignored.
	current := le.find(ref.Name)
	if !le.cfg.Rules.On(rules.BreakToken) && current != nil {
		ref.Token = current.Token
	}

	le.cfg.Log.Info("breaking lease", "lease", ref.Name, "token", uint64(ref.Token), "now", now)

	result, err := le.proposeAndWait(ctx, table.Op{Kind: table.KindBreak, Name: ref.Name, Token: ref.Token, Now: now})
	if errors.Is(err, leases.ErrGrace) {
		// The arbiter has just taken over from Raft and lacks the lease, but its holder may still
		// restore it. The operator must retry.
		return leases.BreakResult{}, errs.Errorf(leases.ErrUnavailable, "%v", err)
	}
	if err != nil {
		return leases.BreakResult{}, err
	}

	// A lease is counted only the first time that it is broken.
	switch result.Outcome {
	case table.Freed: // the name is free; result.Lease is the lease as it was before
		if !result.Lease.Broken {
			le.cfg.Metrics.breaks.Inc()
		}
		return leases.BreakResult{Ended: true}, nil

	case table.Broken:
		le.cfg.Metrics.breaks.Inc()
		return le.describeBroken(ref), nil

	case table.Repeated: // it was broken already
		return le.describeBroken(ref), nil

	default:
		return leases.BreakResult{}, notHeld(ref, result.End)
	}
}

// describeBroken says how long a broken lease can still last, or that it has ended in the meantime.
func (le *Lessor) describeBroken(ref leases.Ref) leases.BreakResult {
	le.mu.Lock()
	defer le.mu.Unlock()

	l := le.find(ref.Name)
	if l == nil || l.Token != ref.Token {
		return leases.BreakResult{Ended: true}
	}
	return leases.BreakResult{MaxRemaining: le.replicator.maxRemaining(l)}
}
