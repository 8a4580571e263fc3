package node

import (
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// gracePeriod is the time after a takeover in which holders reclaim their leases and no new leases
// are granted. Lessor.mu guards it.
type grace struct {
	epoch uint32        // of the takeover; 0 outside a grace period
	until clock.Instant // latest end, for error messages
}

// graceError returns a *leases.GraceError during a grace period. The caller must hold mu.
func (t *tenure) fresh() error {
	if t.grace.epoch == 0 {
		return nil
	}
	return &leases.GraceError{Epoch: t.grace.epoch, Remaining: max(t.grace.until.Sub(t.clock.Now()), 0)}
}

// EndGrace resumes granting leases. Call it after the fallback replicator has left the grace
// period.
func (t *tenure) begun() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.grace = grace{}
	for name := range t.lines {
		t.advance(name)
	}
}

// checkGraceEnded fails during a grace period, when a name that looks free may still be reclaimed.
// Reads that start after it returns nil are reliable, because an epoch has only one grace period.
func (t *tenure) unsettled() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if err := t.fresh(); err != nil {
		return &leases.UnavailableError{Reason: err.Error()}
	}
	return nil
}
