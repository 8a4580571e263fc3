// Package replicated builds one arbiter from a majority of up to three stores, so that it survives
// the loss of a store or its provider. An arbiter is the set of linearizable registers that lets a
// cluster keep granting leases when Raft has lost its quorum; see package
// [github.com/coordd/coordd/arbiter].
//
// Most programs do not need this package. Package [github.com/coordd/coordd/member] opens the
// stores from their URLs, and the command coordd arbiter creates and changes an arbiter. Use this
// package if you configure a node yourself, or have your own kind of store.
//
// # Opening an arbiter
//
// Describe each store with a [Replica], and pass them to [New] with the arbiter's ID:
//
//	arb := replicated.New(id, []replicated.Replica{
//		{Store: table, Name: "DynamoDB", Site: "aws"},
//		{Store: container, Name: "Blob Storage", Site: "azure"},
//		{Store: database, Name: "PostgreSQL", Site: "office"},
//	}, logger)
//	defer arb.Close()
//
// The result is an [arbiter.Store] for the node's configuration. With three stores, it works while
// any two respond. With one or two, it needs them all. [Store.Health] describes each store.
//
// # Creating and changing an arbiter
//
// Empty stores must be initialized once. For a cluster, use coordd arbiter init or package
// [github.com/coordd/coordd/arbiter/setup], which call [Init] with the registers that a cluster
// needs. Keep the ID that they return in the members' configuration. It stops the members from using
// stores that were wiped or belong to another arbiter.
//
// [Add] and [Remove] change the set of stores while the nodes keep running. [Recover] and [Peek] are
// for coordd arbiter recover, after most stores have lost their data.
//
// # Algorithm
//
// Each register is a Paxos state machine whose log is collapsed into its latest value, as in CASPaxos
// (Rystsov, 2018). The stores are passive: a node performs an acceptor's step by a conditional write.
// Labels P1 to P12 refer to section 11 of the [protocol].
//
// [protocol]: https://github.com/coordd/coordd/blob/main/docs/design/protocol.md
package replicated
