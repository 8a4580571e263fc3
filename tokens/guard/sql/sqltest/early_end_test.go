package sqltest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens/guard"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

// ending is a statement that ends the current transaction.
type ending struct {
	statement string
	// chains is set if it also starts a new transaction, which is never committed.
	chains bool
}

var endings = map[sqlguard.Dialect][]ending{
	sqlguard.PostgreSQL: {
		{"COMMIT", false}, {"ROLLBACK", false}, {"COMMIT AND CHAIN", true}, {"ROLLBACK AND CHAIN", true},
	},
	sqlguard.MySQL: {
		{"TRUNCATE TABLE entry", false},
		{"CREATE TABLE IF NOT EXISTS other (id integer)", false},
		{"ALTER TABLE entry COMMENT 'x'", false},
		{"ROLLBACK", false}, // like an ignored deadlock
		{"COMMIT", false},
		{"COMMIT AND CHAIN", true},
		{"BEGIN", true},
	},
	sqlguard.SQLite: {
		{"INSERT OR ROLLBACK INTO account (id, n) VALUES (1, 0)", false},
		{"DELETE FROM entry", false},                            // the trigger rolls back
		{"INSERT INTO large VALUES (zeroblob(1 << 20))", false}, // exceeds the size limit
		{"ROLLBACK", false},
		{"COMMIT", false},
		{"ROLLBACK; BEGIN", true},
	},
}

// harmless lists statements that keep the transaction open, even if they fail.
var harmless = map[sqlguard.Dialect][]string{
	sqlguard.PostgreSQL: {
		"SAVEPOINT mine", "INSERT INTO account (id, n) VALUES (1, 0)", "ROLLBACK TO SAVEPOINT mine",
		"CREATE TEMPORARY TABLE scratch (id integer) ON COMMIT DROP",
	},
	sqlguard.MySQL: {
		"INSERT INTO account (id, n) VALUES (1, 0)",
		"SAVEPOINT mine", "DELETE FROM entry", "ROLLBACK TO SAVEPOINT mine",
		"CREATE TEMPORARY TABLE scratch (id integer)", "DROP TEMPORARY TABLE scratch",
	},
	sqlguard.SQLite: {
		"INSERT OR ABORT INTO account (id, n) VALUES (1, 0)", "INSERT OR FAIL INTO account (id, n) VALUES (1, 0)",
		"SAVEPOINT mine", "DELETE FROM account", "ROLLBACK TO SAVEPOINT mine", "RELEASE SAVEPOINT mine",
		"CREATE TABLE other (id integer)",
	},
}

// prepare creates the objects that SQLite's endings need.
func (b *fixture) prepare(t *testing.T) {
	if b.dialect != sqlguard.SQLite {
		return
	}
	exec(t, b.db, "INSERT INTO entry (id, n) VALUES (9, 0)")
	exec(t, b.db, "CREATE TRIGGER undo BEFORE DELETE ON entry BEGIN SELECT RAISE(ROLLBACK, 'no'); END")
	exec(t, b.db, "CREATE TABLE large (x BLOB)")
	b.source += "&_pragma=max_page_count(64)"
}

// ignoreErrors returns a function that runs statements, ignores their errors, calls add and returns
// fnErr.
func ignoreErrors(fnErr error, statements ...string) func(context.Context, *sql.Tx) error {
	return func(ctx context.Context, tx *sql.Tx) error {
		for _, s := range statements {
			_, _ = tx.ExecContext(ctx, s)
		}
		if err := add(ctx, tx); err != nil {
			return err
		}
		return fnErr
	}
}

var errFunc = errors.New("function error")

// checkEnding returns an error unless the guard detects that e ended the transaction.
func (b *fixture) checkEnding(t *testing.T, g *sqlguard.Guard, e ending, fnErr error) error {
	before, want := b.balance(t), 1
	if e.chains {
		want = 0
	}
	err := g.WithinTx(b.withToken(t.Context(), base+1), nil, ignoreErrors(fnErr, e.statement))
	if !errors.Is(err, guard.ErrUnknown) || fnErr != nil && !errors.Is(err, fnErr) {
		return fmt.Errorf("%s, then %v: got %v, want guard.ErrUnknown and the function's error",
			e.statement, fnErr, err)
	}
	if n := b.balance(t) - before; n != want {
		return fmt.Errorf("%s: balance +%d, want +%d", e.statement, n, want)
	}
	return nil
}

