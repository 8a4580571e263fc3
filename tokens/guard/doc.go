// Package guard keeps a former holder of a lease from writing to your data store. Create a guard for
// the store with the lease's name, and write through it while you hold the lease:
//
//	g := sqlguard.New(db, sqlguard.PostgreSQL, "nightly-billing")
//	err := c.Run(ctx, "nightly-billing", func(ctx context.Context) error {
//		_, err := g.Exec(ctx, `UPDATE cursor SET day = $1`, day)
//		return err
//	})
//
// A holder that is paused past its TTL can still write when it resumes. Only the store can prevent
// this, by rejecting fencing tokens lower than the highest that it has seen, which is called the fence.
//
// This package has the interfaces and errors that all guards share. Each kind of store has its own:
//
//   - [github.com/coordd/coordd/tokens/guard/sql] for PostgreSQL, MySQL, MariaDB and SQLite
//   - [github.com/coordd/coordd/tokens/guard/dynamodb] for DynamoDB
//   - [github.com/coordd/coordd/tokens/guard/cosmos] for Cosmos DB
//   - [github.com/coordd/coordd/tokens/guard/s3] for S3
//   - [github.com/coordd/coordd/tokens/guard/blob] for Azure Blob Storage
//   - [github.com/coordd/coordd/tokens/guard/http] for an HTTP service
//   - [github.com/coordd/coordd/tokens/guard/memory] for tests
//
// # Passing the token
//
// A guard reads the token from the context. The contexts that [github.com/coordd/coordd/client]
// passes to the functions of Run, RunOnce and Cron carry it, as does a lease's Context. The guard's
// scope must be the name of that lease or job, or its calls fail with [ErrNoToken].
//
// In a command that coordd run starts, use [FromEnv] and [With]. In a test, [With] can attach any token.
//
// # Guarantees
//
// Every guard provides these guarantees:
//
//   - The store checks the token and writes in one atomic step.
//   - The first call with a token, even a read, claims the fence. After that, no lower token can
//     change the data that the fence covers.
//   - A lower token fails with a [*StaleError], which matches leases.ErrLost. An equal token is the
//     same holder.
//   - Each write has a random write ID and is conditional on the version that it replaces, so a
//     delayed duplicate cannot undo a later write.
//   - After a lost response the guard resends the same request, and at most one copy takes effect.
//     If it cannot determine the outcome, it returns [ErrUnknown].
//   - A fence that was deleted or lowered is reported as [ErrFenceLost].
//
// A resource cannot be guarded by two leases, because their tokens are not comparable. Effects
// outside the store, such as email or payments, need their own idempotency key.
//
// Fencing tokens are the "sequencers" of M. Burrows, "The Chubby lock service for loosely-coupled
// distributed systems" (OSDI 2006).
package guard
