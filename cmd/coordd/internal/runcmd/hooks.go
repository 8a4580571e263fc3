package runcmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/cmd/coordd/internal/supervisor"
	"github.com/coordd/coordd/internal/scheduler"
	"github.com/coordd/coordd/leases/runs"
)

// hookFlags holds the hooks of coordd cron: shell commands that report a job's results, for example
// to a monitor. Package scheduler decides when to call them. A hook does not run under the job's
// lease, and its failure is only logged. It learns about the run from environment variables.
type hookFlags struct {
	onFailure, onSuccess string
}

func (f *hookFlags) register(fs *pflag.FlagSet) {
	fs.StringVar(&f.onFailure, "on-failure", "", "shell `command` that one site runs when a time is given up or missed")
	fs.StringVar(&f.onSuccess, "on-success", "", "shell `command` to run after each completion")
}

// hook returns the hook that runs the command of a flag and logs its failure, or nil if the command is empty.
func (j *cronJob) hook(flag, command string) scheduler.Hook {
	if command == "" {
		return nil
	}

	return func(ctx context.Context, e scheduler.Event) {
		if ctx.Err() != nil {
			j.warnf("cron %s: stopped before %s for key %q", j.name, flag, e.Run.Key)
			return
		}
		if err := j.runHook(command, e); err != nil {
			j.warnf("cron %s: %s failed for key %q: %v", j.name, flag, e.Run.Key, err)
		}
	}
}

// runHook runs concurrently with the job. The supervisor ends all of the hook's processes at the time limit.
func (j *cronJob) runHook(command string, e scheduler.Event) error {
	shell := "/bin/sh"
	if j.entry.Shell != "" {
		shell, _ = lookPath(j.entry.Shell) // the scheduler has checked it
	}

	run := e.Run
	zone := j.schedule.Location()
	env := append(slices.Concat(os.Environ(), *j.hookEnv.Load(), runEnv(run, e.TriggeredAt, zone)),
		"COORDD_LEASE="+j.name,
		"COORDD_RUN_OUTCOME="+string(run.Outcome),
		"COORDD_RUN_EXIT_CODE="+fmt.Sprint(hookExitCode(run)),
		"COORDD_RUN_SITE="+run.Owner.Site,
		"COORDD_RUN_MESSAGE="+e.Message(j.name, zone))

	// The supervisor expects a lease's deadline. A hook has none, so it gets one beyond its limits.
	timeout := j.policy.HookTimeout
	tree, err := j.startTree(supervisor.Command{
		Path:     shell,
		Args:     []string{shell, "-c", command},
		Env:      env,
		Detach:   true,
		Limits:   supervisor.Limits{MaxRuntime: timeout, Linger: timeout, Grace: time.Second},
		Deadline: j.now().Add(2*timeout + time.Minute),
	}, nil)
	if err != nil {
		return err
	}

	result := tree.Wait()
	if result.TimedOut {
		return fmt.Errorf("it ran longer than --hook-timeout %v", timeout)
	}
	if code, reason := j.classify(result); code != 0 {
		return errors.New(reason)
	}
	return nil
}

// hookExitCode returns 0 only for a completed run, because monitors read that as a success.
func hookExitCode(r runs.Run) uint8 {
	if r.ExitCode == 0 && r.Outcome != runs.Completed {
		return 1
	}

	return r.ExitCode
}
