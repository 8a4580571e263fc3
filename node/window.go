package node

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// window is the lessor.Authority for one uninterrupted authority window. It stays closed after a
// gap, because authority may have moved in between.
type window struct {
	driver *authorityDriver
	term   *leaderTerm
	opened clock.Instant
}

func (w window) CheckWindow() error {
	var remaining time.Duration
	w.driver.view(func(m *authority.Machine, now clock.Instant) {
		remaining = m.WindowSince(now, w.term.term, w.opened)
	})
	if remaining <= 0 {
		return &leases.UnavailableError{
			Reason: fmt.Sprintf("%s has no open authority window in term %d", w.driver.cfg.Name, w.term.term),
		}
	}
	return nil
}

func (w window) WaitToAcknowledge(ctx context.Context) error {
	return w.driver.waitUntil(ctx, w.mayAcknowledge)
}

func (w window) mayAcknowledge(m *authority.Machine, now clock.Instant) bool {
	return m.MayAcknowledge(now, w.term.term, w.opened, w.term.group.voters(w.term.term))
}

func (w window) InitialDeadline(ttl time.Duration) (at clock.Instant) {
	w.driver.view(func(m *authority.Machine, now clock.Instant) { at = m.Deadline(now, ttl) })
	return at
}

func (w window) TTLAllowed(ttl time.Duration) bool { return w.driver.ttlAllowed(ttl) }

func (w window) WaitForTTL(ctx context.Context, ttl time.Duration) error {
	return w.driver.waitForTTL(ctx, w.term, ttl)
}
