package sqlguard

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strconv"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// fence implements items.Fence on the scope's row in coordd_fence.
type fence struct{ *Guard }

// querier is a *sql.DB or a *sql.Conn.
type querier interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// Raise implements items.Fence. It waits for all guarded transactions with lower tokens to end.
func (f fence) Raise(ctx context.Context, t tokens.Token) (tokens.Token, error) {
	if err := f.checkNotNested(ctx); err != nil {
		return 0, err
	}
	if f.dialect != MySQL {
		return f.raise(ctx, f.db, t)
	}

	conn, err := f.db.Conn(ctx)
	if err != nil {
		return 0, f.dialect.wrap(err)
	}
	defer func() { _ = conn.Close() }()
	if err := f.checkAutocommit(ctx, conn); err != nil {
		return 0, err
	}
	return f.raise(ctx, conn, t)
}

// checkAutocommit rejects a MySQL connection on which a claim would never be committed.
func (f fence) checkAutocommit(ctx context.Context, conn *sql.Conn) error {
	var enabled bool
	if err := conn.QueryRowContext(ctx, `SELECT @@autocommit`).Scan(&enabled); err != nil {
		return f.dialect.wrap(err)
	}
	if !enabled {
		return guard.Invalidf("autocommit", "0",
			"1 on every connection, so that claims are committed; check the DSN and init_connect")
	}
	return nil
}

func (f fence) raise(ctx context.Context, q querier, t tokens.Token) (tokens.Token, error) {
	current, err := f.read(ctx, q)
	if current >= t || err != nil {
		return current, err
	}

	scope := f.dialect.text(f.Scope())
	token := int64(t)
	switch {
	case f.sql.insertFence == "":
		_, err = q.ExecContext(ctx, f.sql.raise, scope, token)
	case current == 0:
		_, err = q.ExecContext(ctx, f.sql.insertFence, scope, token)
	default:
		_, err = q.ExecContext(ctx, f.sql.raise, token, scope, token)
	}

	lostRace := f.dialect.isDuplicate(err) || sqlState(err) == stateStale
	if err != nil && !lostRace {
		return 0, f.dialect.wrap(err)
	}
	if current, err = f.read(ctx, q); err == nil && current < t {
		err = fmt.Errorf("%w: concurrent claim of %q", guard.ErrBusy, f.Scope())
	}
	if current == t {
		// A former holder that looks for its commit marker sees the higher token instead. If the
		// delete fails, the next claim cleans up.
		_, _ = q.ExecContext(ctx, f.sql.deleteMarkers, scope, token)
	}
	return current, err
}

// Read implements items.Fence.
func (f fence) Read(ctx context.Context) (tokens.Token, error) { return f.read(ctx, f.db) }

func (f fence) read(ctx context.Context, q querier) (current tokens.Token, err error) {
	err = f.withRetry(ctx, func() (err error) {
		current, err = f.scanToken(q.QueryRowContext(ctx, f.sql.readFence, f.dialect.text(f.Scope())))
		return err
	})
	return current, err
}

// scanToken scans the fence's token, or 0 if there is no row.
func (g *Guard) scanToken(row *sql.Row) (tokens.Token, error) {
	var v any
	switch err := row.Scan(&v); {
	case errors.Is(err, sql.ErrNoRows):
		return 0, nil
	case err != nil:
		return 0, err
	}
	return parseToken(g.Scope(), "token", v)
}

// parseToken converts a scanned value to a token. key and field are used in the error.
func parseToken(key, field string, v any) (tokens.Token, error) {
	text := fmt.Sprint(v)
	isInt := false
	switch v := v.(type) {
	case int64, uint64:
		isInt = true
	case []byte: // drivers that use the text protocol
		text = string(v)
		isInt = true
	}

	n, err := strconv.ParseInt(text, 10, 64)
	if !isInt || err != nil || n < 1 || n > int64(tokens.Max) {
		return 0, &guard.CorruptTokenError{Key: key, Field: field, Value: text[:min(len(text), 40)]}
	}
	return tokens.Token(n), nil
}
