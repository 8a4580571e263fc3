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
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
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
				return cli.Usagef("cron needs a NAME, a quoted SCHEDULE, -- and a COMMAND, " +
					"as in coordd cron billing '0 2 * * *' -- ./bill")
			}
			name, argv := args[0], args[2:]
			o.schedule.expr = args[1]
			given := func(flag string) bool { return flag == "schedule" || cmd.Flags().Changed(flag) }
			if err := cmp.Or(o.validate(name, given), p.validate()); err != nil {
				return err
			}
			p.schedule = o.schedule.Schedule
			s := &scheduler{job: job{runOptions: o, name: name, argv: argv, stderr: cli.QueueStderr(cmd)}, plan: p}
			s.startAttempt = s.startWithinLimits
			return s.run(cmd.Context(), s.loop)
		},
	}
	fs, shared := cmd.Flags(), pflag.NewFlagSet("run", pflag.ContinueOnError)
	fs.DurationVar(&p.startDelay, "start-delay", 0,
		"start this long after each time, so that another site is preferred")
	fs.IntVar(&p.catchUp, "catch-up", 3, "how many missed times to run before the latest one")
	fs.Uint32Var(&p.maxAttempts, "max-attempts", 5, "give up on a time after this many attempts at all sites")
	fs.DurationVar(&p.retryDelay, "retry-delay", time.Minute, "delay after the first failed attempt; it then doubles")
	cli.EndFlagSection(fs, "Flags")
	o.register(shared)
	shared.SortFlags = false
	shared.VisitAll(func(f *pflag.Flag) {
		if !slices.Contains([]string{"wait", "elect", "once", "schedule", "no-retry", "at-least", "held-exit"},
			f.Name) {
			fs.AddFlag(f)
		}
	})
	return cmd
}

// scheduler runs a job at each scheduled time.
type scheduler struct {
	job
	plan    plan
	staleAt clock.Instant // when the plan's choice of the key is too old to act on
	blocked bool          // the last result of the check in refusesAllKeys
}

// loop follows the plan until a signal or a permanent error.
func (s *scheduler) loop(ctx context.Context, c *client.Client) error {
	start := clock.System().Now()
	if err := s.connectEarly(ctx, c, cli.ProbeInterval); err != nil && !s.stopping {
		return err
	}
	var announced time.Time
	for lastWarning := ""; !s.stopping; {
		warn := func(warning string) {
			if warning != "" && warning != lastWarning {
				s.warnf("%s", warning)
			}
			lastWarning = warning
		}
		var listed runs.Job
		err := s.callBeforeStart(ctx, func(ctx context.Context) (err error) {
			listed, err = c.SetSchedule(ctx, s.name, s.schedule.Schedule)
			return err
		})
		if err == nil { // a cluster that fills up later would refuse the first run as a new client
			err = s.connectEarly(ctx, c, s.conn.Timeout)
		}
		if s.stopping {
			break
		} else if errors.Is(err, leases.ErrDenied) && !announced.IsZero() { // the policy has allowed this job
			warn(cli.OneLine(err) + "; retrying")
			s.sleepUntil(time.Now().Add(deniedInterval))
			continue
		} else if err != nil {
			return err
		}
		now := time.Now()
		warn(cmp.Or(listed.Warning(), clockWarning(listed, now)))
		s.plan.observe(listed, now, clock.System().Now().Sub(start))
		due, at := s.plan.next(now)
		if !due.Equal(announced) {
			announced = due
			s.infof("cron %s: next is key %q, in %v",
				s.name, runs.ScheduledKey(due), max(at.Sub(now), 0).Round(time.Second))
		}
		if retryAt := now.Add(connectInterval); !s.connected && at.After(retryAt) {
			s.sleepUntil(retryAt)
		} else if at.After(now) {
			s.sleepUntil(at)
		} else if err := s.runDue(ctx, c, due, listed.Due(s.schedule.Schedule, due)); err != nil {
			return err
		}
	}
	s.infof("cron %s: stopped by a signal", s.name)
	return s.routineExit(0, nil)
}

// clockWarning returns a warning if this host's clock, which shows now, differs from the cluster's.
func clockWarning(listed runs.Job, now time.Time) string {
	ahead := now.Sub(listed.Now)
	if listed.Now.IsZero() || ahead.Abs() <= runs.MaxSkew {
		return ""
	}
	return fmt.Sprintf("this host's clock is about %s the cluster's, and a time starts only when both reach it; "+
		"check the clocks", runs.DescribeOffset(ahead.Round(time.Minute)))
}

// connectInterval is how often an idle scheduler calls connectEarly until that succeeds.
const connectInterval = time.Minute

// deniedInterval is how often a scheduler asks again while a changed policy denies its job.
const deniedInterval = 5 * time.Second

