package lessor

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// withdraw cancels an attempt. Its op is ordered after any grant in flight. Delayed duplicates of
// the acquire are rejected for withdrawalRetention.
func (le *Lessor) withdraw(ctx context.Context, session leases.ID, name string, attempt leases.ID) error {
	if err := cmp.Or(leases.ValidateName(name), le.checkDomain(name)); err != nil {
		return err
	}
	if attempt.IsZero() {
		return &leases.InvalidError{Field: "attempt", Value: "none", Want: "16 random bytes"}
	}

	le.mu.Lock()
	le.withdrawn.add(attemptKey{session, attempt}, le.cfg.Clock.Now())
	if q := le.queues[name]; q != nil {
		if c := q.find(session, attempt); c != nil && le.drop(q, c) {
			c.reply(leases.Grant{}, &leases.NotHeldError{Name: name, Reason: leases.ReasonWithdrawn})
		}
	}

	le.mu.Unlock()
	_, err := le.proposeAndWait(ctx, table.Op{Kind: table.KindWithdraw, Name: name, Session: session, Attempt: attempt})
	if errors.Is(err, leases.ErrGrace) {
		return nil // the attempt holds nothing, and its client will not reclaim it
	}
	return err
}

// withdrawnError returns an error if c's attempt was withdrawn. The caller must hold mu.
func (le *Lessor) withdrawnError(c *pendingAcquire) error {
	if !le.withdrawn.has(c.key(), le.cfg.Clock) {
		return nil
	}
	return &leases.NotHeldError{Name: c.Name, Reason: leases.ReasonWithdrawn}
}

// attemptKey includes the session, because attempt IDs are public and only their own session may
// withdraw them.
type attemptKey struct{ session, attempt leases.ID }

// withdrawals remembers recently withdrawn attempts. Lessor.mu guards it.
type withdrawals struct {
	at    map[attemptKey]clock.Instant
	order []attemptKey // oldest first
}

const (
	withdrawalRetention = 5 * time.Minute
	maxWithdrawals      = 100_000
)

func newWithdrawals() withdrawals { return withdrawals{at: map[attemptKey]clock.Instant{}} }

func (w *withdrawals) add(attempt attemptKey, now clock.Instant) {
	if _, ok := w.at[attempt]; !ok {
		w.order = append(w.order, attempt)
	}
	w.at[attempt] = now
	for len(w.order) > maxWithdrawals || now.Sub(w.at[w.order[0]]) > withdrawalRetention {
		delete(w.at, w.order[0])
		w.order = w.order[1:]
	}
}

// has runs for every acquire, so it reads the clock only on a hit.
func (w *withdrawals) has(attempt attemptKey, c clock.Clock) bool {
	at, ok := w.at[attempt]
	return ok && c.Now().Sub(at) <= withdrawalRetention
}
