// Package runs defines schedules, and the records that let a job run once per key, such as a billing
// date. To run a job, use [github.com/coordd/coordd/client.Client.Cron] or
// [github.com/coordd/coordd/client.Client.RunOnce]. Both pass a [Run] to the job's function:
//
//	_, ran, err := c.RunOnce(ctx, "billing", "2026-12-25", func(ctx context.Context, run runs.Run) error {
//		if run.Previous == runs.Interrupted {
//			log.Print("an earlier attempt may have done part of the work")
//		}
//		return bill(ctx, run.Key)
//	})
//
// A job is named by its lease. Each of its keys has one record, which describes the latest attempt and
// its [Outcome]. A key that is [Completed] does not run again. The records are kept in the cluster's
// arbiter. The [guide] explains retries and retention.
//
// For a scheduled job, each scheduled time is a key. [ParseSchedule] validates a schedule and computes
// its times. [ScheduledKey] and [ScheduledTime] convert between a time and its key.
//
// [Job] summarizes a job's health, and [Controls] has an operator's calls, such as a pause. The rest of
// [Backend] is the interface between a scheduler and a node, which applications do not call.
//
// [guide]: https://github.com/coordd/coordd/blob/main/docs/guides/once.md
package runs
