// Package items is for writing a guard for a new kind of store. Applications use one of the guards that
// package [guard] lists. Those embed [Documents], which provides their Get, Put, Update and Delete.
//
// Any store with a compare-and-swap will do. Implement [Store], call [New], and verify the result with
// [github.com/coordd/coordd/tokens/guard/guardtest].
//
// In per-document mode each item has its own token, and a claim covers only the given keys. With a
// shared [Fence], one token covers the whole scope, and the store checks it in the same transaction
// as each swap.
//
// A write that gets no response is resent unchanged. It is conditional on the version that it
// replaces, so at most one copy takes effect. Its random write ID shows whether one did.
package items
