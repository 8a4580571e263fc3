package client

import (
	"context"
	"time"

	"github.com/coordd/coordd/internal/scheduler"
	"github.com/coordd/coordd/leases"
)

// CronOption configures a job of [Client.Cron]. Each is named after a flag of coordd cron. A
// [LeaseOption], such as [WithTTL] or [NoRetry], is also a CronOption.
type CronOption interface{ applyToCron(*cronOptions) }

type cronOption func(*cronOptions)

func (f cronOption) applyToCron(o *cronOptions) { f(o) }

func (f LeaseOption) applyToCron(o *cronOptions) { f(&o.lease) }

type cronOptions struct {
	policy    scheduler.Policy
	lease     leaseOptions
	atMost    time.Duration // leases.Forever if there is no limit
	drain     time.Duration // likewise
	onSuccess func(context.Context, CronRun)
	onFailure func(context.Context, CronRun, error)
}

func newCronOptions(owner leases.Owner, opts []CronOption) cronOptions {
	o := cronOptions{
		policy: scheduler.DefaultPolicy(),
		lease:  leaseOptions{ttl: DefaultTTL, owner: owner},
		atMost: leases.Forever,
		drain:  leases.Forever,
	}

	for _, opt := range opts {
		opt.applyToCron(&o)
	}

	// NoRetry is a LeaseOption, so that RunOnce can take it too.
	o.policy.NoRetry = o.lease.start.MaxAttempts == 1
	return o
}

// validate also checks the lease's options, which would otherwise fail only at the first scheduled
// time.
func (o *cronOptions) validate(name string) error {
	if o.atMost <= 0 {
		return leases.Invalidf("at-most", o.atMost, "more than 0s")
	}
	if o.drain < 0 {
		return leases.Invalidf("drain", o.drain, "0s or more")
	}
	if err := o.policy.Validate(); err != nil {
		return err
	}
	if err := o.lease.validateRenewals(); err != nil {
		return err
	}

	req := o.lease.newRequest(name)
	return req.Validate()
}

// WithRetries retries a failed run up to n times, counted over all replicas. n is from 0 (the
// default) to 1000.
func WithRetries(n int) CronOption {
	return cronOption(func(o *cronOptions) { o.policy.Retries = n })
}

// WithRetryDelay sets the delay after the first failure, which then doubles. It must be positive, and
// the default is one minute. The delays are shortened to fit before the next scheduled time.
func WithRetryDelay(d time.Duration) CronOption {
	return cronOption(func(o *cronOptions) { o.policy.RetryDelay = d })
}

// WithCatchUp makes a job that has fallen behind run up to n earlier scheduled times, in order, before
// the latest one. That includes the retry of an interrupted run. n is from 0 (the default) to 1000.
func WithCatchUp(n int) CronOption {
	return cronOption(func(o *cronOptions) { o.policy.CatchUp = n })
}

// WithStartDelay starts d after each scheduled time, so that replicas without the delay are
// preferred. It waits for at most half of the interval until the next time.
func WithStartDelay(d time.Duration) CronOption {
	return cronOption(func(o *cronOptions) { o.policy.StartDelay = d })
}

// WithAtMost gives the function's context a deadline d after its start. An error after that counts as
// a failure. d must be positive. By default, there is no limit.
func WithAtMost(d time.Duration) CronOption {
	return cronOption(func(o *cronOptions) { o.atMost = d })
}

// WithDrain interrupts a function that is still running d after the context of Cron has ended. With
// 0, it does so at once. By default, there is no limit.
func WithDrain(d time.Duration) CronOption {
	return cronOption(func(o *cronOptions) { o.drain = d })
}

// OnSuccess calls f after each run that this replica completes.
//
// A job's callbacks run one at a time, without the lease, and possibly during its next run. Their
// context ends after 30s. A panic in one is logged.
func OnSuccess(f func(context.Context, CronRun)) CronOption {
	return cronOption(func(o *cronOptions) { o.onSuccess = f })
}

// OnFailure calls f when a time is given up or missed, in the manner of [OnSuccess]. One replica
// calls it, or several if the cluster is unreachable. That need not be the one that ran the job, so
// the error has only the text of the function's error. The run's Outcome is [runs.Failed],
// [runs.Interrupted] or [runs.Missed].
//
// A time that has not started after 10 minutes counts as missed, although it may still run. After a
// long backlog, f is called for about the last 14 times.
func OnFailure(f func(context.Context, CronRun, error)) CronOption {
	return cronOption(func(o *cronOptions) { o.onFailure = f })
}