// Statements after the end of the transaction run without the fence.
func TestEndingTransactionEarlyIsErrUnknown(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		b.prepare(t)
		g := b.guard(t)
		for _, e := range endings[b.dialect] {
			for _, fnErr := range []error{nil, errFunc} {
				if err := b.checkEnding(t, g, e, fnErr); err != nil {
					t.Error(err)
				}
			}
		}
	})
}

func TestMissingEndCheckIsDetected(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		b.prepare(t)
		g := b.mutated(t, noEndCheck)
		for _, e := range endings[b.dialect] {
			for _, fnErr := range []error{nil, errFunc} {
				if b.checkEnding(t, g, e, fnErr) == nil {
					t.Errorf("%s, then %v: mutant not detected", e.statement, fnErr)
				}
			}
		}
	})
}

func TestHarmlessStatementsKeepTransactionOpen(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		g := b.guard(t)
		ctx := b.withToken(t.Context(), base+1)
		if err := g.WithinTx(ctx, nil, ignoreErrors(errFunc, harmless[b.dialect]...)); !errors.Is(err, errFunc) ||
			errors.Is(err, guard.ErrUnknown) || b.balance(t) != 0 {
			t.Errorf("got %v, balance is %d; want only the function's error, and 0", err, b.balance(t))
		}
		if err := g.WithinTx(ctx, nil, ignoreErrors(nil, harmless[b.dialect]...)); err != nil || b.balance(t) != 1 {
			t.Errorf("got %v, balance is %d; want 1", err, b.balance(t))
		}
	})
}

// PostgreSQL rejects all statements after an error, so none can run without the fence.
func TestAbortedTransactionHasKnownOutcome(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		if b.dialect != sqlguard.PostgreSQL {
			t.Skip("the database has no such state")
		}
		g := b.guard(t)
		err := g.WithinTx(b.withToken(t.Context(), base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
			_ = ignoreErrors(nil, "INSERT INTO account (id, n) VALUES (1, 0)")(ctx, tx)
			return nil
		})
		if err == nil || !strings.Contains(err.Error(), "25P02") || errors.Is(err, guard.ErrUnknown) ||
			b.balance(t) != 0 {
			t.Errorf("got %v, balance is %d; want error 25P02, and 0", err, b.balance(t))
		}
	})
}

// SQLite rolls back the whole transaction when a write is interrupted.
func TestInterruptedWriteIsErrUnknown(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		if b.dialect != sqlguard.SQLite {
			t.Skip("only SQLite rolls back and keeps the connection")
		}
		err := b.guard(t).WithinTx(b.withToken(t.Context(), base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
			short, cancel := context.WithTimeout(ctx, blockedAfter)
			defer cancel()
			_, err := tx.ExecContext(short,
				"WITH RECURSIVE n(i) AS (SELECT 100 UNION ALL SELECT i + 1 FROM n) INSERT INTO entry "+
					"SELECT i, 0 FROM n")
			if err == nil {
				t.Error("the statement was not interrupted")
			}
			return add(ctx, tx)
		})
		if !errors.Is(err, guard.ErrUnknown) || b.balance(t) != 1 {
			t.Errorf("got %v, balance %d; want guard.ErrUnknown, balance 1", err, b.balance(t))
		}
	})
}

// An unguarded statement can even follow a newer claim. The guard must not report success.
func TestUnguardedWriteAfterNewerClaimIsErrUnknown(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		older, newer := b.guard(t), b.guard(t)
		err := older.WithinTx(b.withToken(t.Context(), base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
			if _, err := tx.ExecContext(ctx, "ROLLBACK"); err != nil {
				return err
			}
			if _, err := newer.Exec(b.withToken(t.Context(), base+2),
				"UPDATE account SET n = 100 WHERE id = 1"); err != nil {
				return err
			}
			return add(ctx, tx)
		})
		if !errors.Is(err, guard.ErrUnknown) || b.balance(t) != 101 {
			t.Errorf("got %v, balance is %d; want guard.ErrUnknown, and 101", err, b.balance(t))
		}
	})
}
