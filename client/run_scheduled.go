package client

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// RunScheduled calls RunOnce with the key of the scheduled time that is due now (see
// runs.Job.Due), which runs.ScheduledTime(run.Key) returns. Call it at every site, at each
// scheduled time or more often. It also records the schedule, so that missed times are reported, and
// logs a warning if another scheduler has a different one. It returns leases.ErrExhausted if the list of
// jobs is full.
func (c *Client) RunScheduled(
	ctx context.Context, name string, s *runs.Schedule, f func(context.Context, runs.Run) error, opts ...LeaseOption,
) (run runs.Run, ran bool, err error) {
	now := time.Now()
	job, err := c.SetSchedule(ctx, name, s)
	if err != nil {
		return run, false, err
	}
	if job.Warning() != "" {
		c.log.Warn("check the job's schedule", "lease", name, "err", job.Warning())
	}
	return c.RunOnce(ctx, name, runs.ScheduledKey(job.Due(s, now)), f, opts...)
}

// SetSchedule is the first step of RunScheduled. It retries transient failures until ctx ends.
func (c *Client) SetSchedule(ctx context.Context, name string, s *runs.Schedule) (runs.Job, error) {
	b, err := c.Runs()
	if err != nil {
		return runs.Job{}, err
	}
	return withSlowRetry(ctx, c, "record the schedule", func(ctx context.Context) (runs.Job, error) {
		return b.SetSchedule(ctx, name, s)
	})
}
