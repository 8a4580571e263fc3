// Package client lets the replicas of a Go program agree on which of them does a piece of work. It
// acquires leases from a coordd cluster, renews them in the background, and cancels a context when one
// ends. A lease is a named lock that expires unless it is renewed within its time to live (TTL).
//
// # Connect or embed
//
// [Dial] connects to a cluster, such as the local one of the command coordd dev. [DialConfig] also
// reads the addresses and TLS credentials from a file or the environment.
//
//	c, err := client.Dial([]string{"127.0.0.1:7420"})
//	if err != nil {
//		return err
//	}
//	defer c.Close(context.Background())
//
// Alternatively, each replica can be a member of the cluster, so that there are no servers to operate.
// [github.com/coordd/coordd/member.Open] starts a member together with its client; see the complete
// service below.
//
// # Hold a lease and do work
//
// [Client.Run] waits for a lease, calls a function and releases the lease. The function must stop when
// its context ends. [Client.Acquire] and [Client.TryAcquire] return a [Lease] that you release yourself.
//
//	err = c.Run(ctx, "nightly-report", func(ctx context.Context) error {
//		return report(ctx) // ctx ends when the lease does
//	})
//
// [Client.AcquireSlot] is a semaphore: it admits up to n holders, and gives each a number.
//
// # Run a job once per key
//
// A lease keeps two replicas from working at the same time, but not one after the other.
// [Client.RunOnce] also records which keys, such as dates, are completed, and skips those. The records
// are in the cluster's arbiter: one or more external stores, such as PostgreSQL, DynamoDB or Azure Blob
// Storage. A crash can still repeat the work, so it must be idempotent.
//
// # Run a job on a schedule
//
// Call [Client.Cron] in every replica, and each scheduled time runs in one of them. It also needs an
// arbiter. If another scheduler starts your program, use [Client.RunScheduled].
//
// # Guard writes with the fencing token
//
// A process can pause after it has checked its lease, and write when another has become the holder.
// Each grant therefore has a fencing token, [Lease.Token], which is higher than all earlier ones for
// that name. A guard makes a data store reject a token once it has seen a higher one.
//
// The context of the work carries the token. Create a guard whose scope is the lease's name, and pass
// that context to it. There are guards for SQL databases in [github.com/coordd/coordd/tokens/guard/sql],
// and for other stores beside it; see [github.com/coordd/coordd/tokens/guard].
//
// This is a complete service with an embedded member and a scheduled, guarded job:
//
//	func serve(ctx context.Context, db *sql.DB) error {
//		m, err := member.Open(ctx, "/etc/coordd/coordd.yaml") // the command coordd init writes it
//		if err != nil {
//			return err
//		}
//		defer m.Close(context.Background()) // also closes the client
//
//		g := sqlguard.New(db, sqlguard.PostgreSQL, "billing") // the scope is the job's name
//		if err := g.CreateTables(ctx); err != nil {
//			return err
//		}
//
//		// Cron returns when ctx has ended and the current run has finished.
//		return m.Client().Cron(ctx, "billing", "0 2 * * *", func(ctx context.Context, run client.CronRun) error {
//			return g.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) error {
//				_, err := tx.ExecContext(ctx, `UPDATE orders SET billed = true WHERE created < $1`, run.Time)
//				return err
//			})
//		}, client.WithRetries(3))
//	}
//
// # Share work among replicas
//
// [Client.Share] divides a fixed number of parts evenly among the replicas, and calls a function for
// each part that this one holds. [PartOf] maps a key to its part.
//
// # Elect a leader
//
// [Client.Elect] campaigns for a lease again and again, and yields a [Term] each time it wins.
//
// # Save progress
//
// [Client.Checkpoint] stores a job's progress in the cluster, so that the next holder can resume from
// it. [Client.Publish] and [Client.Subscribe] exchange messages between workers.
//
// # Inspect and watch leases
//
// [Client.Get], [Client.List] and [Client.Queue] show the holders and waiters of all clients.
// [Client.Watch] follows the changes.
//
// # Test your code
//
// [github.com/coordd/coordd/coorddtest.New] starts a real cluster of one member, with an arbiter, inside
// a test. It needs no ports or files.
//
//	cluster := coorddtest.New(t)
//	err := cluster.Client().Run(t.Context(), "nightly-report", func(ctx context.Context) error {
//		cluster.Break("nightly-report") // take the lease away
//		return report(ctx)
//	})
//
// # Errors and outages
//
// Calls retry transient failures until their context ends, so give them a deadline. Check errors with
// [errors.Is] against those of package [leases], such as [leases.ErrHeld] and [leases.ErrLost].
// Checkpoints and topics add those of packages [checkpoints] and [peers].
//
// The client times each lease on its own clock, starting before it sends the request, so the lease ends
// on time even without a network. Timeouts and broken connections do not end a lease. The client retries
// at another member, and reclaims the lease after a takeover, in which the surviving members of a
// cluster that has lost its quorum continue from the arbiter.
//
// # Delegated names
//
// A name such as "@jobs/42" is delegated: one member, the delegate, grants all names in the domain
// "@jobs" from its own memory, without replication. That takes microseconds, but the leases end if that
// member crashes.
//
// The [Go guide] and [more examples] are in the repository.
//
// [Go guide]: https://github.com/coordd/coordd/blob/main/docs/guides/go.md
// [more examples]: https://github.com/coordd/coordd/blob/main/examples/goclient/example_test.go
package client
