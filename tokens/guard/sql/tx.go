package sqlguard

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
)

// WithinTx claims, and calls f with a transaction that shares the fence until its end: it
// commits only under ctx's token, all of it or nothing, and no newer holder's claim returns
// before it has ended. Transactions of one holder run side by side.
//
// f is called again, at most 100 times, where others were in the way (a serialization
// failure, a deadlock, a lock that took too long, SQLITE_BUSY) and where the connection
// broke at COMMIT and nothing was saved. So it must return the errors of its statements,
// wrapped or not, and have no effects but on tx. An error of f's that is none of those is
// returned as it is, and undoes the transaction, as a panic does.
//
// f must not end tx: neither by its methods nor by COMMIT or ROLLBACK. In MySQL and MariaDB
// DDL, TRUNCATE, LOCK TABLES and more commit implicitly, and a deadlock undoes all of tx; in
// SQLite OR ROLLBACK and RAISE(ROLLBACK) do, a full disk, an error of it, and a write that is
// interrupted. What f does after that, for instance having swallowed such an error, is
// outside of any transaction, and no fence holds it. It is noticed when f returns, and is
// ErrUnknown then, beside f's error if there is one. Not noticed is what came before ctx
// ended or the connection broke, or in MySQL before f returns an error that repeats it: then
// the error does not tell of it.
//
// Inside f use tx only: calls of a guard of the same scope and pool with f's context are
// refused, with an *guard.InvalidError, and with another context they may wait for f's own
// transaction.
//
// opts are those of sql.DB.BeginTx, or nil; a transaction that only reads has nothing to
// guard, and is refused. Errors: f's, those of Claim, and ErrUnknown. With any that is no
// ErrUnknown nothing was saved.
func (g *Guard) WithinTx(ctx context.Context, opts *sql.TxOptions, f func(context.Context, *sql.Tx) error) error {
	if opts != nil && opts.ReadOnly {
		return &guard.InvalidError{Field: "opts.ReadOnly", Value: "true", Want: "false: a guarded transaction locks the fence"}
	}
	if err := g.outside(ctx); err != nil {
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
		again, err := g.attempt(ctx, opts, holder.Token, f)
		if !again {
			return err
		}
		last = err
	}
	return fmt.Errorf("%w: a transaction under %q, %d attempts (the last: %w)", guard.ErrBusy, g.Scope(), backoff.MaxConflicts, last)
}

// Exec carries out one statement, as WithinTx does: none that commits implicitly.
// Placeholders are the database's own.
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

// inside is the key of a context for the function of WithinTx.
type inside struct {
	db    *sql.DB
	scope string
}

// outside refuses a call from inside the function of WithinTx. It could wait for the
// function's own transaction for ever: for its connection, behind a claim that waits for its
// end, or for SQLite's one write lock.
func (g *Guard) outside(ctx context.Context) error {
	if ctx.Value(inside{g.db, g.Scope()}) == nil {
		return nil
	}
	return &guard.InvalidError{Field: "context", Value: "of WithinTx's function", Want: "no call of the guard there: inside the function use its tx only"}
}

// movedError: the fence is not at the token of a transaction.
type movedError struct {
	scope   string
	offered tokens.Token
	now     tokens.Token // 0: there is none
}

func (e *movedError) Error() string { return e.Unwrap().Error() }

// Unwrap is what a caller is told.
func (e *movedError) Unwrap() error {
	if e.now > e.offered {
		return &guard.StaleError{Scope: e.scope, Offered: e.offered, Seen: e.now}
	}
	return &guard.FenceLostError{Scope: e.scope, Claimed: e.offered, Found: e.now}
}

// transaction is one that shares the fence until its end.
type transaction struct {
	*sql.Tx
	id int64 // in PostgreSQL alone
}

// begin begins a transaction and shares the fence's row until its end. If the fence is not
// at t exactly it returns a *movedError, and the transaction has ended.
func (g *Guard) begin(ctx context.Context, opts *sql.TxOptions, t tokens.Token) (*transaction, error) {
	began, err := g.db.BeginTx(ctx, opts)
	if err != nil {
		return nil, err
	}
	tx := &transaction{Tx: began}
	var beside []any
	if g.dialect == PostgreSQL {
		beside = []any{&tx.id}
	}
	now, err := g.scanToken(tx.QueryRowContext(ctx, g.sql.share, g.dialect.text(g.Scope())), beside...)
	if err == nil && now != t {
		err = &movedError{scope: g.Scope(), offered: t, now: now}
	}
	if err != nil {
		_ = tx.Rollback()
		return nil, err
	}
	return tx, nil
}

// attempt makes a transaction once, and reports whether it may be made again.
func (g *Guard) attempt(ctx context.Context, opts *sql.TxOptions, t tokens.Token, f func(context.Context, *sql.Tx) error) (again bool, err error) {
	tx, err := g.begin(ctx, opts, t)
	if moved := (*movedError)(nil); errors.As(err, &moved) {
		return false, moved.Unwrap()
	} else if err != nil {
		return g.dialect.judge(err) == busy, g.dialect.uncommitted(err)
	}
	defer func() { _ = tx.Rollback() }() // also where f panics
	if err := g.save(ctx, tx); err != nil {
		return g.dialect.judge(err) == busy, g.dialect.uncommitted(err)
	}
	failure := f(context.WithValue(ctx, inside{g.db, g.Scope()}, true), tx.Tx)
	if g.dialect.ends(failure) {
		return true, failure
	}
	w := mark{token: t, slot: g.slots.take(), id: rand.Text()}
	defer func() {
		if !errors.Is(err, guard.ErrUnknown) {
			g.slots.put(w.slot)
		}
	}()
	err = g.leave(ctx, tx, w) // also where f has failed: something of it may have been saved
	switch {
	case errors.Is(err, guard.ErrUnknown):
		return false, errors.Join(err, failure)
	case failure != nil:
		return g.dialect.judge(failure) == busy, failure
	case err != nil:
		return g.dialect.judge(err) == busy, g.dialect.uncommitted(err)
	case ctx.Err() != nil:
		return false, g.dialect.uncommitted(context.Cause(ctx))
	}
	switch err := tx.Commit(); {
	case err == nil:
		return false, nil
	case g.dialect.judge(err) == busy:
		return true, err
	default:
		return g.resolve(ctx, w, err)
	}
}
