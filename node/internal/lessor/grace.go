package lessor

import (
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// gracePeriod is the time after a takeover, the unplanned switch from Raft to the arbiter, in which
// no new leases are granted. The arbiter does not know the leader's leases at first, so a name that
// looks free may still have a holder. Such leases arrive when their holders reclaim them, or when a
// node copies them from the surviving Raft logs, which is called an install (sections 5 and 5a of
// docs/design/protocol.md).
//
// The zero value means that there is no grace period. Lessor.mu guards it.
type gracePeriod struct {
	epoch uint32        // that the takeover started
	until clock.Instant // its latest end, only for error messages; EndGrace ends it
	ends  []table.Op    // see recordEnd
}

// maxGraceEnds limits gracePeriod.ends. A lease whose end is not recorded expires instead.
const maxGraceEnds = 16384

// active reports whether a grace period is in progress.
func (g *gracePeriod) active() bool { return g.epoch != 0 }

// recordEnd remembers an op that ends a lease during the grace period, and ignores other ops. A
// later install can restore that lease, so EndGrace proposes the op again. That is safe because the
// op names one lease, by its token or by the ID of its acquire, and cannot end another.
func (g *gracePeriod) recordEnd(op table.Op) {
	if !g.active() || len(g.ends) == maxGraceEnds {
		return
	}

	switch op.Kind {
	case table.KindRelease, table.KindTransfer:
		// A transfer is a release plus a grant to a chosen waiter. It cannot grant during a grace
		// period, so only its release is repeated (W8).
		ref := leases.Ref{Name: op.Name, Token: op.Token}
		g.ends = append(g.ends, releaseOp(op.Session, ref))
	case table.KindWithdraw, table.KindBreak:
		g.ends = append(g.ends, op)
	}
}

// graceError returns a *leases.GraceError during a grace period, and otherwise nil. The caller must
// hold mu.
func (le *Lessor) graceError() error {
	if !le.grace.active() {
		return nil
	}

	remaining := max(le.grace.until.Sub(le.cfg.Clock.Now()), 0)
	return &leases.GraceError{Epoch: le.grace.epoch, Remaining: remaining}
}

// EndGrace resumes granting leases. Call it after the fallback replicator has left the grace
// period.
func (le *Lessor) EndGrace() {
	le.mu.Lock()
	defer le.mu.Unlock()

	ends := le.grace.ends
	le.grace = gracePeriod{}

	// Nobody waits for these results. If an op fails, its lease lasts until it expires.
	for _, op := range ends {
		le.propose(op, func(table.Result, error) {})
	}

	for name := range le.queues {
		le.advance(name)
	}
}

// checkGraceEnded fails as unavailable during a grace period, when a name that looks free may still
// be reclaimed. Reads that start after it returns nil are reliable, because an epoch has only one
// grace period.
func (le *Lessor) checkGraceEnded() error {
	le.mu.Lock()
	defer le.mu.Unlock()

	if err := le.graceError(); err != nil {
		return errs.Errorf(leases.ErrUnavailable, "%v", err)
	}
	return nil
}
