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

	key, job, err := c.hidden().DueKey(ctx, name, s, started)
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
