package sqltest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/coordd/coordd/tokens/guard"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

func TestTransactionIsAtomic(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		g, newer := b.guard(t), b.guard(t)
		both := func(entry int) func(ctx context.Context, tx *sql.Tx) error {
			return func(ctx context.Context, tx *sql.Tx) error {
				if err := add(ctx, tx); err != nil {
					return err
				}
				_, err := tx.ExecContext(ctx, b.rebind("INSERT INTO entry (id, n) VALUES (?, ?)"), entry, 1)
				return err
			}
		}
		check := func(desc string, account, entries int) {
			t.Helper()
			var count int
			if err := b.db.QueryRowContext(t.Context(), "SELECT COUNT(*) FROM entry").Scan(&count); err != nil {
				t.Fatal(err)
			}
			if n := b.balance(t); n != account || count != entries {
				t.Errorf("%s: balance is %d, with %d entries; want %d and %d", desc, n, count, account, entries)
			}
		}
		ctx := b.withToken(t.Context(), base+1)
		if err := g.WithinTx(ctx, nil, both(1)); err != nil {
			t.Fatal(err)
		}
		check("success", 1, 1)
		if err := g.WithinTx(ctx, nil, both(1)); err == nil || errors.Is(err, guard.ErrUnknown) {
			t.Errorf("failing statement: got %v, want the database's error", err)
		}
		check("failing statement", 1, 1)
		func() {
			defer func() { _ = recover() }()
			_ = g.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) error {
				_ = both(2)(ctx, tx)
				panic("no")
			})
		}()
		check("panic", 1, 1)
		if err := newer.Claim(b.withToken(t.Context(), base+2)); err != nil {
			t.Fatal(err)
		}
		err := g.WithinTx(ctx, nil, both(3))
		if stale, ok := errors.AsType[*guard.StaleError](err); !ok || stale.Seen != base+2 || stale.Unknown {
			t.Errorf("stale token: got %v, want a StaleError with Seen %v", err, base+2)
		}
		check("stale token", 1, 1)
		if err := newer.WithinTx(b.withToken(t.Context(), base+2), nil, both(2)); err != nil {
			t.Error(err)
		}
		check("new holder", 2, 2)
	})
}

func TestExecIsGuarded(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		g := b.guard(t)
		result, err := g.Exec(b.withToken(t.Context(), base+2), b.rebind("UPDATE account SET n = ? WHERE id = ?"), 7, 1)
		if err != nil {
			t.Fatal(err)
		}
		if n, err := result.RowsAffected(); n != 1 || err != nil || b.balance(t) != 7 {
			t.Errorf("got %d rows (%v), balance is %d", n, err, b.balance(t))
		}
		if _, err := b.guard(t).Exec(b.withToken(t.Context(), base+1), "UPDATE account SET n = 0"); !errors.Is(err,
			guard.ErrStale) || b.balance(t) != 7 {
			t.Errorf("stale token: got %v, balance %d; want guard.ErrStale and 7", err, b.balance(t))
		}
		if _, err := g.Exec(b.withToken(t.Context(), base+2), "UPDATE account SET n = -1"); err == nil ||
			b.balance(t) != 7 {
			t.Errorf("a rejected statement: got %v, balance is %d", err, b.balance(t))
		}
	})
}

func TestHolderTransactionsRunConcurrently(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		if b.dialect == sqlguard.SQLite {
			t.Skip("SQLite has one writer at a time")
		}
		const count = 16
		g := b.guard(t)
		ctx, cancel := context.WithTimeout(b.withToken(t.Context(), base+1), testTimeout)
		defer cancel()
		// Claim first, because a concurrent claim would wait for the open transactions.
		if err := g.Claim(ctx); err != nil {
			t.Fatal(err)
		}
		var open atomic.Int64
		allOpen := make(chan struct{})
		var group sync.WaitGroup
		for range count {
			group.Go(func() {
				err := g.WithinTx(ctx, nil, func(ctx context.Context, _ *sql.Tx) error {
					if open.Add(1) == count {
						close(allOpen)
					}
					select {
					case <-allOpen:
						return nil
					case <-ctx.Done():
						return fmt.Errorf("only %d of %d transactions were open at once", open.Load(), count)
					}
				})
				if err != nil {
					t.Error(err)
				}
			})
		}
		group.Wait()
	})
}

