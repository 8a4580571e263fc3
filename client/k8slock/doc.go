// Package k8slock runs client-go's leader election on a coordd lease, so that a controller's
// replicas can span several Kubernetes clusters. Only the line that creates the lock changes:
//
//	lock, err := k8slock.New(c, "my-controller", k8slock.Identity(id)) // was resourcelock.New(...)
//	...
//	leaderelection.RunOrDie(ctx, leaderelection.LeaderElectionConfig{
//		Lock:            lock,
//		LeaseDuration:   15 * time.Second,
//		RenewDeadline:   10 * time.Second,
//		RetryPeriod:     2 * time.Second,
//		ReleaseOnCancel: true,
//		Callbacks:       callbacks,
//	})
//
// Here c is a *client.Client. Close it after the election. With controller-runtime, pass the lock
// as the manager's LeaderElectionResourceLockInterface.
//
// # Mutual exclusion
//
// The coordd lease provides mutual exclusion; the timestamps in the record do not. leaderelection
// can keep leading for RenewDeadline plus RetryPeriod after its last renewal, so a renewal succeeds
// only if the lease lasts that long. Keep their sum within 90% of LeaseDuration, as above.
//
// leaderelection's timers stop while the machine is suspended, and it is not notified when an
// operator breaks the lease. Bind covers both cases by canceling the election when the lease ends.
// It also makes other timing settings safe:
//
//	ctx, cancel := lock.Bind(ctx)
//	defer cancel()
//	leaderelection.RunOrDie(ctx, config)
//
// A process can still pause between checking its context and writing. Read lock.Token() once at the
// start of OnStartedLeading, and pass it to your data stores so that they can reject stale writes.
// Each term has its own token: after a lease is lost, renewals fail until the leader has stopped.
//
// # Failover time
//
// The leader survives an outage of coordd of almost RenewDeadline: 9s at the timings above, which
// covers the takeover after the loss of a site. The lock renews 12 times per LeaseDuration.
//
// Candidates do not queue. They poll every 1 to 2.2 times RetryPeriod. A released lease is free
// immediately. If the holder dies, the lease expires 1.01 times LeaseDuration after its last
// renewal. That period restarts if the coordd cluster changes its leader.
//
// # Differences from a Lease object
//
// LeaseDuration is the TTL. Use whole seconds from leases.MinTTL to leases.MaxTTL.
//
// ReleaseOnCancel releases the lease when Run's context is canceled, so stop the leader's work
// first. It does not release after a renewal timeout, because client-go would do so before it stops
// the leader. An unreleased lease becomes free at its deadline, or earlier if the client is closed
// after Run or the candidate campaigns again. Closing the client does not release a broken lease.
//
// A candidate that restarts with the same identity waits for its old lease to expire.
// LeaderTransitions is stored with the lease, so only running candidates remember it while the
// lease is free. Coordinated leader election is not supported.
//
// "coordd lease get" shows the leader's identity as the owner label.
package k8slock
