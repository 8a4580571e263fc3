// Package guard defines the interfaces and errors of guards, which enforce fencing tokens at a data
// store.
//
// A holder that is paused past its TTL can still write when it resumes. Only the store can prevent
// this, by rejecting tokens lower than one it has seen. The subpackages sql, dynamodb, cosmos,
// blob, s3 and http add that check to the caller's own client. Package memory is for tests.
//
// Guards read the token from the context. Lease contexts from package client carry it:
//
//	err := c.Run(ctx, "nightly-billing", func(ctx context.Context) error {
//		return g.Put(ctx, "cursor", data) // g has the scope "nightly-billing"
//	})
//
// Every guard provides these guarantees:
//
//   - The store checks the token and writes in one atomic step.
//   - The first call with a token, even a read, claims the fence. After that, no lower token can
//     change the data that the fence covers.
//   - A lower token fails with a *StaleError, which matches leases.ErrLost. An equal token is the
//     same holder.
//   - Each write has a random write ID and is conditional on the version that it replaces, so a
//     delayed duplicate cannot undo a later write.
//   - After a lost response the guard resends the same request, and at most one copy takes effect.
//     If it cannot determine the outcome, it returns ErrUnknown.
//   - A fence that was deleted or lowered is reported as ErrFenceLost.
//
// A resource cannot be guarded by two leases, because their tokens are not comparable. Effects
// outside the store, such as email or payments, need their own idempotency key.
//
// Fencing tokens are the "sequencers" of M. Burrows, "The Chubby lock service for loosely-coupled
// distributed systems" (OSDI 2006).
package guard
