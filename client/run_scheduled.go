package client

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// RunScheduled handles one scheduled time and returns. It is for a program that another scheduler
// starts, such as a Kubernetes CronJob. A program that keeps running should use [Client.Cron].
//
// It calls [Client.RunOnce] with the key of the scheduled time that is due now (see [runs.Job.Due]).
// To get that time, call runs.ScheduledTime(run.Key).In(s.Location()). Call RunScheduled at every
// site, at each scheduled time or more often. It also records the schedule, so that missed times are
// reported, and logs any warnings about it. It returns [leases.ErrExhausted] if the list of jobs is
// full.
//
// Until a new job reaches its first time, it does not call f, and the run's outcome is [runs.Missed].
// See the [reference on schedules]. A time that an operator has skipped or canceled is no error
// either.
//
// [reference on schedules]: https://github.com/coordd/coordd/blob/main/docs/reference/schedules.md
func (c *Client) RunScheduled(
	ctx context.Context, name string, s *runs.Schedule, f func(context.Context, runs.Run) error, opts ...LeaseOption,
) (run runs.Run, ran bool, err error) {
	started := time.Now()
	if warning := s.ZoneWarning(started, ignoreHostZone); warning != "" {
		c.log.Warn("check the job's schedule", "lease", name, "err", warning)
	}

	key, job, err := c.hidden().DueKey(ctx, name, s, started)
	if err != nil {
		return runs.Run{}, false, err
	}

	for _, warning := range job.Warnings {
		c.log.Warn("check the job's schedule", "lease", name, "err", warning)
	}
	if key == "" { // no time is due
		return runs.MissedRun(s.Due(started)), false, nil
	}

	run, ran, err = c.RunOnce(ctx, name, key, f, opts...)
	if !ran && run.Outcome.Final() { // there is nothing left to do for this time
		return run, false, nil
	}
	return run, ran, err
}
