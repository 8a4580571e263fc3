// Package node runs a member of a coordd cluster inside your program, configured in code.
//
// Most programs should use [github.com/coordd/coordd/member] instead. It reads the file
// that coordd init writes, opens the stores and creates the client. Use this package to link only the
// store SDKs that you need, to supply your own store, or to start several nodes in one process. To
// connect to a cluster without joining it, use [github.com/coordd/coordd/client].
//
// # Starting a node
//
// Create a node with [New], start it, and pass it to client.New:
//
//	n, err := node.New(node.Config{Name: "n1", Listen: "127.0.0.1:7420", DataDir: dir, Bootstrap: true})
//	if err != nil {
//		return err
//	}
//	if err := n.Start(ctx); err != nil {
//		return err
//	}
//	defer n.Close(context.Background()) // not ctx, which a signal may have canceled
//
//	c := client.New(n)
//	defer c.Close(context.Background()) // before the node, so that it can release its leases
//
//	return c.Run(ctx, "nightly-report", report)
//
// [Node.Start] returns once the node listens. The node then finds its cluster in the background, and
// [Node.WaitReady] waits for that. Exit if [Node.Done] reports a fatal error, such as a failed disk.
//
// # Forming a cluster
//
// The members replicate their leases with Raft. They find each other in one of two ways:
//
//   - With [Config.Arbiter], through an external store. The cluster then keeps granting leases after
//     it loses a majority of its members. Scheduled jobs, run records and [Config.Ephemeral] need an
//     arbiter. See [github.com/coordd/coordd/arbiter].
//   - Without one, through the addresses in [Config.Join]. Set [Config.Bootstrap] to allow a node to
//     create the cluster. Such a cluster serves only while a majority of its voters are running.
//
// A node that listens on an address other than loopback needs [Config.TLS], from
// [transport.LoadTLS]. [LoadPolicy] limits what each remote client may do.
//
// # Operating a node
//
// [Node.Handler] serves health checks, metrics and a status page, and [Node.Status] returns the
// node's view of its cluster. [Node.Domains] moves a group of names to this node, where they are
// acquired in microseconds. Methods such as [Node.Handover] and [Node.RaiseEpoch], and the type
// [Recovery], do what the operator's commands do; read the [runbook] before you call them.
//
// [Node.Open], [Node.Runs], [Node.Checkpoints] and [Node.Topics] are the interfaces that a client
// uses. Applications do not call them.
//
// [runbook]: https://github.com/coordd/coordd/blob/main/docs/guides/runbook.md
package node
