package runcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/supervisor"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases/runs"
)

// A lease keeps two runs from overlapping, but not from repeating each other's work. A run can
// therefore have a key, such as a date, which --once or a schedule supplies. Under the lease, the
// job records in the cluster that an attempt at the key starts, and later its result. A completed
// key is skipped. An attempt without a result counts as interrupted, and may be retried.

// interruptionTimeout limits the request of recordInterruption.
const interruptionTimeout = 3 * time.Second

// duplicateSignal is how long further signals count as copies of the first. Programs such as timeout
// signal both this process and its group.
const duplicateSignal = 500 * time.Millisecond

// onceFlags holds --once and its related flags.
type onceFlags struct {
	key        string // empty if every run executes the command
	noRetry    bool
	keepOutput bool

	kubernetesJob string       // see failIfManual
	trigger       runs.Trigger // the request of coordd job trigger that coordd cron runs the key for, if any
}

func (f *onceFlags) register(fs *pflag.FlagSet) {
	fs.StringVar(&f.key, "once", "", "skip the command if this `key`, such as a date, is recorded as completed")
	fs.BoolVar(&f.noRetry, "no-retry", false, "with --once, exit 73 if an earlier attempt failed or was interrupted")
	fs.BoolVar(&f.keepOutput, "keep-output", false, "store the last 4 KiB of a failed attempt's output in the cluster")
	fs.StringVar(&f.kubernetesJob,
		"kubernetes-job", "", "`name` of this pod's Job; one created by hand exits 73 if its key is completed")
}

func (f *onceFlags) validate(elect bool, given func(flag string) bool) error {
	switch {
	case !given("once") && !given("schedule") && f.noRetry:
		return cli.Usagef("--no-retry requires --once or --schedule")
	case !given("once") && !given("schedule") && f.keepOutput:
		return cli.Usagef("--keep-output requires --once or --schedule")
	case !given("once"):
		return nil
	case strings.HasPrefix(f.key, "-"): // as in --once $UNSET -- COMMAND
		return cli.Usagef("invalid --once %q: want a key that does not start with -; check that its variable is set",
			f.key)
	case elect:
		return cli.Usagef("--once and --elect are mutually exclusive; use --wait forever to wait for the holder")
	}
	return runs.ValidateKey(f.key) // an unset shell variable must not turn the check off
}

func (f *onceFlags) startOptions() runs.StartOptions {
	var o runs.StartOptions
	if f.noRetry {
		o.MaxAttempts = 1
	}
	return o
}

// checkBeforeRestore reports whether the key is completed, and fails if the job is paused. In both cases the
// directory must stay as it is. startRun makes the decision that counts.
func (j *job) checkBeforeRestore(c *client.Client, lease *client.Lease) (isCompleted bool, err error) {
	if j.once.key == "" || j.dir.path == "" {
		return false, nil
	}

	ctx, cancel := j.withWait(lease.Context())
	defer cancel()

	var r runs.Run
	err = j.callBeforeStart(ctx, func(ctx context.Context) (err error) {
		r, err = clienthook.Of(c).GetRun(ctx, j.name, j.once.key)
		return err
	})
	if err != nil {
		return false, err
	}
	if r.Outcome != runs.Completed {
		return false, nil
	}

	j.reportSkipped(r)
	return true, nil
}

// reportSkipped prints the record that makes this run unnecessary.
func (j *job) reportSkipped(r runs.Run) {
	j.infof("run %s: skipped: %v", j.name, r)
}

// skipError returns the error for a key that is completed, which is usually nil.
func (j *job) skipError() error {
	return j.once.failIfManual(j.name,
		fmt.Sprintf("its key is completed; to repeat the work, run coordd job clear %s %s",
			cli.ShellQuote(j.name), cli.ShellQuote(j.once.key)))
}

// failIfManual fails a skipped Job that was created by hand, because its success would suggest that it ran.
func (f *onceFlags) failIfManual(lease, reason string) error {
	if f.kubernetesJob == "" || isFromCronJob(f.kubernetesJob, time.Now()) {
		return nil
	}
	return cli.Exit(cli.ExitNotRetried,
		fmt.Errorf("run %s: Job %s did not run, because %s", lease, f.kubernetesJob, reason))
}

// isFromCronJob reports whether a Job's name ends with a recent time in minutes since 1970, as those
// from the CronJob controller do. A pod has no other sign of its Job's origin.
func isFromCronJob(name string, now time.Time) bool {
	suffix := name[strings.LastIndex(name, "-")+1:]
	minutes, err := strconv.ParseInt(suffix, 10, 32)
	if err != nil {
		return false
	}

	const year = 365 * 24 * time.Hour
	scheduled := time.Unix(60*minutes, 0)
	return now.Sub(scheduled).Abs() < year
}

