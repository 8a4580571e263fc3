package node

import (
	"context"
	"errors"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
)

// withdraw cancels an attempt. Its op is ordered after any grant in flight. Delayed duplicates of
// the acquire are rejected for withdrawalRetention.
func (t *tenure) withdraw(ctx context.Context, session leases.ID, name string, attempt leases.ID) error {
	if err := leases.ValidateName(name); err != nil {
		return err
	}
	if attempt.IsZero() {
		return &leases.InvalidError{Field: "attempt", Value: "none", Want: "16 random bytes"}
	}
	t.mu.Lock()
	t.gone.add(drawn{session, attempt}, t.clock.Now())
	if q := t.lines[name]; q != nil {
		if c := q.find(session, attempt); c != nil && t.drop(q, c) {
			c.reply(leases.Grant{}, &leases.NotHeldError{Name: name, Reason: leases.ReasonWithdrawn})
		}
	}
	t.mu.Unlock()
	_, err := t.decide(ctx, table.Op{Kind: table.KindWithdraw, Name: name, Session: session, Attempt: attempt})
	if errors.Is(err, leases.ErrGrace) {
		return nil // the attempt holds nothing, and its client will not reclaim it
	}
	return err
}

// withdrawnError returns an error if c's attempt was withdrawn. The caller must hold mu.
func (t *tenure) withdrawn(c *claim) error {
	if !t.gone.has(drawn{c.session.id, c.Attempt}, t.clock) {
		return nil
	}
	return &leases.NotHeldError{Name: c.Name, Reason: leases.ReasonWithdrawn}
}

// attemptKey includes the session, because attempt IDs are public and only their own session may
// withdraw them.
type drawn struct{ session, attempt leases.ID }

// withdrawals remembers recently withdrawn attempts. Lessor.mu guards it.
type withdrawals struct {
	at    map[drawn]clock.Instant
	order []drawn // oldest first
}

const (
	rememberWithdrawn    = 5 * time.Minute
	maxRememberWithdrawn = 100_000
)

func newWithdrawals() withdrawals { return withdrawals{at: map[drawn]clock.Instant{}} }

func (w *withdrawals) add(attempt drawn, now clock.Instant) {
	if _, ok := w.at[attempt]; !ok {
		w.order = append(w.order, attempt)
	}
	w.at[attempt] = now
	for len(w.order) > maxRememberWithdrawn || now.Sub(w.at[w.order[0]]) > rememberWithdrawn {
		delete(w.at, w.order[0])
		w.order = w.order[1:]
	}
}

// has runs for every acquire, so it reads the clock only on a hit.
func (w *withdrawals) has(attempt drawn, c clock.Clock) bool {
	at, ok := w.at[attempt]
	return ok && c.Now().Sub(at) <= rememberWithdrawn
}
