package sqlguard

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"sync"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
)

// marker is a transaction's row in coordd_fence_write. It shows whether the transaction committed
// when the response to COMMIT is lost.
type marker struct {
	token    tokens.Token
	slot, id string
}

// slots is a pool of row keys for markers. Each running transaction has its own, so transactions do
// not block each other, and reuse keeps the table small.
type slots struct {
	mu   sync.Mutex // guards the fields below
	free []string
}

// take returns a free slot.
func (s *slots) take() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n := len(s.free); n > 0 {
		slot := s.free[n-1]
		s.free = s.free[:n-1]
		return slot
	}
	return rand.Text()
}

// put returns a slot to the pool. The caller must know the outcome of its transaction.
func (s *slots) put(slot string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.free = append(s.free, slot)
}

// setSavepoint lets writeMarker detect that the transaction has ended, in dialects that need it.
func (g *Guard) setSavepoint(ctx context.Context, tx *transaction) error {
	if g.sql.save == "" {
		return nil
	}
	_, err := tx.ExecContext(ctx, g.sql.save)
	return err
}

var errEnded = errors.New("transaction is no longer active")

// writeMarker writes the commit marker. If the guarded transaction has already ended, later
// statements ran without the fence, and it returns guard.ErrUnknown.
func (g *Guard) writeMarker(ctx context.Context, tx *transaction, m marker) error {
	err := g.tryWriteMarker(ctx, tx, m)
	if errors.Is(err, errEnded) || errors.Is(err, sql.ErrTxDone) && ctx.Err() == nil {
		return fmt.Errorf("%w: %w; the WithinTx function must not commit, roll back, run DDL or ignore errors",
			guard.ErrUnknown, err)
	}
	return err
}

// tryWriteMarker returns errEnded if the database reports that the transaction has ended.
func (g *Guard) tryWriteMarker(ctx context.Context, tx *transaction, m marker) error {
	args := []any{g.dialect.text(g.Scope()), int64(m.token), g.dialect.text(m.slot), g.dialect.text(m.id)}
	if g.sql.release == "" {
		written, err := changed(tx.ExecContext(ctx, g.sql.insertMarker, append(args, tx.id)...))
		if err == nil && !written {
			return errEnded
		}
		return err
	}
	if _, err := tx.ExecContext(ctx, g.sql.release); g.dialect.isNoSavepoint(err) {
		return fmt.Errorf("%w: %w", errEnded, err)
	} else if err != nil {
		return err
	}

	_, err := tx.ExecContext(ctx, g.sql.insertMarker, args...)
	return err
}

// resolve determines whether a transaction committed after COMMIT failed with commitErr, and
// reports whether to retry it.
func (g *Guard) resolve(ctx context.Context, m marker, commitErr error) (retryable bool, err error) {
	last := commitErr
	for n := range backoff.MaxConflicts {
		cause := context.Cause(ctx) // backoff would report ErrNotSent for attempt 0
		if cause == nil && n > 0 {
			cause = backoff.Conflict(ctx, n, last)
		}
		if cause != nil {
			return false, g.unresolved(commitErr, cause)
		}
		current, found, err := g.findMarker(ctx, m)
		switch {
		case err != nil:
			last = err
		case found:
			return false, nil
		case current == m.token: // the transaction ended without committing
			return g.dialect.classify(commitErr) != rejected, commitErr
		case current > m.token: // the newer claim may have deleted the marker
			return false, &guard.StaleError{Scope: g.Scope(), Offered: m.token, Seen: current, Unknown: true}
		default:
			return false, g.unresolved(commitErr,
				&guard.FenceLostError{Scope: g.Scope(), Claimed: m.token, Found: current})
		}
	}
	return false, g.unresolved(commitErr, last)
}

func (g *Guard) unresolved(commitErr, err error) error {
	return fmt.Errorf("%w: COMMIT failed (%w) and its result could not be read: %w", guard.ErrUnknown, commitErr, err)
}

// findMarker reads the fence and the marker under the fence's exclusive lock, which waits for the
// marker's transaction to end.
func (g *Guard) findMarker(ctx context.Context, m marker) (current tokens.Token, found bool, err error) {
	opts := &sql.TxOptions{}
	if g.dialect != SQLite {
		// The read must not use a snapshot from before the lock was granted.
		opts.Isolation = sql.LevelReadCommitted
	}

	tx, err := g.beginTx(ctx, opts)
	if err != nil {
		return 0, false, err
	}
	defer func() { _ = tx.Rollback() }()
	scope := g.dialect.text(g.Scope())
	if current, err = g.scanToken(tx.QueryRowContext(ctx, g.sql.exclusive, scope)); err != nil {
		return 0, false, err
	}

	var id string
	err = tx.QueryRowContext(ctx, g.sql.readMarker, scope, int64(m.token), g.dialect.text(m.slot)).Scan(&id)
	if errors.Is(err, sql.ErrNoRows) {
		return current, false, nil
	}
	return current, id == m.id, err
}