// startRun records the start of an attempt, and reports whether to execute the command.
func (j *job) startRun(c *client.Client, lease *client.Lease) (execute bool, err error) {
	if j.once.key == "" {
		return true, nil
	}

	ctx, cancel := j.withWait(lease.Context())
	defer cancel()

	j.zone, err = j.findZone(ctx, c)
	if err != nil {
		return false, err
	}

	err = j.callBeforeStart(ctx, func(ctx context.Context) (err error) {
		if j.startAttempt != nil {
			j.attempt, execute, err = j.startAttempt(ctx, c, lease)
		} else {
			j.attempt, execute, err = clienthook.Of(c).StartRun(ctx, lease, j.once.key, j.once.startOptions())
		}
		return err
	})

	// A request that failed may still have recorded an attempt, whose command will not run.
	clienthook.Of(c).AbandonRun(ctx, lease, j.once.key, err)

	if errors.Is(err, runs.ErrNotRetried) {
		if j.attempt.Outcome.Final() && j.schedule.Schedule != nil {
			j.reportSkipped(j.attempt) // an operator has decided that the key is not to run
			return execute, nil
		}
		return false, cli.Exit(cli.ExitNotRetried, fmt.Errorf("%w; check its effects, then run coordd job clear %s %s",
			err, cli.ShellQuote(j.name), cli.ShellQuote(j.once.key)))
	}
	if err != nil {
		return false, err
	}

	switch {
	case !execute:
		j.reportSkipped(j.attempt)
	case j.attempt.Previous != "" && j.attempt.Attempt > 1:
		j.infof("run %s: retrying key %q: attempt %d was recorded as %s", j.name, j.once.key, j.attempt.Attempt-1,
			j.attempt.Previous)
	}
	return execute, nil
}

// onceEnv returns the variables that describe the attempt to the command.
func (j *job) onceEnv() []string {
	if j.once.key == "" {
		return nil
	}
	return runEnv(j.attempt, j.once.trigger.At, j.zone)
}

// runEnv returns the variables that describe r. If its key is not a time, triggered stands for one unless it is zero.
func runEnv(r runs.Run, triggered time.Time, zone *time.Location) []string {
	env := []string{
		"COORDD_RUN_KEY=" + r.Key,
		"COORDD_RUN_ATTEMPT=" + strconv.FormatUint(uint64(r.Attempt), 10),
		"COORDD_RUN_PREVIOUS=" + string(r.Previous),
	}
	if at := cmp.Or(runs.ScheduledTime(r.Key), triggered); !at.IsZero() { // also when --once repeats a missed time
		env = append(env, "COORDD_SCHEDULED_TIME="+at.In(zone).Format(time.RFC3339))
	}
	return env
}

// saveAndFinish saves the final state, records the command's result and closes s. A command that was stopped or killed
// is interrupted, even if it exited with 0, because it may have done any part of its work.
func (j *job) saveAndFinish(c *client.Client, lease *client.Lease, s *saver, r supervisor.Result) (outcome, error) {
	defer s.close()

	code, reason := j.classify(r)
	stoppedOnRequest := j.signaled && !r.TimedOut
	crashed := r.Status.Signaled() && !r.SupervisorKilled && !j.stopping

	// The first matching case applies. Each one saves before it records anything.
	switch {
	case j.signaled && code == 0:
		saveErr := j.saveBriefly(s)
		return interrupted, errors.Join(saveErr, j.notCompleted("a signal asked the command to stop; run it again"))

	case r.Lost, stoppedOnRequest: // not the command's fault, so no failure is recorded
		return interrupted, j.saveBriefly(s)

	case r.TimedOut, crashed:
		saveErr := j.saveBriefly(s)
		recordErr := j.recordCrash(c, lease, reason)
		return interrupted, errors.Join(saveErr, recordErr)

	case r.SupervisorKilled, r.Status.Signaled(): // as when a service manager ends a drain
		saveErr := j.saveBriefly(s)
		j.recordInterruption(c, lease, reason)
		return interrupted, saveErr

	case code != 0:
		saveErr := j.saveBriefly(s)
		recordErr := j.recordResult(c, lease, j.failure(code, reason))
		return failed, errors.Join(saveErr, recordErr)

	case r.CutShort:
		saveErr := j.saveBriefly(s)
		incomplete := j.notCompleted("some of its processes had not finished")
		recordErr := j.recordCrash(c, lease, "processes outlived the command, and were terminated")
		return interrupted, errors.Join(saveErr, incomplete, recordErr)

	case j.once.key == "":
		return completed, j.saveBriefly(s)
	}
	return j.completeKey(c, lease, s)
}

// completeKey saves the final state and records the key as completed. If the save fails, it also pauses the job,
// because the next key would start from older state. Leaving the key open would repeat its work at every retry.
func (j *job) completeKey(c *client.Client, lease *client.Lease, s *saver) (outcome, error) {
	saveErr := j.saveWhileHeld(lease, s)
	if saveErr != nil && lease.Err() != nil {
		// Treat this like a crash. A pause would stop the site that has taken over.
		return interrupted, errors.Join(j.notSaved(saveErr), j.notCompleted("its lease was lost before the save"))
	}

	var result runs.Result
	if saveErr != nil {
		result.Pause = j.pauseReason(saveErr)
	}
	if err := j.recordResult(c, lease, result); err != nil {
		return interrupted, errors.Join(j.notSaved(saveErr), err)
	}
	return completed, runs.Pause{Lease: j.name, Reason: result.Pause}.Err()
}

