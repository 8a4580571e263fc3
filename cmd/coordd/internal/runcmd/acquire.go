package runcmd

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/jobcluster"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases"
)

// probesBeforeReport is how many checks in a row must find the connection failing before acquire
// tells the user, so that a brief interruption goes unreported.
const probesBeforeReport = 2

// acquire is the first step of a term: it finds a serving node and acquires the job's lease, waiting
// in the queue for as long as --wait allows. A termination signal cancels it.
//
// A signal can race with the grant, and the granted TTL can be too short. acquire can therefore
// return both a lease and an error, in which case the caller must release the lease.
func (j *job) acquire(ctx context.Context, c *client.Client) (*client.Lease, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	type response struct {
		lease *client.Lease
		err   error
	}

	responses := make(chan response, 1)
	go func() {
		lease, err := j.requestLease(ctx, c)
		responses <- response{lease, err}
	}()

	probe := time.NewTicker(cli.ProbeInterval)
	defer probe.Stop()

	failures := 0
	for {
		select {
		case <-probe.C:
			reason := clienthook.Of(c).ConnectionErr(j.name)
			if reason == nil {
				failures = 0
				continue
			}
			failures++
			if failures == probesBeforeReport {
				j.infof("%v; retrying", reason)
			}
		case resp := <-responses:
			if ctx.Err() != nil { // a signal arrived, possibly after the grant
				return resp.lease, context.Cause(ctx)
			}
			if resp.err != nil {
				return resp.lease, resp.err
			}
			return resp.lease, j.useTTL(resp.lease.TTL())
		case sig := <-j.retired():
			cancel(&cli.SignalError{Signal: sig})
		case sig := <-j.signals:
			switch {
			case sig == unix.SIGTSTP:
				stopSelf()
			case cli.IsTermination(sig):
				cancel(&cli.SignalError{Signal: sig.(syscall.Signal)})
			}
		}
	}
}

// requestLease makes the requests of acquire, on a goroutine of its own.
func (j *job) requestLease(ctx context.Context, c *client.Client) (*client.Lease, error) {
	search, cancel := j.withWait(ctx)
	defer cancel()

	if err := j.connect(search, c); err != nil {
		return nil, err
	}
	if time.Now().Before(j.waitEnd) {
		lease, err := j.queue(ctx, c)
		answered := !cli.Retryable(err) || errors.Is(err, leases.ErrHeld)
		if answered || time.Duration(j.wait) >= j.conn.Timeout {
			return lease, err
		}
	}

	// There is no time to queue, or a short --wait ended before any response. Ask without queueing.
	return j.tryAcquireLease(search, c)
}

func (j *job) leaseOptions(more ...client.LeaseOption) []client.LeaseOption {
	if j.ttlSet {
		more = append(more, client.WithTTL(j.ttl))
	}
	return append(more, client.WithLeaseOwner(j.holder))
}

// useTTL derives the supervisor's limits from the granted TTL. Without --ttl, that can differ from
// the default, because a domain (a group of leases with a delegate that grants them) may lower it.
func (j *job) useTTL(ttl time.Duration) error {
	if j.ttlSet {
		return nil
	}

	j.ttl = ttl
	if ttl < timing.MinCommandTTL {
		return errs.Errorf(leases.ErrInvalid,
			"domain %s allows a TTL of %v, but a command needs %v; raise the members' --max-delegated-ttl",
			leases.DomainOf(j.name), ttl, timing.MinCommandTTL)
	}
	return j.setLimits()
}

// queue waits for the lease until --wait ends.
func (j *job) queue(ctx context.Context, c *client.Client) (*client.Lease, error) {
	ctx, cancel := cli.WithFlagDeadline(ctx, j.waitEnd, time.Duration(j.wait), "--wait")
	defer cancel()

	explainLimit := clienthook.OnLimit(func(err error) { j.infof("%v; retrying", err) }).(client.LeaseOption)
	queued := false
	onQueued := client.OnQueued(func(position int) {
		if !queued {
			j.infof("waiting for %s at position %d in the queue", j.wanted(), position)
		}
		queued = true
		j.accepted.Store(true)
	})
	return j.acquireLease(ctx, c, j.leaseOptions(explainLimit, onQueued))
}

// connect waits for a serving node before the first acquire.
func (j *job) connect(ctx context.Context, c *client.Client) error {
	if j.connected {
		return nil
	}

	// A node that has reached one of its limits refuses the request. Retry while --wait lasts.
	info, err := c.Info(ctx)
	for n := 0; errors.Is(err, leases.ErrExhausted) && time.Now().Before(j.waitEnd); n++ {
		if !cli.Sleep(ctx, retry.Refused(n, time.Until(j.waitEnd))) {
			return fmt.Errorf("%w: %w", err, context.Cause(ctx))
		}
		info, err = c.Info(ctx)
	}
	if err != nil {
		return err
	}
	return j.checkCluster(ctx, info)
}

// connectEarly tries to open the first session, so that wrong addresses are found before a schedule is recorded.
// It returns an error only for a signal or a wrong flag, and leaves other failures to the next call.
func (j *job) connectEarly(ctx context.Context, c *client.Client, timeout time.Duration) error {
	if j.connected {
		return nil
	}

	sig, err := j.interruptible(ctx, func(ctx context.Context) error {
		limited, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		info, err := c.Info(limited)
		if err != nil {
			return err
		}
		return j.checkCluster(ctx, info)
	})

	switch {
	case sig != 0:
		return j.interruptedBeforeStart(sig)
	case cli.ExitCode(err) == cli.ExitUsage:
		return err
	}
	return nil
}

// checkCluster completes the connection after the cluster's first response. It checks the addresses,
// adds the cluster's identity to the command's environment, and warns about a short TTL.
func (j *job) checkCluster(ctx context.Context, info leases.Info) error {
	if err := cli.CheckAddrs(ctx, j.backend); err != nil {
		return err
	}

	j.connected = true
	j.connEnv = append(j.connEnv, jobcluster.Env(info.Cluster, j.conn.Addrs))

	if leases.DomainOf(j.name) != "" { // the domain's delegate renews the lease during takeovers and elections
		return nil
	}
	if warning := cli.TTLWarning(info, j.ttl, j.limits.Grace); warning != "" {
		j.infof("%s", warning)
	} else if safe := safeElections * info.ElectionTimeout; j.ttl < safe {
		j.infof("--ttl %v is short and may not survive a leader change; use at least %v (%d election timeouts)",
			j.ttl, safe, safeElections)
	}
	return nil
}
