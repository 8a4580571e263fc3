// Package httpguard makes a Go service the guarded resource: its callers send their fencing
// token with each request, and a middleware admits none below one that it has admitted
// before. A RoundTripper adds the token on the caller's side.
//
//	Fencing-Token: 38654705665
//	Fencing-Scope: nightly-billing
//
// The token is a plain decimal number from 1 to 2⁵³−1, 1*16DIGIT without a leading zero,
// and there is one. (It is no Integer of structured fields, RFC 9651: those end at 15
// digits.) The scope, the lease's name, is the server's to say; a caller may send the name
// that it means, and it must be the same one. Bytes of it that are not printable ASCII, the
// space and % are sent as %XX.
//
// # What is promised
//
// No request is admitted under a token lower than one admitted before on that state: by any
// replica of the service that shares it, and after any restart. A request that was admitted
// already may finish later, after the first one of a newer holder. Two ways lead further:
//
//   - The fence is in the request's context. What the handler writes by a guard of
//     the same scope is fenced at the store, whatever happens on the way; WriteError then
//     answers as the middleware does.
//   - Drain, in a single process: the first request of a newer token ends the contexts of
//     the older ones, and waits for them before its handler starts.
//
// The state is asked for each request, since a guard remembers in its process what it has
// claimed, while another replica may have gone on: the fence is claimed (a write at the store,
// the first time that a process sees the token), then read (one read). The order matters: who
// reads first admits what a newer holder has overtaken before the claim.
//
// It is not promised that requests of one token keep their order, or are carried out once.
// And whoever may send a token can shut out all that are lower, so callers are to be
// authenticated before.
//
// # Use
//
//	fence := sqlguard.New(db, sqlguard.PostgreSQL, "nightly-billing") // or any other guard, shared by all replicas
//	guarded := httpguard.New(
//		httpguard.FixedScope("nightly-billing"),
//		func(string) guard.Guard { return fence })
//	http.Handle("/invoices/", guarded(invoices))
//
// and the caller:
//
//	api := &http.Client{Transport: httpguard.NewTransport(nil,
//		httpguard.Origins{"https://billing.example:8443": "nightly-billing"})}
//	err := c.Run(ctx, "nightly-billing", func(ctx context.Context) error {
//		req, err := http.NewRequestWithContext(ctx, "PUT", "https://billing.example:8443/invoices/7", body)
//		...
//		resp, err := api.Do(req) // with the token of ctx
//		...
//		defer resp.Body.Close()
//		if err := httpguard.ErrorFromResponse(resp); err != nil {
//			return err // *guard.StaleError: somebody else holds the lease
//		}
//		... // any other status, a 500 say, is the service's own
//	})
//
// # What is refused
//
// The handler is not called. The body is application/problem+json (RFC 9457) with type,
// title, status and detail, and scope, offered and seen as strings where they are known.
// Its type, one of the constants below, tells the 412 of a token from one of If-Match,
// which the handler evaluates afterwards.
//
//	428  TypeMissing    there is no Fencing-Token
//	400  TypeMalformed  it is malformed, or there are two; Fencing-Scope is malformed
//	400  TypeScope      Fencing-Scope is not the resource's lease, or the request names no lease
//	412  TypeStale      a greater token was admitted before
//	503  TypeState      the state is out of reach, or is not to be trusted (guard.ErrFenceLost):
//	                    if it stays, see Repair in docs/guides/guards.md
//	503  TypeDraining   Drain: the older requests did not end as long as this one could wait
package httpguard
