package sqltest

import (
	"context"
	"errors"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/coordd/coordd/tokens/guard"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

func forEachPostgres(t *testing.T, run func(t *testing.T, b *fixture)) {
	t.Parallel()
	for _, d := range databases() {
		if d.dialect == sqlguard.PostgreSQL {
			t.Run(d.name, func(t *testing.T) { run(t, d.newFixture(t)) })
		}
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestClaimWaitsForProtectedTransaction(t *testing.T) {
	forEachPostgres(t, func(t *testing.T, b *fixture) {
		g, ctx := b.guard(t), b.withToken(t.Context(), base+1)
		must(t, g.Claim(ctx))

		tx, err := b.db.BeginTx(ctx, nil)
		must(t, err)
		defer func() { _ = tx.Rollback() }()
		must(t, sqlguard.Protect(ctx, g, tx.ExecContext))

		short, cancel := context.WithTimeout(b.withToken(ctx, base+2), blockedAfter)
		defer cancel()
		if err := b.guard(t).Claim(short); err == nil {
			t.Error("the claim did not wait for the transaction")
		}

		must(t, add(ctx, tx))
		must(t, tx.Commit())
	})
}

func TestProtectedTransactionCommitsOnlyWithClaimedToken(t *testing.T) {
	forEachPostgres(t, func(t *testing.T, b *fixture) {
		g, ctx := b.guard(t), b.withToken(t.Context(), base+1)
		conn, err := pgx.Connect(ctx, b.source)
		must(t, err)
		defer func() { _ = conn.Close(ctx) }()

		// write goes on after an error, so that only the database can stop it.
		write := func() error {
			tx, err := conn.Begin(ctx)
			must(t, err)

			err = sqlguard.Protect(ctx, g, tx.Exec)
			_, _ = tx.Exec(ctx, "UPDATE account SET n = n + 1")
			_ = tx.Commit(ctx)
			return err
		}

		if err := write(); !errors.Is(err, guard.ErrFenceLost) {
			t.Errorf("before the claim: got %v, want guard.ErrFenceLost", err)
		}

		must(t, g.Claim(ctx))
		must(t, write())

		must(t, b.guard(t).Claim(b.withToken(ctx, base+2)))
		err = write()
		if stale, ok := errors.AsType[*guard.StaleError](err); !ok || stale.Seen != base+2 {
			t.Errorf("after a newer claim: got %v, want a StaleError with Seen %v", err, base+2)
		}

		if n := b.balance(t); n != 1 {
			t.Errorf("balance is %d, want 1", n)
		}
	})
}

func TestProtectRejectsPoolsAndOtherDialects(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		g, ctx := b.guard(t), b.withToken(t.Context(), base+1)
		must(t, g.Claim(ctx))

		if err := sqlguard.Protect(ctx, g, b.db.ExecContext); !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("got %v, want guard.ErrInvalid", err)
		}
	})
}

func TestFunctionsRejectNull(t *testing.T) {
	forEachPostgres(t, func(t *testing.T, b *fixture) {
		for _, call := range []string{"guard('a', NULL)", "guard(NULL, 1)", "claim('a', NULL)", "claim(NULL, 1)"} {
			if _, err := b.db.ExecContext(t.Context(), "SELECT coordd_"+call); err == nil {
				t.Errorf("coordd_%s succeeded", call)
			}
		}
	})
}
