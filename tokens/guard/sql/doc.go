// Package sqlguard guards tables in PostgreSQL, MySQL, MariaDB and SQLite. It uses the caller's
// *sql.DB and imports no driver.
//
//	g := sqlguard.New(db, sqlguard.PostgreSQL, "nightly-billing")
//	if err := g.CreateTables(ctx); err != nil { // or add Schema to your migrations
//		return err
//	}
//	return c.Run(ctx, "nightly-billing", func(ctx context.Context) error {
//		return g.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) error {
//			_, err := tx.ExecContext(ctx, `DELETE FROM unbilled WHERE day = $1`, day)
//			return err
//		})
//	})
//
// Here c is a client from [github.com/coordd/coordd/client]. The guard reads the fencing token from the
// context that c passes to the function. That also works in a job from c.Cron. The guard's scope must be
// the name of the lease or job. Once a newer holder has used the guard, a former holder's calls fail
// with [guard.ErrStale] and change nothing.
//
// Use [Guard.WithinTx] for a transaction, and [Guard.Exec] for one statement. [Protect] guards a
// PostgreSQL transaction that you began yourself, for example with pgx or GORM. A Guard also implements
// [guard.Documents] on its own table (see [Table]). Statements that you send through db directly are
// not guarded.
//
// A guard does not make a job idempotent. If a process dies after its commit, but before the run is
// recorded, the job runs again. Put the run's key or time in a unique column to detect that.
//
// In tests, use the dialect [SQLite] with a driver such as modernc.org/sqlite, and a client from
// [github.com/coordd/coordd/coorddtest].
//
// # Guarantees
//
// Each lease has a fence row in coordd_fence. A guarded transaction holds a shared lock on that row
// and proceeds only if the row has its token. One holder's transactions therefore run concurrently,
// and a newer holder's claim waits for them to end. After the claim, no lower token can commit a
// guarded transaction. Except in SQLite, the server ends the transaction of a paused holder (see
// [IdleTimeout]).
//
// WithinTx also writes a random ID, its commit marker, to coordd_fence_write. If COMMIT
// gets no response, the guard takes the fence's exclusive lock to wait for the transaction, and
// then looks for the marker. If it is missing, the guard retries the transaction. The outcome stays
// unknown if that lookup fails or a newer holder claims first.
//
// # Requirements
//
//   - All programs must use the same coordd_fence table, on the only server that accepts writes.
//   - Commits must be durable, including across failover. A lost claim lets a former holder write.
//   - MySQL needs InnoDB tables and connections with autocommit on.
//   - Guarded transactions must not modify the guard's document table.
//
// The [reference] lists the relevant settings, and the statements for other languages.
//
// [reference]: https://github.com/coordd/coordd/blob/main/docs/reference/guards.md#sql-databases
package sqlguard