// A statement that timed out on a lock may still run, but its transaction must not commit or keep
// the fence locked.
func TestTimedOutStatementIsRolledBack(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		g := b.guard(t)
		if err := g.WithinTx(b.withToken(t.Context(), base+1), nil, add); err != nil {
			t.Fatal(err)
		}
		before := b.balance(t)
		lock, err := b.db.BeginTx(t.Context(), nil)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = lock.Rollback() }()
		if _, err := lock.ExecContext(t.Context(), "UPDATE account SET n = n WHERE id = 1"); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(b.withToken(t.Context(), base+1), blockedAfter)
		defer cancel()
		if err := g.WithinTx(ctx, nil, add); !errors.Is(err, context.DeadlineExceeded) ||
			errors.Is(err, guard.ErrUnknown) {
			t.Errorf("got %v, want only the context's error", err)
		}
		if err := lock.Rollback(); err != nil {
			t.Fatal(err)
		}
		newer := b.guard(t)
		errc := background(t, func() error {
			return newer.WithinTx(b.withToken(t.Context(), base+2), nil, func(ctx context.Context, tx *sql.Tx) error {
				_, err := tx.ExecContext(ctx, "UPDATE account SET n = 100 WHERE id = 1")
				return err
			})
		})
		if err := await(t, errc); err != nil {
			t.Errorf("the new holder: %v", err)
		}
		if n := b.balance(t); n != 100 {
			t.Errorf("balance is %d (was %d), want the new holder's 100", n, before)
		}
	})
}

func TestConflictsAreRetried(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		const count = 16
		g := b.guard(t)
		ctx := b.withToken(t.Context(), base+1)
		var opts *sql.TxOptions
		if b.dialect != sqlguard.SQLite {
			opts = &sql.TxOptions{Isolation: sql.LevelSerializable}
		}
		var calls atomic.Int64
		var group sync.WaitGroup
		for range count {
			group.Go(func() {
				err := g.WithinTx(ctx, opts, func(ctx context.Context, tx *sql.Tx) error {
					calls.Add(1)
					var n int
					if err := tx.QueryRowContext(ctx, "SELECT n FROM account WHERE id = 1").Scan(&n); err != nil {
						return err
					}
					_, err := tx.ExecContext(ctx, b.rebind("UPDATE account SET n = ? WHERE id = 1"), n+1)
					return err
				})
				if err != nil {
					t.Error(err)
				}
			})
		}
		group.Wait()
		t.Logf("%d transactions, %d calls", count, calls.Load())
		if n := b.balance(t); n != count {
			t.Errorf("balance is %d, want %d", n, count)
		}
	})
}

// A nested call must fail instead of waiting for a second connection.
func TestSingleConnectionDoesNotDeadlock(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		g := sqlguard.New(pool(t, b.connector(t, b.source), 1), b.dialect, b.scope)
		ctx := b.withToken(t.Context(), base+1)
		errc := background(t, func() error {
			return g.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) error {
				if err := g.Put(ctx, "k", nil); !errors.Is(err, guard.ErrInvalid) {
					t.Errorf("a Put inside the function: got %v, want guard.ErrInvalid", err)
				}
				return add(ctx, tx)
			})
		})
		if err := await(t, errc); err != nil || b.balance(t) != 1 {
			t.Errorf("got %v, balance is %d", err, b.balance(t))
		}
	})
}

func TestMarkersDoNotConflict(t *testing.T) {
	forEachPostgres(t, func(t *testing.T, b *fixture) {
		g, ctx := b.guard(t), b.withToken(t.Context(), base+1)

		for _, level := range []sql.IsolationLevel{sql.LevelRepeatableRead, sql.LevelSerializable} {
			opts := &sql.TxOptions{Isolation: level}
			calls := 0
			err := g.WithinTx(ctx, opts, func(context.Context, *sql.Tx) error {
				calls++
				if calls > 1 {
					return nil
				}
				return g.WithinTx(ctx, opts, add) // commits after the outer transaction's snapshot
			})
			if err != nil || calls != 1 {
				t.Errorf("%v: got %v after %d calls, want one call", level, err, calls)
			}
		}
	})
}
