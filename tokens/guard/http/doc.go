// Package httpguard enforces fencing tokens in an HTTP service. Callers send their token with each
// request, and a middleware rejects tokens lower than one it has accepted.
//
//	fence := sqlguard.New(db, sqlguard.PostgreSQL, "nightly-billing") // shared by all replicas
//	guarded := httpguard.New(
//		httpguard.FixedScope("nightly-billing"),
//		func(string) guard.Guard { return fence })
//	http.Handle("/invoices/", guarded(invoices))
//
// Rejected requests get a [Problem] response and do not reach the handler. On the client, [Transport]
// adds the token from the request's context, and [ErrorFromResponse] decodes rejections.
//
// Use this package when the holder of a lease writes through your service. If it writes to a data
// store itself, use that store's guard; package [guard] lists them.
//
// # Headers
//
//	Fencing-Token: 38654705665
//	Fencing-Scope: nightly-billing
//
// Fencing-Token is a single decimal number from 1 to 2⁵³−1 without leading zeros. It is not an RFC
// 9651 Integer, which has at most 15 digits. Fencing-Scope is optional and must match the lease
// that the server selects. Spaces, % and bytes outside printable ASCII are sent as %XX.
//
// # Guarantees
//
// Once a token has been accepted, no replica that shares the State accepts a lower one, even after
// a restart. This costs one read per request, and one write per token and process.
//
// A request that was already accepted can still finish after a newer holder's request. To prevent
// that, have the handler write through a guard with the same scope (the fence is in the request's
// context; see [WriteError]), or use [Drain] if the service is a single process.
//
// Requests with the same token are neither ordered nor deduplicated. Authenticate callers first,
// because any caller can lock out the others by sending a high token.
package httpguard
