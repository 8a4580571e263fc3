// Package member runs a member of a coordd cluster inside a Go service, together with a client of it.
// The service's replicas then form their own cluster, and need no separate servers.
//
//	m, err := member.Open(ctx, "/etc/coordd/coordd.yaml")
//	if err != nil {
//		return err
//	}
//	defer m.Close(context.Background()) // not ctx, which a signal may have canceled
//
//	// Every replica makes this call, and one of them runs the job each night.
//	return m.Client().Cron(ctx, "billing", "0 2 * * *", bill)
//
// [Member.Client] returns a [client.Client], which acquires leases and schedules jobs. A job should
// write through a guard, so that its database rejects a replica that has lost the lease. The example
// ScheduledJob is a complete service that does so with [github.com/coordd/coordd/tokens/guard/sql].
// Test such a job with [github.com/coordd/coordd/coorddtest].
//
// # Configuration
//
// A member has the [settings] of coordd serve. They come from a file, from variables such as
// COORDD_SITE, and from options such as [WithSetting].
//
// Scheduled jobs need an arbiter: one to three external stores, such as a PostgreSQL or DynamoDB
// table, that hold the records of runs and through which the members find each other. To create it,
// describe the cluster in cluster.yaml:
//
//	ephemeral: true # the replicas have no disk, stable name or address
//	members:
//	  - {name: payments, site: aws, address: "payments.default.svc:7420"}
//	stores:
//	  - dynamodb://coordd?region=eu-central-1&site=aws # or postgres://app@db.example.com/app
//	clients: # other programs, such as an operator's coordd command; the replicas need no entry
//	  - {name: ops, names: ["*"], verbs: [admin, acquire]}
//
// Then run "coordd init cluster.yaml" once. It writes the member's file and certificates to
// cluster/members/payments. Mount that directory in every replica, and pass its coordd.yaml to [Open].
// The address is where other programs reach any replica. To run several replicas on one host, give
// each its own COORDD_LISTEN. Without a file, use [WithStores] and [WithEphemeral].
//
// # Running and stopping
//
// Mount [Member.Handler] on a private port for health checks, metrics and the status page. Exit if
// [node.Node.Done] reports a fatal error. On SIGTERM, cancel the context of [client.Client.Cron], wait
// for that call to return, and then call [Member.Close]. The [embedding guide] covers probes, deploys
// and scaling.
//
// # When to use another package
//
// To connect to a cluster that runs elsewhere, use [client] alone. Prefer that if the service
// saturates its CPUs, scales to zero, or has more than 30 replicas.
//
// This package links the SDKs of all stores. For a smaller program, use [node] with the stores that
// you need.
//
// [settings]: https://github.com/coordd/coordd/blob/main/docs/reference/configuration.md#in-an-application
// [embedding guide]: https://github.com/coordd/coordd/blob/main/docs/guides/embedding.md
package member
