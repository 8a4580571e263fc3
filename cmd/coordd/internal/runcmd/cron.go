package runcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
)

// NewCron returns the cron command.
func NewCron() *cobra.Command {
	var o runOptions
	var p plan
	cmd := &cobra.Command{
		Use:   "cron NAME SCHEDULE [flags] -- COMMAND [ARGUMENT...]",
		Short: "Run a command once at each scheduled time",
		Long: `Repeats coordd run --schedule until it is stopped. Start it at every site, and each
scheduled time runs at one of them. It retries failures and catches up on missed times.

SCHEDULE is a crontab expression, in UTC unless it starts with CRON_TZ=ZONE.`,
		Example: `  coordd cron billing '0 2 * * *' -- ./bill
  coordd cron billing '0 2 * * *' --start-delay 5m -- ./bill    # at the standby site
  coordd cron report 'CRON_TZ=Europe/Berlin 0 8 * * MON' -- ./report`,
		DisableFlagsInUseLine: true,
		ValidArgsFunction:     completeRun,
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.ArgsLenAtDash() != 2 || len(args) == 2 {
				return cli.Usagef("cron needs a NAME, a quoted SCHEDULE, -- and a COMMAND, as in coordd cron billing '0 2 * * *' -- ./bill")
			}
			name, argv := args[0], args[2:]
			o.schedule.expr = args[1]
			given := func(flag string) bool { return flag == "schedule" || cmd.Flags().Changed(flag) }
			if err := cmp.Or(o.validate(name, given), p.validate()); err != nil {
				return err
			}
			p.schedule = o.schedule.Schedule
			j := &job{runOptions: o, name: name, argv: argv, stderr: cli.QueueStderr(cmd), plan: &p}
			return j.run(cmd.Context())
		},
	}
	fs, shared := cmd.Flags(), pflag.NewFlagSet("run", pflag.ContinueOnError)
	fs.DurationVar(&p.startDelay, "start-delay", 0, "start this long after each time, so that another site is preferred")
	fs.IntVar(&p.catchUp, "catch-up", 3, "how many missed times to run before the latest one")
	fs.Uint32Var(&p.maxAttempts, "max-attempts", 5, "give up on a time after this many attempts at all sites")
	fs.DurationVar(&p.retryDelay, "retry-delay", time.Minute, "delay after the first failed attempt; it then doubles")
	cli.EndFlagSection(fs, "Flags")
	o.register(shared)
	shared.SortFlags = false
	shared.VisitAll(func(f *pflag.Flag) {
		if !slices.Contains([]string{"wait", "elect", "once", "schedule", "no-retry", "at-least", "held-exit"}, f.Name) {
			fs.AddFlag(f)
		}
	})
	return cmd
}

// cron follows the plan until a signal or a permanent error.
func (j *job) cron(ctx context.Context, c *client.Client) error {
	start := clock.System().Now()
	var announced time.Time
	for lastWarning := ""; !j.stopping; {
		listed, err := j.setSchedule(ctx, c)
		if j.stopping {
			break
		} else if err != nil {
			return err
		}
		warning := listed.Warning()
		if warning != "" && warning != lastWarning {
			j.warnf("%s", warning)
		}
		lastWarning = warning
		now := time.Now()
		j.plan.observe(listed, now, clock.System().Now().Sub(start))
		due, at := j.plan.next(now)
		if !due.Equal(announced) {
			announced = due
			j.infof("cron %s: next is key %q, in %v", j.name, runs.ScheduledKey(due), max(at.Sub(now), 0).Round(time.Second))
		}
		if at.After(now) {
			j.sleepUntil(at)
		} else if err := j.runDue(ctx, c, due, listed.Due(j.schedule.Schedule, due)); err != nil {
			return err
		}
	}
	j.infof("cron %s: stopped by a signal", j.name)
	return j.routineExit(0, nil)
}

// sleepUntil waits for the wall clock, which it rereads in case that is set, or for a signal.
func (j *job) sleepUntil(at time.Time) {
	for !j.stopping && time.Until(at) > 0 {
		j.stopOn(j.idle(clock.System().Now().Add(min(time.Until(at), time.Second)), nil))
	}
}

// runDue makes one attempt at a scheduled time. The key is that time, or the time of another schedule that
// it stands for. runDue returns an error if the loop must end with it.
func (j *job) runDue(ctx context.Context, c *client.Client, due, key time.Time) error {
	// The wait ends at the next time, so that the plan can drop this one.
	wait := max(time.Until(j.schedule.Next(time.Now())).Round(time.Second), j.conn.Timeout)
	j.once.key, j.attempt, j.wait = runs.ScheduledKey(key), runs.Run{}, cli.WaitFlag(wait)
	j.staleAt = clock.System().Now().Add(wait + minRetention)
	t := j.term(ctx, c)
	switch code := cli.ExitCode(t.err); {
	case t.outcome == completed, t.outcome == skipped:
		j.plan.finish(due)
		if t.outcome == completed {
			j.infof("cron %s: completed key %q", j.name, j.once.key)
		}
	case j.stopping && (t.outcome == failed || t.outcome == interrupted),
		t.outcome == notStarted && (code == cli.ExitUsage || code == cli.ExitDenied):
		return t.err
	case code == 128+int(unix.SIGPIPE) && isBrokenPipe(os.Stdout):
		return t.err // every attempt would end the same way
	case t.outcome == held:
		j.infof("cron %s: key %q is still waiting for the lease; see coordd lease get %[1]s", j.name, j.once.key)
		j.plan.fail(due, 0, time.Now())
	case !j.stopping:
		next := fmt.Sprintf("giving up after %d attempts", j.attempt.Attempt)
		if delay, again := j.plan.fail(due, j.attempt.Attempt, time.Now()); again {
			next = fmt.Sprintf("retrying in %v", delay.Round(time.Millisecond))
		}
		cause := fmt.Sprintf("key %q is not completed: %s", j.once.key, cli.OneLine(t.err))
		if code == cli.ExitNotRetried && t.outcome == notStarted {
			cause = j.attempt.String()
		}
		j.warnf("cron %s: %s; %s", j.name, cause, next)
	}
	return nil
}

// isBrokenPipe reports whether f is a pipe that has lost its reader.
func isBrokenPipe(f *os.File) bool {
	fds := []unix.PollFd{{Fd: int32(f.Fd()), Events: unix.POLLOUT}}
	_, err := unix.Poll(fds, 0)
	return err == nil && fds[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0
}

// startAttempt is Client.StartRun within the plan's limits, if there is a plan. The lease keeps other
// schedulers from starting an attempt between the two calls.
func (j *job) startAttempt(ctx context.Context, c *client.Client, lease *client.Lease) (runs.Run, bool, error) {
	if j.plan == nil {
		return c.StartRun(ctx, lease, j.once.key, j.once.noRetry)
	}
	if j.staleAt.Before(clock.System().Now()) {
		return runs.Run{}, false, errors.New("this process was suspended for too long")
	}
	run, started, err := c.StartRun(ctx, lease, j.once.key, true)
	if errors.Is(err, runs.ErrNotRetried) && run.Attempt < j.plan.maxAttempts {
		return c.StartRun(ctx, lease, j.once.key, false)
	}
	return run, started, err
}
