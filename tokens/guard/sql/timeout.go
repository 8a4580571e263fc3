package sqlguard

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

const (
	defaultIdleTimeout = 30 * time.Second
	maxIdleTimeout     = 24 * time.Hour
)

// IdleTimeout sets how long the server waits for the client during a guarded transaction before it
// rolls back and disconnects: whole seconds up to 24h (default 30s). This limits how long a stopped
// holder can block its successor. It does not limit the duration of a statement or of the whole
// transaction. Zero keeps the connection's own settings. SQLite has no such timeout.
func IdleTimeout(d time.Duration) Option {
	return func(c *items.Config, s *settings) {
		s.idle = d
		if c.Err == nil && (d < 0 || d > maxIdleTimeout || d%time.Second != 0) {
			c.Err = &guard.InvalidError{Field: "IdleTimeout", Value: d.String(), Want: "whole seconds from 0 to 24h"}
		}
	}
}

// transaction is a transaction with an idle timeout.
type transaction struct {
	*sql.Tx
	id int64 // PostgreSQL only
	// release returns a MySQL connection to the pool, or discards it. It is nil after the first
	// call, and in other dialects.
	release func(reuse bool)
}

// beginTx starts a transaction. MySQL has timeouts only per session, so the connection is reserved
// until they are restored. PostgreSQL's are set by the statement that locks the fence.
func (g *Guard) beginTx(ctx context.Context, opts *sql.TxOptions) (*transaction, error) {
	if g.sql.setTimeouts == "" {
		tx, err := g.db.BeginTx(ctx, opts)
		return &transaction{Tx: tx}, err
	}

	conn, err := g.db.Conn(ctx)
	if err != nil {
		return nil, err
	}

	tx := &transaction{release: func(reuse bool) {
		if reuse {
			_, err := conn.ExecContext(ctx, g.sql.restoreTimeouts)
			reuse = err == nil
		}
		if !reuse {
			_ = conn.Raw(func(any) error { return driver.ErrBadConn })
		}
		_ = conn.Close()
	}}
	if _, err = conn.ExecContext(ctx, g.sql.setTimeouts); err == nil {
		tx.Tx, err = conn.BeginTx(ctx, opts)
	}
	if err != nil {
		return nil, tx.ended(err)
	}
	return tx, nil
}

// Commit commits the transaction and releases its connection.
func (t *transaction) Commit() error { return t.ended(t.Tx.Commit()) }

// Rollback rolls the transaction back and releases its connection.
func (t *transaction) Rollback() error { return t.ended(t.Tx.Rollback()) }

func (t *transaction) ended(err error) error {
	if t.release != nil {
		t.release(err == nil)
		t.release = nil
	}
	return err
}

// idleError adds the likely reason to err, after a long transaction has lost its connection.
func (g *Guard) idleError(ctx context.Context, t tokens.Token, err error) error {
	if current, _ := (fence{g}).Read(ctx); current > t {
		return fmt.Errorf("%w: %w", &guard.StaleError{Scope: g.Scope(), Offered: t, Seen: current}, err)
	}
	return fmt.Errorf("%w; if the transaction must be idle for more than %v, raise sqlguard.IdleTimeout", err, g.idle)
}
