package sqlguard

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
)

// WithinTx claims the fence and runs f in a transaction that commits only if the fence equals the
// token in ctx. A newer holder's claim waits for the transaction to end. One holder's transactions
// can run concurrently. opts is passed to sql.DB.BeginTx and must not be read-only.
//
// The server rolls the transaction back if f leaves it idle for 30s, so that a paused holder does
// not block its successor. See IdleTimeout.
//
// f runs up to 100 times. It is retried after a serialization failure, deadlock, lock timeout or
// SQLITE_BUSY, and after a lost COMMIT that did not take effect. It must therefore return (or wrap)
// the errors of its statements, and have no effects outside tx. Any other error or a panic rolls
// back. WithinTx returns f's error, an error of Claim, or guard.ErrUnknown. Only ErrUnknown means
// that changes may have been saved.
//
// f must not end the transaction, because later statements would run without the fence. MySQL
// commits implicitly on DDL, TRUNCATE and LOCK TABLES, and rolls back on a deadlock. SQLite rolls
// back on OR ROLLBACK, RAISE(ROLLBACK), disk errors and interrupted writes. WithinTx detects this
// when f returns and reports ErrUnknown, except if ctx has ended, the connection broke, or f
// returns a retryable MySQL error.
//
// Inside f, use only tx. Calling a guard with the same scope and pool returns a *guard.InvalidError
// with f's context, and may deadlock with any other.
func (g *Guard) WithinTx(ctx context.Context, opts *sql.TxOptions, f func(context.Context, *sql.Tx) error) error {
	if opts != nil && opts.ReadOnly {
		return guard.Invalidf("opts.ReadOnly", "true", "false, because a guarded transaction locks the fence")
	}
	if err := g.checkNotNested(ctx); err != nil {
		return err
	}
	if err := g.Claim(ctx); err != nil {
		return err
	}

	holder, err := guard.From(ctx, g.Scope())
	if err != nil {
		return err
	}

	var last error
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return err
		}
		retryable, err := g.attempt(ctx, opts, holder.Token, f)
		if !retryable {
			return err
		}
		last = err
	}
	return fmt.Errorf("%w: transaction for lease %q failed after %d attempts: %w",
		guard.ErrBusy, g.Scope(), backoff.MaxConflicts, last)
}

// Exec runs one statement with WithinTx. The statement must not commit implicitly.
func (g *Guard) Exec(ctx context.Context, query string, args ...any) (result sql.Result, err error) {
	err = g.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) (err error) {
		result, err = tx.ExecContext(ctx, query, args...)
		return err
	})
	if err != nil {
		return nil, err
	}
	return result, nil
}

// txKey marks the context that WithinTx passes to its function.
type txKey struct {
	db    *sql.DB
	scope string
}

// checkNotNested rejects calls from inside WithinTx. They could deadlock on the transaction's
// connection, on a claim that waits for it, or on SQLite's write lock.
func (g *Guard) checkNotNested(ctx context.Context) error {
	if ctx.Value(txKey{g.db, g.Scope()}) == nil {
		return nil
	}
	return guard.Invalidf("context", "inside WithinTx", "no nested guard calls; use tx instead")
}

// movedError reports that the fence does not equal a transaction's token.
type movedError struct {
	scope   string
	offered tokens.Token
	current tokens.Token // 0 if the fence is missing, or the driver does not report it
	stale   bool         // the fence is higher than offered
}

func (e *movedError) Error() string { return e.Unwrap().Error() }

// Unwrap returns the error for the guard's caller.
func (e *movedError) Unwrap() error {
	if e.stale {
		return &guard.StaleError{Scope: e.scope, Offered: e.offered, Seen: e.current}
	}
	return &guard.FenceLostError{Scope: e.scope, Claimed: e.offered, Found: e.current}
}

// begin starts a transaction and locks the fence. If the fence is not t, it rolls back and returns
// a *movedError.
func (g *Guard) begin(ctx context.Context, opts *sql.TxOptions, t tokens.Token) (*transaction, error) {
	tx, err := g.beginTx(ctx, opts)
	if err != nil {
		return nil, err
	}

	if err := g.lockFence(ctx, tx, t); err != nil {
		_ = tx.Rollback()
		return nil, err
	}

	return tx, nil
}

// lockFence takes the fence's shared lock. It returns a *movedError if the fence is not t.
func (g *Guard) lockFence(ctx context.Context, tx *transaction, t tokens.Token) error {
	if g.dialect == PostgreSQL {
		err := tx.QueryRowContext(ctx, g.sql.share, g.Scope(), int64(t)).Scan(&tx.id)
		if moved := g.asMoved(err, t); moved != nil {
			return moved
		}
		return err
	}

	current, err := g.scanToken(tx.QueryRowContext(ctx, g.sql.share, g.dialect.text(g.Scope())))
	if err != nil {
		return err
	}
	if current != t {
		return &movedError{scope: g.Scope(), offered: t, current: current, stale: current > t}
	}

	return nil
}

// attempt runs the transaction once and reports whether to retry.
func (g *Guard) attempt(
	ctx context.Context, opts *sql.TxOptions, t tokens.Token, f func(context.Context, *sql.Tx) error,
) (retryable bool, err error) {
	// Take the slot before the snapshot. Otherwise a later commit may have changed its row, which is a
	// conflict at REPEATABLE READ and above.
	m := marker{token: t, slot: g.slots.take(), id: rand.Text()}
	defer func() {
		if !errors.Is(err, guard.ErrUnknown) {
			g.slots.put(m.slot)
		}
	}()

	tx, err := g.begin(ctx, opts, t)
	if moved := (*movedError)(nil); errors.As(err, &moved) {
		return false, moved.Unwrap()
	} else if err != nil {
		return g.dialect.classify(err) == busy, g.dialect.uncommitted(err)
	}
	defer func() { _ = tx.Rollback() }() // also if f panics
	if err := g.setSavepoint(ctx, tx); err != nil {
		return g.dialect.classify(err) == busy, g.dialect.uncommitted(err)
	}

	start := time.Now()
	fnErr := f(context.WithValue(ctx, txKey{g.db, g.Scope()}, true), tx.Tx)
	if g.dialect.mayRollBack(fnErr) {
		return true, fnErr
	}

	err = g.writeMarker(ctx, tx, m) // even if f failed, because it may have ended the transaction
	switch {
	case errors.Is(err, guard.ErrUnknown):
		return false, errors.Join(err, fnErr)
	case err != nil && g.dialect.classify(err) == uncertain && ctx.Err() == nil && g.idle != 0 &&
		time.Since(start) >= g.idle:
		_ = tx.Rollback() // idleError needs a connection
		return false, g.idleError(ctx, t, cmp.Or(fnErr, g.dialect.uncommitted(err)))
	case fnErr != nil:
		return g.dialect.classify(fnErr) == busy, fnErr
	case err != nil:
		return g.dialect.classify(err) == busy, g.dialect.uncommitted(err)
	case ctx.Err() != nil:
		return false, g.dialect.uncommitted(context.Cause(ctx))
	}

	switch err := tx.Commit(); {
	case err == nil:
		return false, nil
	case g.dialect.classify(err) == busy:
		return true, err
	default:
		return g.resolve(ctx, m, err)
	}
}
