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

// mark is what a transaction leaves in coordd_fence_write: by it one tells whether the
// transaction was committed when COMMIT got no answer.
type mark struct {
	token    tokens.Token
	slot, id string
}

// slots are the names of rows in coordd_fence_write, each for one transaction at a time:
// those of one holder do not wait for each other's, and there are no more rows than
// transactions side by side.
type slots struct {
	mu   sync.Mutex // guards what follows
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

// put frees a slot. One whose transaction may still land is never used again.
func (s *slots) put(slot string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.free = append(s.free, slot)
}

// save has leave notice the end of a transaction, where a savepoint is needed for that.
func (g *Guard) save(ctx context.Context, tx *transaction) error {
	if g.sql.save == "" {
		return nil
	}
	_, err := tx.ExecContext(ctx, g.sql.save)
	return err
}

// errEnded: a transaction is not the one any more that shares the fence.
var errEnded = errors.New("it has ended")

// leave leaves a mark, if the transaction is still the one that shares the fence: else
// whatever came after its end may have been saved, and the error matches guard.ErrUnknown.
func (g *Guard) leave(ctx context.Context, tx *transaction, w mark) error {
	err := g.leaveInside(ctx, tx, w)
	if errors.Is(err, errEnded) || errors.Is(err, sql.ErrTxDone) && ctx.Err() == nil {
		return fmt.Errorf("%w: the transaction ended before its function did (%w): does that end it, hold DDL, or go on after an error that has ended it?", guard.ErrUnknown, err)
	}
	return err
}

// leaveInside leaves a mark. Its error matches errEnded where the database says so.
func (g *Guard) leaveInside(ctx context.Context, tx *transaction, w mark) error {
	args := []any{g.dialect.text(g.Scope()), int64(w.token), g.dialect.text(w.slot), g.dialect.text(w.id)}
	if g.sql.release == "" {
		left, err := changed(tx.ExecContext(ctx, g.sql.leave, append(args, tx.id)...))
		if err == nil && !left {
			return errEnded
		}
		return err
	}
	if _, err := tx.ExecContext(ctx, g.sql.release); g.dialect.isNoSavepoint(err) {
		return fmt.Errorf("%w: %w", errEnded, err)
	} else if err != nil {
		return err
	}
	_, err := tx.ExecContext(ctx, g.sql.leave, args...)
	return err
}

// resolve finds out whether a transaction was committed whose COMMIT ended with lost, and
// reports whether it may be made again.
func (g *Guard) resolve(ctx context.Context, w mark, lost error) (again bool, err error) {
	last := lost
	for n := range backoff.MaxConflicts {
		why := context.Cause(ctx) // not Pause's guard.ErrNotSent: COMMIT was sent
		if why == nil && n > 0 {
			why = backoff.Conflict(ctx, n, last)
		}
		if why != nil {
			return false, g.unresolved(lost, why)
		}
		now, found, err := g.find(ctx, w)
		switch {
		case err != nil:
			last = err
		case found:
			return false, nil
		case now == w.token: // it has ended, and left nothing
			return g.dialect.judge(lost) != refused, lost
		case now > w.token: // what it has left is removed by then
			return false, &guard.StaleError{Scope: g.Scope(), Offered: w.token, Seen: now, Unknown: true}
		default:
			return false, g.unresolved(lost, &guard.FenceLostError{Scope: g.Scope(), Claimed: w.token, Found: now})
		}
	}
	return false, g.unresolved(lost, last)
}

func (g *Guard) unresolved(lost, err error) error {
	return fmt.Errorf("%w: COMMIT got no answer (%w), and whether it was carried out could not be read: %w", guard.ErrUnknown, lost, err)
}

// find reads the fence and a mark when nobody shares the fence any more: it waits for the
// end of the transaction that left the mark, if that is still under way.
func (g *Guard) find(ctx context.Context, w mark) (now tokens.Token, found bool, err error) {
	opts := &sql.TxOptions{}
	if g.dialect != SQLite {
		// The mark must be read as it is once the lock is there, not as it was before.
		opts.Isolation = sql.LevelReadCommitted
	}
	tx, err := g.db.BeginTx(ctx, opts)
	if err != nil {
		return 0, false, err
	}
	defer func() { _ = tx.Rollback() }()
	scope := g.dialect.text(g.Scope())
	if now, err = g.scanToken(tx.QueryRowContext(ctx, g.sql.exclusive, scope)); err != nil {
		return 0, false, err
	}
	var id string
	err = tx.QueryRowContext(ctx, g.sql.findWrite, scope, int64(w.token), g.dialect.text(w.slot)).Scan(&id)
	if errors.Is(err, sql.ErrNoRows) {
		return now, false, nil
	}
	return now, id == w.id, err
}
