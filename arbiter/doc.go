// Package arbiter defines the interface to a cluster's arbiter: an external store with a conditional
// write. The arbiter decides which node creates the cluster, holds the records of scheduled jobs, and
// stores the leases while Raft has lost its quorum. It is a set of registers, each of which is a key
// with a versioned value.
//
// Most programs do not need this package, because [github.com/coordd/coordd/member] opens
// the stores from their URLs. The [guide] helps to choose them.
//
// # Giving a node an arbiter
//
// If you configure a [github.com/coordd/coordd/node] yourself:
//
//  1. Open one to three stores with [github.com/coordd/coordd/arbiter/postgres],
//     [github.com/coordd/coordd/arbiter/dynamodb] or [github.com/coordd/coordd/arbiter/blob].
//  2. Initialize them once, with coordd arbiter init or [github.com/coordd/coordd/arbiter/setup],
//     and keep the arbiter's ID.
//  3. At each start, combine them with [github.com/coordd/coordd/arbiter/replicated.New], and put the
//     result in the node's configuration.
//
// In tests, use [github.com/coordd/coordd/arbiter/setup.Memory] instead.
//
// # Adding a kind of store
//
// Implement [Lister], and verify it with [github.com/coordd/coordd/arbiter/arbitertest]. The
// protocol's safety depends on the errors that [Store.CompareAndSwap] documents. [Validate],
// [Unreachable] and [ContextErr] help to return them, and [Memory] is a short implementation to read.
//
// [guide]: https://github.com/coordd/coordd/blob/main/docs/guides/arbiter.md
package arbiter
