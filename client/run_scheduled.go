package client

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// RunScheduled handles one scheduled time and returns. It is for a program that another scheduler starts, such as
// a Kubernetes CronJob. A program that keeps running should use [Client.Cron].
//
// It calls RunOnce with the key of the scheduled time that is due now (see runs.Job.Due), which
// runs.ScheduledTime(run.Key).In(s.Location()) returns. Call it at every site, at each scheduled time or more often.
// It also records the schedule, so that missed times are reported, and logs any warnings about it. It returns
// leases.ErrExhausted if the list of jobs is full.
//
// Until a new job reaches its first time, it does not call f, and the run's outcome is runs.Missed. See
// docs/reference/schedules.md. A time that an operator has skipped or canceled is no error either.
func (c *Client) RunScheduled(
	ctx context.Context, name string, s *runs.Schedule, f func(context.Context, runs.Run) error, opts ...LeaseOption,
) (run runs.Run, ran bool, err error) {
	started := time.Now()
	if warning := s.ZoneWarning(started, false); warning != "" {
		c.log.Warn("check the job's schedule", "lease", name, "err", warning)
	}

	key, job, err := c.DueKey(ctx, name, s, started)
	if err != nil {
		return run, false, err
	}

	for _, warning := range job.Warnings {
		c.log.Warn("check the job's schedule", "lease", name, "err", warning)
	}
	if key == "" {
		return runs.MissedRun(s.Due(started)), false, nil
	}
	if run, ran, err = c.RunOnce(ctx, name, key, f, opts...); !ran && run.Outcome.Final() {
		err = nil
	}
	return run, ran, err
}

// DueKey is the first step of RunScheduled. It records the schedule, and returns the key that was due at
// started, or "" (see runs.Job.Key). If this host's clock is ahead, it waits here, because waiting under the lease
// would block the other schedulers. It retries transient failures until ctx ends.
func (c *Client) DueKey(
	ctx context.Context, name string, s *runs.Schedule, started time.Time,
) (key string, _ runs.Job, _ error) {
	req := runs.ScheduleRequest{Lease: name, Schedule: s}
	job, err := c.setSchedule(ctx, req, started, func(job runs.Job) (err error) {
		key, err = job.Key(s, started, started.Add(time.Since(started))) // the clock may have been set since
		return err
	})
	return key, job, err
}

// SetSchedule records a job's schedule for a scheduler that has waited for each of its times since started, and
// returns the job. Such a scheduler must also call runs.Backend.Heartbeat. SetSchedule retries
// transient failures until ctx ends.
func (c *Client) SetSchedule(ctx context.Context, name string, s *runs.Schedule, started time.Time) (runs.Job, error) {
	req := runs.ScheduleRequest{Lease: name, Schedule: s, Continuous: true}
	return c.setSchedule(ctx, req, started, func(runs.Job) error { return nil })
}

func (c *Client) setSchedule(
	ctx context.Context, req runs.ScheduleRequest, started time.Time, check func(runs.Job) error,
) (runs.Job, error) {
	b, err := c.Runs()
	if err != nil {
		return runs.Job{}, err
	}
	return withSlowRetry(ctx, c, "record the schedule", func(ctx context.Context) (runs.Job, error) {
		req.Waited = time.Since(started)
		req.Site = c.owner.Site
		job, err := b.SetSchedule(ctx, req)
		if err == nil {
			err = check(job)
		}
		return job, err
	})
}
