package runcmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// coordd run --schedule is for a command that something else, such as cron or Kubernetes, starts at
// every site. Each call derives its key (see once.go) from the schedule's latest time, so the sites
// agree on the key, and one of them completes it. The others wait, in case that one fails.

// lateWait limits how many calls can pile up behind a long run or an outage, if calls are more
// frequent than the schedule. A call within lateWait after a scheduled time waits until the next
// time. A later call waits for at most lateWait.
const lateWait = 5 * time.Minute

// scheduleFlag holds --schedule.
type scheduleFlag struct {
	*runs.Schedule // nil without the flag
	expr           string
	startedAt      time.Time // when this call started, which determines its scheduled time
}

func (f *scheduleFlag) String() string { return f.expr }
func (f *scheduleFlag) Type() string   { return "string" }

// Set refuses a second flag, which would silently replace the times of the first. A flag may replace
// the value from the environment variable.
func (f *scheduleFlag) Set(expr string) error {
	if f.expr != "" && f.expr != os.Getenv(cli.EnvName("schedule")) {
		return fmt.Errorf("it is given twice; write --schedule %s", cli.ShellQuote(f.expr+"; "+expr))
	}

	f.expr = expr
	return nil
}

// applySchedule derives the key and the default of --wait from --schedule, for a start at now.
func (o *runOptions) applySchedule(now time.Time, given func(flag string) bool) error {
	if !given("schedule") {
		return nil
	}
	if given("once") || o.elect {
		return cli.Usagef("--schedule chooses the key and runs it once; remove --once and --elect")
	}

	var err error
	o.schedule.Schedule, err = runs.ParseSchedule(o.schedule.expr)
	if err != nil {
		return err
	}

	o.schedule.startedAt = now
	o.once.key = runs.ScheduledKey(o.schedule.Due(now))
	if !given("wait") {
		o.wait = cli.WaitFlag(max(defaultWait(o.schedule.Schedule, now), o.conn.Timeout))
	}
	return nil
}

// defaultWait returns how long a call at now stands by, in case the holder or the cluster fails.
func defaultWait(s *runs.Schedule, now time.Time) time.Duration {
	due := s.Due(now)
	wait := s.Next(due).Sub(now).Round(time.Second)
	if now.Sub(due) > lateWait {
		return min(wait, lateWait)
	}
	return wait
}

// runScheduled records the schedule and then runs the key. Both count towards --wait.
func (j *job) runScheduled(ctx context.Context, c *client.Client) error {
	j.waitEnd = time.Now().Add(time.Duration(j.wait))
	limited, cancel := j.withWait(ctx)
	defer cancel()

	if err := j.connectEarly(limited, c, min(cli.ProbeInterval, j.conn.Timeout/2)); err != nil {
		return err
	}

	var listed runs.Job
	err := j.callBeforeStart(limited, func(ctx context.Context) (err error) {
		j.once.key, listed, err = clienthook.Of(c).DueKey(ctx, j.name, j.schedule.Schedule, j.schedule.startedAt)
		return err
	})
	if err != nil {
		return err
	}

	for _, warning := range listed.Warnings {
		j.warnf("%s", warning)
	}

	// A new job does not run the times from before its schedule was recorded.
	if j.once.key == "" {
		first := runs.ScheduledKey(listed.NextDue)
		j.infof("run %s: skipped: its first time is %s", j.name, first)
		return j.once.failIfManual(j.name, "its first time is "+first+"; use --once to run an earlier one")
	}

	j.wait = cli.WaitFlag(max(time.Until(j.waitEnd).Round(time.Second), 0))
	return j.term(ctx, c).err
}

// findZone returns the job's time zone. If --once repeats a scheduled time, only the cluster knows the schedule.
func (j *job) findZone(ctx context.Context, c *client.Client) (*time.Location, error) {
	if j.schedule.Schedule != nil {
		return j.schedule.Location(), nil
	}
	if runs.ScheduledTime(j.once.key).IsZero() {
		return time.UTC, nil
	}

	records, err := c.Runs()
	if err != nil {
		return nil, err
	}

	var listed runs.JobDetails
	err = j.callBeforeStart(ctx, func(ctx context.Context) error {
		return cli.Retry(ctx, j.conn.Timeout, "--timeout", func(ctx context.Context) (err error) {
			listed, err = records.GetJob(ctx, j.name)
			return err
		})
	})
	if err != nil && !errors.Is(err, leases.ErrInvalid) { // a new job is not listed
		return nil, err
	}
	return listed.Location()
}

// warnIfScheduled warns if a run without a key uses the name of a scheduled job. Such a run does not need the arbiter,
// so the check runs in the background until stop is called, and its errors are ignored.
func (j *job) warnIfScheduled(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithTimeout(ctx, j.conn.Timeout)
	var check sync.WaitGroup
	backend, hasRuns := j.backend.(interface{ Runs() runs.Backend })
	if hasRuns && j.once.key == "" {
		check.Go(func() {
			listed, err := backend.Runs().GetJob(ctx, j.name)
			if err != nil || listed.Schedule == "" {
				return
			}
			j.warnf("run %s: this job has the schedule %q, and a run without a key is not recorded, so its work "+
				"may be repeated; use coordd job trigger or --schedule", j.name, listed.Schedule)
		})
	}

	return func() {
		cancel()
		check.Wait()
	}
}

// callBeforeStart makes a call that retries until ctx ends. It reports delays, and ends at a signal.
func (j *job) callBeforeStart(ctx context.Context, call func(context.Context) error) error {
	sig, err := j.interruptible(ctx, func(ctx context.Context) error {
		return reportIfSlow(ctx, call, func(err error) { j.infof("run %s: %s; retrying", j.name, errs.OneLine(err)) })
	})
	if sig != 0 {
		return j.interruptedBeforeStart(sig)
	}
	if err != nil {
		return fmt.Errorf("run %s: %w", j.name, err)
	}
	return nil
}
