// Package leases defines the errors and types that [github.com/coordd/coordd/client]
// returns. Use that package to acquire a lease, and this one to examine the result:
//
//	lease, err := c.TryAcquire(ctx, "nightly-report")
//	if held, ok := errors.AsType[*leases.HeldError](err); ok {
//		log.Printf("%v is already running the report", held.Holder)
//	}
//
// A lease is the exclusive right to a name for a limited time, its TTL, which the holder keeps
// renewing. Each grant has a [tokens.Token] that is higher than all earlier ones for that name.
//
// # Errors
//
// Test errors with [errors.Is]. They are the same for a remote cluster and an embedded node. Most
// programs need only these:
//
//   - [ErrHeld]: someone else holds the lease.
//   - [ErrLost]: the caller is no longer the holder, and must stop working.
//   - [ErrUnavailable]: the request had no effect, and can be retried.
//   - [ErrUnknownOutcome]: the request may have taken effect.
//   - [ErrInvalid]: an argument or a credential is wrong, so a retry would fail too.
//
// # Types
//
// [State], [Waiter] and [Change] describe the leases of all clients, and [Owner] describes a holder.
// [MinTTL], [MaxTTL] and [ValidateName] give the limits of a request.
//
// [Backend], [Session] and their requests and events are the interface between a client and a node.
// Applications neither call nor implement them.
package leases
