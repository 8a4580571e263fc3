package sqlguard_test

import (
	"context"
	"database/sql"
	"errors"
	"log"

	"github.com/coordd/coordd/tokens/guard"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

// A command started by `coordd run` reads its token from the environment.
func Example() {
	var db *sql.DB // opened with your driver
	fence, err := guard.FromEnv()
	if err != nil {
		log.Print(err)
		return
	}
	ctx := guard.With(context.Background(), fence)
	g := sqlguard.New(db, sqlguard.MySQL, fence.Scope)
	err = g.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) error {
		if _, err := tx.ExecContext(ctx, `UPDATE account SET balance = balance - ? WHERE id = ?`, 100,
			"a"); err != nil {
			return err
		}
		_, err := tx.ExecContext(ctx, `UPDATE account SET balance = balance + ? WHERE id = ?`, 100, "b")
		return err
	})
	switch {
	case errors.Is(err, guard.ErrUnknown):
		log.Print("the payment may have been committed: ", err)
	case errors.Is(err, guard.ErrStale):
		log.Print("lease lost to a newer holder: ", err)
	case err != nil:
		log.Print("the payment was not committed: ", err)
	}
}

func ExampleGuard_Exec() {
	var db *sql.DB
	g := sqlguard.New(db, sqlguard.PostgreSQL, "nightly-billing")
	ctx := guard.With(context.Background(), guard.Fence{Scope: "nightly-billing", Token: 4294967297})
	if _, err := g.Exec(ctx, `UPDATE cursor SET day = $1`, "2026-11-02"); err != nil {
		log.Print(err)
	}
}
