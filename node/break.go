package node

import (
	"context"
	"errors"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
)

// Break revokes a lease (W7). It requires the token, so that a delayed duplicate cannot revoke a
// later lease (S51).
func (t *tenure) breakLease(ctx context.Context, h leases.Ref, now bool) (leases.BreakResult, error) {
	if err := h.Validate(); err != nil {
		return leases.BreakResult{}, err
	}
	if l := t.find(h.Name); l != nil && !t.rules.On(rules.BreakToken) {
		h.Token = l.Token
	}
	t.log.Info("breaking lease", "lease", h.Name, "token", uint64(h.Token), "now", now)
	r, err := t.decide(ctx, table.Op{Kind: table.KindBreak, Name: h.Name, Token: h.Token, Now: now})
	if err == nil && (r.Outcome == table.Marked || r.Outcome == table.Freed && !r.Lease.Broken) {
		t.metrics.breaks.Inc()
	}
	switch {
	case errors.Is(err, leases.ErrGrace):
		return leases.BreakResult{}, &leases.UnavailableError{Reason: err.Error()}
	case err != nil:
		return leases.BreakResult{}, err
	case r.Outcome == table.Freed:
		return leases.BreakResult{Ended: true}, nil
	case r.Outcome == table.Marked, r.Outcome == table.Repeated:
		t.mu.Lock()
		defer t.mu.Unlock()
		if l := t.find(h.Name); l != nil && l.Token == h.Token {
			return leases.BreakResult{MaxRemaining: t.replicator.atMost(l)}, nil
		}
		return leases.BreakResult{Ended: true}, nil // it ended in the meantime
	default:
		return leases.BreakResult{}, notHeld(h, r.End)
	}
}