// sleepUntil waits for the wall clock, which it rereads in case that is set, or for a signal.
func (s *scheduler) sleepUntil(at time.Time) {
	for !s.stopping && time.Until(at) > 0 {
		s.stopOn(s.idle(clock.System().Now().Add(min(time.Until(at), time.Second)), nil))
	}
}

// runDue makes one attempt at a scheduled time. The key is that time, or the time of another schedule that
// it stands for. runDue returns an error if the loop must end with it.
func (s *scheduler) runDue(ctx context.Context, c *client.Client, due, key time.Time) error {
	// The wait ends at the next time, so that the plan can drop this one.
	wait := max(time.Until(s.schedule.Next(time.Now())).Round(time.Second), s.conn.Timeout)
	s.once.key, s.attempt, s.wait = runs.ScheduledKey(key), runs.Run{}, cli.WaitFlag(wait)
	s.staleAt = clock.System().Now().Add(wait + runs.MinRetention)
	t := s.term(ctx, c)
	switch code := cli.ExitCode(t.err); {
	case t.outcome == completed, t.outcome == skipped:
		s.plan.finish(due)
		if t.outcome == completed && code == cli.ExitUnsaved {
			s.warnf("cron %s: completed key %q with an error: %s",
				s.name, s.once.key, cli.OneLine(t.err))
		} else if t.outcome == completed {
			s.infof("cron %s: completed key %q", s.name, s.once.key)
		}
	case s.stopping && (t.outcome == failed || t.outcome == interrupted),
		t.outcome == notStarted && code == cli.ExitUsage && !s.accepted.Load():
		return t.err
	case code == 128+int(unix.SIGPIPE) && isBrokenPipe(os.Stdout):
		return t.err // every attempt would end the same way
	case t.outcome == held:
		s.infof("cron %s: key %q is still waiting for the lease; see coordd lease get %[1]s", s.name, s.once.key)
		s.plan.fail(due, 0, time.Now())
	case errs.IsAny(t.err, runs.ErrRecordsLost, errKeyRefused):
		s.warnf("cron %s: cannot start key %q: %s", s.name, s.once.key, cli.OneLine(t.err))
		if s.refusesAllKeys(ctx, c, t.err) {
			s.plan.fail(due, 0, time.Now())
		} else {
			s.plan.postpone(due, time.Now())
		}
	case !s.stopping:
		next := fmt.Sprintf("giving up after %d attempts", s.attempt.Attempt)
		if delay, again := s.plan.fail(due, s.attempt.Attempt, time.Now()); again {
			next = fmt.Sprintf("retrying in %v", delay.Round(time.Millisecond))
		}
		cause := fmt.Sprintf("key %q is not completed: %s", s.once.key, cli.OneLine(t.err))
		if code == cli.ExitNotRetried && t.outcome == notStarted {
			cause = s.attempt.String()
		}
		s.warnf("cron %s: %s; %s", s.name, cause, next)
	}
	return nil
}

// refusesAllKeys reports whether err came from a loss that an operator has yet to accept. Later times would then be
// refused too, so the current one keeps its turn.
func (s *scheduler) refusesAllKeys(ctx context.Context, c *client.Client, err error) bool {
	if !errors.Is(err, runs.ErrRecordsLost) {
		return false
	}
	ctx, cancel := cli.WithTimeout(ctx, s.conn.Timeout)
	defer cancel()
	_, err = c.RecentRuns(ctx, s.name, s.once.key)
	before := s.blocked // the loss may have been accepted since the refusal
	s.blocked = err != nil
	return before || s.blocked
}

// isBrokenPipe reports whether f is a pipe that has lost its reader.
func isBrokenPipe(f *os.File) bool {
	fds := []unix.PollFd{{Fd: int32(f.Fd()), Events: unix.POLLOUT}}
	_, err := unix.Poll(fds, 0)
	return err == nil && fds[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0
}

// errKeyRefused means that the cluster rejected a key, as when the schedule changed during the wait for the lease.
var errKeyRefused = errors.New("key refused")

// startWithinLimits is Client.StartRun within the plan's limits. The lease keeps other
// schedulers from starting an attempt between the two calls.
func (s *scheduler) startWithinLimits(
	ctx context.Context, c *client.Client, lease *client.Lease,
) (runs.Run, bool, error) {
	if s.staleAt.Before(clock.System().Now()) {
		return runs.Run{}, false, errors.New("this process was suspended for too long")
	}
	run, started, err := c.StartRun(ctx, lease, s.once.key, true)
	if errors.Is(err, runs.ErrNotRetried) && run.Attempt < s.plan.maxAttempts {
		run, started, err = c.StartRun(ctx, lease, s.once.key, false)
	}
	if cli.ExitCode(err) == cli.ExitUsage {
		cause, _ := errs.Split(err)
		err = errs.Errorf(errKeyRefused, "%s", cause)
	}
	return run, started, err
}
