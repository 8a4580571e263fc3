// Package coorddtest runs a coordd cluster inside an application's tests. Write your code to take a
// [*client.Client], and pass it one from [Cluster.Client]:
//
//	func TestReport(t *testing.T) {
//		c := coorddtest.New(t).Client()
//		if err := c.Run(t.Context(), "nightly-report", report); err != nil {
//			t.Fatal(err)
//		}
//	}
//
// The cluster is one real member with an arbiter in memory. It serves leases, scheduled jobs, run
// records, domains, checkpoints and topics. It starts in a few milliseconds, uses no ports or files,
// and stops when the test ends. In production, the client comes from
// [github.com/coordd/coordd/member] or [client.Dial] instead.
//
// # Testing a scheduled job
//
// Inside a [testing/synctest] bubble, the cluster runs in virtual time, which starts at midnight UTC on
// 2000-01-01. The member keeps working meanwhile, so a virtual hour costs a few seconds of CPU time.
// Make the job's schedule a parameter, and test it with a frequent one:
//
//	synctest.Test(t, func(t *testing.T) {
//		c := coorddtest.New(t).Client()
//
//		// Cron blocks until its context ends, so end that after the first run.
//		ctx, stop := context.WithCancel(t.Context())
//		defer stop()
//
//		err := c.Cron(ctx, "billing", "* * * * *", func(ctx context.Context, run client.CronRun) error {
//			defer stop()
//			return bill(ctx, run)
//		})
//		if err != nil {
//			t.Fatal(err) // the run did not complete
//		}
//	})
//
// Virtual time passes only while every goroutine in the bubble waits for another one, or for a timer.
// So open and close a database inside the bubble, and prefer one in the process, such as SQLite. With
// a database server, use real time and the schedule "* * * * * *", which is due every second.
//
// # Testing a lost lease
//
// [Cluster.Break] takes a lease from its holder, and another client can then acquire it with a higher
// token. The contexts of these leases carry real fencing tokens, so every guard works as it does in
// production. [github.com/coordd/coordd/tokens/guard/memory] is a guard that needs no database.
//
// Each cluster's tokens start again from the same value. Give each test an empty database, or a guard
// will reject the tokens as stale.
package coorddtest
