package lessor

import (
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// gracePeriod is the time after a takeover in which holders reclaim their leases and no new leases
// are granted. Lessor.mu guards it.
type gracePeriod struct {
	epoch uint32        // of the takeover; 0 outside a grace period
	until clock.Instant // latest end, for error messages
	ends  []table.Op    // see recordEnd
}

// maxGraceEnds limits gracePeriod.ends. A lease whose end is not recorded expires instead.
const maxGraceEnds = 16384

// recordEnd remembers an op that ends a lease during the grace period. A later install can restore
// that lease, so EndGrace proposes the op again.
func (g *gracePeriod) recordEnd(op table.Op) {
	if g.epoch == 0 || len(g.ends) == maxGraceEnds {
		return
	}
	switch op.Kind {
	case table.KindRelease, table.KindTransfer:
		g.ends = append(g.ends, releaseOp(op.Session, leases.Ref{Name: op.Name, Token: op.Token}))
	case table.KindWithdraw, table.KindBreak:
		g.ends = append(g.ends, op)
	}
}

// graceError returns a *leases.GraceError during a grace period. The caller must hold mu.
func (le *Lessor) graceError() error {
	if le.grace.epoch == 0 {
		return nil
	}
	return &leases.GraceError{Epoch: le.grace.epoch, Remaining: max(le.grace.until.Sub(le.cfg.Clock.Now()), 0)}
}

// EndGrace resumes granting leases. Call it after the fallback replicator has left the grace
// period.
func (le *Lessor) EndGrace() {
	le.mu.Lock()
	defer le.mu.Unlock()
	ends := le.grace.ends
	le.grace = gracePeriod{}
	for _, op := range ends {
		le.propose(op, func(table.Result, error) {})
	}
	for name := range le.queues {
		le.advance(name)
	}
}

// checkGraceEnded fails during a grace period, when a name that looks free may still be reclaimed.
// Reads that start after it returns nil are reliable, because an epoch has only one grace period.
func (le *Lessor) checkGraceEnded() error {
	le.mu.Lock()
	defer le.mu.Unlock()
	if err := le.graceError(); err != nil {
		return errs.Errorf(leases.ErrUnavailable, "%v", err)
	}
	return nil
}
