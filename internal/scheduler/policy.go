package scheduler

import (
	"cmp"
	"time"

	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const (
	maxCatchUp     = 1000
	maxRetries     = 1000
	maxHookTimeout = time.Hour

	// baseAttempts limits the attempts at a key without Retries. An attempt that is interrupted, as
	// when its host crashes, is retried anyway, but the work itself may be what brings down its hosts.
	baseAttempts = 5
)

// Policy says when a job's scheduled times start, and how often they are retried. Each field is the
// flag of coordd cron with the same name.
//
// Every site runs its own scheduler for the job. The limits on attempts hold for all sites together,
// because the cluster counts the attempts at each time in its record.
type Policy struct {
	// StartDelay is the wait after each scheduled time. It makes this site a standby for one with a
	// shorter delay.
	StartDelay time.Duration
	// CatchUp is the number of missed times to run before the latest one.
	CatchUp int
	// Retries is how often a key is retried after failures.
	Retries int
	// NoRetry allows one attempt, even if that is interrupted.
	NoRetry bool
	// RetryDelay is the wait after the first failed attempt. It then doubles.
	RetryDelay time.Duration
	// HookTimeout limits each call of a Hook, which must enforce it.
	HookTimeout time.Duration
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
	case p.HookTimeout <= 0 || p.HookTimeout > maxHookTimeout:
		return leases.Invalidf("hook-timeout", p.HookTimeout, "more than 0s, and at most 1h")
	}
	return nil
}

// startOptions returns the limits that the cluster enforces for all sites. An attempt that was
// stopped from outside counts towards MaxAttempts, but not towards MaxFailures.
func (p Policy) startOptions() runs.StartOptions {
	if p.NoRetry {
		return runs.StartOptions{MaxAttempts: 1, MaxFailures: 1}
	}
	return runs.StartOptions{MaxAttempts: uint32(baseAttempts + p.Retries), MaxFailures: uint32(1 + p.Retries)}
}

// retryDelay returns the wait after an attempt. It depends only on the record, so it is the same at
// every site. An attempt that was stopped from outside needs no wait.
func (p Policy) retryDelay(s *runs.Schedule, attempt runs.Run) time.Duration {
	if !attempt.CountsAsFailure() {
		return 0
	}

	// All delays together must fit into one interval, because the next time may replace this one.
	at := cmp.Or(runs.ScheduledTime(attempt.Key), attempt.StartedAt)
	limit := interval(s, at) / time.Duration(1+p.Retries)

	earlierFailures := int(max(attempt.Failures, 1) - 1)
	return retry.Exponential(earlierFailures, p.RetryDelay, limit)
}

// oldestDue returns the first scheduled time after the given one that may still run at now. Of the
// times that have come, those are the latest and the CatchUp before it. It ignores StartDelay, or a
// standby would run the times that the preferred site has dropped.
//
// For an hourly job at 05:30, with after at 01:00, that is 05:00 without CatchUp, and 03:00 with a
// CatchUp of 2. With after at 05:00, it is 06:00.
func (p Policy) oldestDue(s *runs.Schedule, after, now time.Time) time.Time {
	// Step back over the latest time, and over those to catch up on.
	before := now
	for range p.CatchUp + 1 {
		before = s.Latest(before).Add(-resolution)
		if !before.After(after) {
			break
		}
	}

	return s.Next(latest(after, before, now.Add(-maxAge)))
}
