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

// fence is the scope's row of coordd_fence.
type fence struct{ *Guard }

// sender is a pool, or one connection of it.
type sender interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// Raise implements items.Fence. It waits for the end of all transactions that share the
// fence under a lower token.
func (f fence) Raise(ctx context.Context, t tokens.Token) (tokens.Token, error) {
	if err := f.outside(ctx); err != nil {
		return 0, err
	}
	if f.dialect != MySQL {
		return f.raise(ctx, f.db, t)
	}
	conn, err := f.db.Conn(ctx)
	if err != nil {
		return 0, f.dialect.failure(err)
	}
	defer func() { _ = conn.Close() }()
	if err := f.commits(ctx, conn); err != nil {
		return 0, err
	}
	return f.raise(ctx, conn, t)
}

// commits sees that MySQL commits by itself what is sent over a connection: else a claim
// takes effect for nobody.
func (f fence) commits(ctx context.Context, conn *sql.Conn) error {
	var on bool
	if err := conn.QueryRowContext(ctx, `SELECT @@autocommit`).Scan(&on); err != nil {
		return f.dialect.failure(err)
	}
	if !on {
		return &guard.InvalidError{Field: "autocommit", Value: "0", Want: "1 on each connection of the pool (see its DSN, init_connect, and SET): else no claim is committed"}
	}
	return nil
}

func (f fence) raise(ctx context.Context, on sender, t tokens.Token) (tokens.Token, error) {
	now, err := f.read(ctx, on)
	if now >= t || err != nil {
		return now, err
	}
	scope, token := f.dialect.text(f.Scope()), int64(t)
	switch {
	case f.sql.insertFence == "":
		_, err = on.ExecContext(ctx, f.sql.raise, scope, token)
	case now == 0:
		_, err = on.ExecContext(ctx, f.sql.insertFence, scope, token)
	default:
		_, err = on.ExecContext(ctx, f.sql.raise, token, scope, token)
	}
	if err != nil && !f.dialect.isDuplicate(err) {
		return 0, f.dialect.failure(err)
	}
	if now, err = f.read(ctx, on); err == nil && now < t {
		err = fmt.Errorf("%w: another has claimed %q at the same time", guard.ErrBusy, f.Scope())
	}
	if now == t {
		// Whoever still looks for these finds the greater token. What remains for an error here
		// the next claim removes.
		_, _ = on.ExecContext(ctx, f.sql.forget, scope, token)
	}
	return now, err
}

// Read implements items.Fence.
func (f fence) Read(ctx context.Context) (tokens.Token, error) { return f.read(ctx, f.db) }

func (f fence) read(ctx context.Context, on sender) (now tokens.Token, err error) {
	err = f.repeat(ctx, func() (err error) {
		now, err = f.scanToken(on.QueryRowContext(ctx, f.sql.readFence, f.dialect.text(f.Scope())))
		return err
	})
	return now, err
}

// scanToken reads the fence's token, and the columns beside it; 0: there is no fence.
func (g *Guard) scanToken(row *sql.Row, beside ...any) (tokens.Token, error) {
	var v any
	switch err := row.Scan(append([]any{&v}, beside...)...); {
	case errors.Is(err, sql.ErrNoRows):
		return 0, nil
	case err != nil:
		return 0, err
	}
	return parseToken(g.Scope(), "token", v)
}

// parseToken is the token in a field of key's row.
func parseToken(key, field string, v any) (tokens.Token, error) {
	text := fmt.Sprint(v)
	whole := false
	switch v := v.(type) {
	case int64, uint64:
		whole = true
	case []byte: // so a driver may have what the database sent as text
		text, whole = string(v), true
	}
	n, err := strconv.ParseInt(text, 10, 64)
	if !whole || err != nil || n < 1 || n > int64(tokens.Max) {
		return 0, &guard.CorruptTokenError{Key: key, Field: field, Value: text[:min(len(text), 40)]}
	}
	return tokens.Token(n), nil
}
