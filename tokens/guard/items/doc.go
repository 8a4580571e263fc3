// Package items implements guard.Documents on top of any store with a compare-and-swap. To support
// a new store, implement Store, call New, and verify the result with package guardtest.
//
// In per-document mode each item has its own token, and a claim covers only the given keys. With a
// shared Fence, one token covers the whole scope, and the store checks it in the same transaction
// as each swap.
//
// A write that gets no response is resent unchanged. It is conditional on the version that it
// replaces, so at most one copy takes effect. Its random write ID shows whether one did.
package items