// pauseReason tells an operator where the only copy of the state is.
func (j *job) pauseReason(saveErr error) string {
	host, _ := os.Hostname()
	cause, _ := errs.Split(saveErr)
	reason := fmt.Sprintf("key %q ran, but its final state in %s on %s is not saved: %s",
		j.once.key, j.dir.absPath, host, cause)
	return strings.ToValidUTF8(reason[:min(len(reason), runs.MaxReason)], "") // a file name can have any bytes
}

// failure returns the result to record for a failed attempt.
func (j *job) failure(code int, reason string) runs.Result {
	return runs.Result{Failed: true, ExitCode: uint8(code), Reason: reason, Output: j.tail.String()}
}

// recordCrash records an interruption that the command has caused, which counts as a failure.
func (j *job) recordCrash(c *client.Client, lease *client.Lease, reason string) error {
	result := runs.Result{Failed: true, Interrupted: true, Reason: reason, Output: j.tail.String()}
	return j.recordResult(c, lease, result)
}

// recordInterruption tries briefly to store why an attempt has no result. Only operators read that.
func (j *job) recordInterruption(c *client.Client, lease *client.Lease, reason string) {
	if j.once.key == "" {
		return
	}

	ctx, cancel := context.WithTimeout(lease.Context(), interruptionTimeout)
	defer cancel()

	result := runs.Result{Interrupted: true, Reason: reason, Output: j.tail.String()}
	_, _ = clienthook.Of(c).FinishRun(ctx, lease, j.attempt, result)
}

// notCompleted returns the error for a command that exited with 0 too early, or nil without --once.
func (j *job) notCompleted(reason string) error {
	if j.once.key == "" {
		return nil
	}
	return fmt.Errorf("run %s: key %q is not completed, because %s", j.name, j.once.key, reason)
}

// recordResult stores the result of the current attempt, if there is a key. It has no time limit,
// because without the record a completed key would run again. It continues after the lease is lost,
// since the result is accepted until a later attempt starts. Only a repeated signal ends it.
func (j *job) recordResult(c *client.Client, lease *client.Lease, result runs.Result) error {
	if j.once.key == "" {
		return nil
	}

	key := j.once.key
	stopWarning := context.AfterFunc(lease.Context(), func() {
		j.warnf("run %s: lease lost; still trying to record the result, unless another run starts key %q first",
			j.name, key)
	})
	defer stopWarning()

	record := func(ctx context.Context) error {
		_, err := clienthook.Of(c).FinishRun(ctx, lease, j.attempt, result)
		return err
	}

	reportDelay := func(err error) {
		j.warnf("run %s: %s; keeping the lease and retrying until it is recorded", j.name, errs.OneLine(err))
	}

	warning := fmt.Sprintf("recording the result first; repeat the signal to give up, and key %q may run again", key)
	err := j.untilRepeatedSignal(context.Background(), warning, func(ctx context.Context) error {
		return reportIfSlow(ctx, record, reportDelay)
	})
	if err != nil {
		return fmt.Errorf("run %s: the result may not be recorded, so the next run of this key may be a retry: %w",
			j.name, err)
	}
	return nil
}

// untilRepeatedSignal runs do. At a termination signal it prints the warning, and at another it cancels do.
func (j *job) untilRepeatedSignal(ctx context.Context, warning string, do func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	done := make(chan error, 1)
	go func() { done <- do(ctx) }()
	for {
		select {
		case err := <-done:
			return err
		case sig := <-j.signals:
			switch {
			case sig == unix.SIGTSTP:
				stopSelf()
			case !cli.IsTermination(sig): // there is no command left to forward it to
			case j.firstSignal.IsZero():
				j.firstSignal = time.Now()
				j.stopOn(sig.(unix.Signal))
				j.warnf("run %s: %s", j.name, warning)
			case time.Since(j.firstSignal) > duplicateSignal:
				cancel(&cli.SignalError{Signal: sig.(unix.Signal)})
			}
		}
	}
}

// reportIfSlow runs call, which must be idempotent and retry until its context ends. If that takes
// longer than an election or a request to a slow arbiter, it reports the reason once and calls it again.
func reportIfSlow(ctx context.Context, call func(context.Context) error, report func(error)) error {
	const slow = 3 * cli.ProbeInterval
	first, cancel := context.WithTimeoutCause(ctx, slow, fmt.Errorf("tried for %v", slow))
	defer cancel()

	err := call(first)
	if err == nil || first.Err() == nil || ctx.Err() != nil {
		return err
	}

	report(err)
	return call(ctx)
}
