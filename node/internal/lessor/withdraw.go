package lessor

import (
	"context"
	"errors"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// A client that gives up on an acquire may not know whether it was granted. It then withdraws the
// attempt, the random ID of that acquire, so that an unused lease does not block the name for a
// TTL. The acquire can be at any stage, so a withdrawal does three things: it removes the waiter, it
// proposes an op that releases any lease of the attempt, and it remembers the attempt in case a
// delayed copy of the acquire is still to arrive.

// withdraw cancels an attempt. Its op is ordered after any grant in flight.
func (le *Lessor) withdraw(ctx context.Context, session leases.ID, name string, attempt leases.ID) error {
	if err := leases.ValidateName(name); err != nil {
		return err
	}
	if err := le.checkDomain(name); err != nil {
		return err
	}
	if attempt.IsZero() {
		return &leases.InvalidError{Field: "attempt", Value: "none", Want: "16 random bytes"}
	}

	le.withdrawLocally(name, attemptKey{session, attempt})

	op := table.Op{Kind: table.KindWithdraw, Name: name, Session: session, Attempt: attempt}
	_, err := le.proposeAndWait(ctx, op)
	if errors.Is(err, leases.ErrGrace) {
		// The arbiter has just taken over from Raft, and holders may still restore their leases. It
		// has none for the attempt, and this client will not restore one.
		return nil
	}
	return err
}

// withdrawLocally remembers that an attempt is withdrawn, and fails its request if that is waiting. A
// request in flight gets the result of its op, but is not queued again.
func (le *Lessor) withdrawLocally(name string, key attemptKey) {
	le.mu.Lock()
	defer le.mu.Unlock()

	le.withdrawn.add(key, le.cfg.Clock.Now())

	q := le.queues[name]
	if q == nil {
		return
	}

	pending := q.find(key)
	if pending == nil {
		return
	}

	removed := le.removeWaiter(q, pending)
	if removed {
		pending.fail(attemptWithdrawn(name))
	}
}

// isWithdrawn reports whether a request's attempt was withdrawn. The caller must hold mu.
func (le *Lessor) isWithdrawn(pending *pendingAcquire) bool {
	return le.withdrawn.has(pending.key(), le.cfg.Clock)
}

// attemptWithdrawn returns the error for an acquire of name whose attempt was withdrawn.
func attemptWithdrawn(name string) error {
	return &leases.NotHeldError{Name: name, Reason: leases.ReasonWithdrawn}
}

// attemptKey identifies an attempt. It includes the session, because attempt IDs are public and only
// their own session may withdraw them.
type attemptKey struct{ session, attempt leases.ID }

// withdrawals remembers recently withdrawn attempts. Forgetting one is safe: a late acquire then gets
// a lease that nobody renews, and that expires (V10). Lessor.mu guards it.
type withdrawals struct {
	at    map[attemptKey]clock.Instant // when each attempt was last withdrawn
	order []attemptKey                 // the keys of at, in order of their first withdrawal
}

const (
	withdrawalRetention = 5 * time.Minute
	maxWithdrawals      = 100_000
)

func newWithdrawals() withdrawals { return withdrawals{at: map[attemptKey]clock.Instant{}} }

// add remembers an attempt, and forgets the oldest ones if they are too old or too many.
func (w *withdrawals) add(key attemptKey, now clock.Instant) {
	if _, ok := w.at[key]; !ok {
		w.order = append(w.order, key)
	}
	w.at[key] = now

	// order never becomes empty, because key has just been withdrawn and is not too old.
	for {
		oldest := w.order[0]
		tooMany := len(w.order) > maxWithdrawals
		tooOld := now.Sub(w.at[oldest]) > withdrawalRetention
		if !tooMany && !tooOld {
			return
		}

		delete(w.at, oldest)
		w.order = w.order[1:]
	}
}

// has reports whether an attempt was withdrawn within withdrawalRetention. It runs for every acquire
// that enters a queue, so it reads the clock only if it finds the attempt.
func (w *withdrawals) has(key attemptKey, clk clock.Clock) bool {
	at, ok := w.at[key]
	return ok && clk.Now().Sub(at) <= withdrawalRetention
}
