package scheduler

import (
	"cmp"
	"time"

	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const (
	maxCatchUp = 1000
	maxRetries = 1000

	// baseAttempts limits the attempts at a key without Retries, in case the work itself brings down its hosts.
	baseAttempts = 5
)

// Policy holds a job's settings. Each field is the flag of coordd cron with the same name.
type Policy struct {
	StartDelay  time.Duration // after each scheduled time
	CatchUp     int           // missed times to run before the latest one
	Retries     int           // of a key after failures, at all sites together
	NoRetry     bool          // not even after an interruption
	RetryDelay  time.Duration // after the first failed attempt; it then doubles
	HookTimeout time.Duration // for each call of a Hook, which must enforce it
}

// DefaultPolicy returns the defaults of every kind of job.
func DefaultPolicy() Policy {
	return Policy{
		RetryDelay:  time.Minute,
		HookTimeout: 30 * time.Second,
	}
}

// Validate returns nil or a *leases.InvalidError, whose Field is the name of a flag.
func (p Policy) Validate() error {
	switch {
	case p.StartDelay < 0:
		return leases.Invalidf("start-delay", p.StartDelay, "0s or more")
	case p.CatchUp < 0 || p.CatchUp > maxCatchUp:
		return leases.Invalidf("catch-up", p.CatchUp, "from 0 to %d", maxCatchUp)
	case p.Retries < 0 || p.Retries > maxRetries:
		return leases.Invalidf("retries", p.Retries, "from 0 to %d", maxRetries)
	case p.Retries > 0 && p.NoRetry:
		return leases.Invalidf("retries", p.Retries, "0 with no-retry")
	case p.RetryDelay <= 0:
		return leases.Invalidf("retry-delay", p.RetryDelay, "more than 0s")
	case p.HookTimeout <= 0 || p.HookTimeout > time.Hour:
		return leases.Invalidf("hook-timeout", p.HookTimeout, "more than 0s, and at most 1h")
	}
	return nil
}

// startOptions returns the limits that the run record enforces for all sites.
func (p Policy) startOptions() runs.StartOptions {
	if p.NoRetry {
		return runs.StartOptions{MaxAttempts: 1, MaxFailures: 1}
	}
	return runs.StartOptions{MaxAttempts: uint32(baseAttempts + p.Retries), MaxFailures: uint32(1 + p.Retries)}
}

// retryDelay returns the wait after the attempt r. It depends only on the record, so it is the same at every site. The
// delays together fit into one interval of s.
func (p Policy) retryDelay(s *runs.Schedule, r runs.Run) time.Duration {
	if !r.CountsAsFailure() {
		return 0
	}

	at := cmp.Or(runs.ScheduledTime(r.Key), r.StartedAt)
	limit := interval(s, at) / time.Duration(1+p.Retries)
	return retry.Exponential(int(max(r.Failures, 1)-1), p.RetryDelay, limit)
}

// oldestDue returns the first time after the given one that may still run at now. It ignores StartDelay, or a standby
// would run the times that the preferred site has dropped.
func (p Policy) oldestDue(s *runs.Schedule, after, now time.Time) time.Time {
	// Step back over the latest time, and over those to catch up on.
	before := now
	for range p.CatchUp + 1 {
		before = s.Latest(before).Add(-time.Second)
		if !before.After(after) {
			break
		}
	}
	return s.Next(latest(after, before, now.Add(-maxAge)))
}
