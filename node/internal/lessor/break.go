package lessor

import (
	"context"
	"errors"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// Break revokes a lease (W7). It requires the token, so that a delayed duplicate cannot revoke a
// later lease (S51).
func (le *Lessor) Break(ctx context.Context, h leases.Ref, now bool) (leases.BreakResult, error) {
	if err := le.validateRef(h); err != nil {
		return leases.BreakResult{}, err
	}
	if l := le.find(h.Name); !le.cfg.Rules.On(rules.BreakToken) && l != nil {
		h.Token = l.Token
	}

	le.cfg.Log.Info("breaking lease", "lease", h.Name, "token", uint64(h.Token), "now", now)
	r, err := le.proposeAndWait(ctx, table.Op{Kind: table.KindBreak, Name: h.Name, Token: h.Token, Now: now})
	if err == nil && (r.Outcome == table.Broken || r.Outcome == table.Freed && !r.Lease.Broken) {
		le.cfg.Metrics.breaks.Inc()
	}

	switch {
	case errors.Is(err, leases.ErrGrace):
		return leases.BreakResult{}, errs.Errorf(leases.ErrUnavailable, "%v", err)
	case err != nil:
		return leases.BreakResult{}, err
	case r.Outcome == table.Freed:
		return leases.BreakResult{Ended: true}, nil
	case r.Outcome == table.Broken, r.Outcome == table.Repeated:
		le.mu.Lock()
		defer le.mu.Unlock()
		if l := le.find(h.Name); l != nil && l.Token == h.Token {
			return leases.BreakResult{MaxRemaining: le.replicator.maxRemaining(l)}, nil
		}
		return leases.BreakResult{Ended: true}, nil // it ended in the meantime
	default:
		return leases.BreakResult{}, notHeld(h, r.End)
	}
}
