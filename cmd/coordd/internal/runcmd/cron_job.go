package runcmd

import (
	"cmp"
	"context"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/scheduler"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
)

// cronJob is one job of coordd cron. It connects package scheduler, which decides which key (a
// scheduled time or a trigger) to run and when, with job, which runs the command under the lease.
// It does so by implementing scheduler.Worker. The scheduler waits and calls the cluster through
// that interface, which lets the job handle signals meanwhile.
type cronJob struct {
	job
	policy  scheduler.Policy
	hooks   hookFlags
	group   *scheduler.Group // the jobs of a file share one; otherwise loop starts it
	started time.Time        // when this process took on the job; if zero, loop sets it

	client    *client.Client
	scheduler *scheduler.Scheduler     // keeps its place in the schedule if loop is called again
	hookEnv   atomic.Pointer[[]string] // a copy of connEnv for the hooks' goroutine
}

// loop schedules the job until a signal or a permanent error.
func (j *cronJob) loop(ctx context.Context, c *client.Client) error {
	j.client = c
	j.started = cmp.Or(j.started, time.Now())
	if err := j.connectEarly(ctx, c, cli.ProbeInterval); err != nil && !j.stopping {
		return err
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	// A job without a crontab is alone in its process, and sends its own heartbeats.
	if j.group == nil {
		j.group = scheduler.NewGroup(clienthook.Of(c), j.owner())
		go j.group.SendHeartbeats(ctx, j.warnf)

		j.group.Add(j.name, j.definition())
		j.onDrain = func() { j.group.Drain(j.name) }
		defer j.group.Flush(ctx)
		defer j.group.Drain(j.name)
	}
	if j.scheduler == nil {
		j.scheduler = scheduler.New(j.group, j.schedulerConfig())
	}

	defer j.awaitHooks()

	if err := j.scheduler.Run(ctx); err != nil {
		return err
	}

	j.infof("cron %s: stopped by a signal", j.name)
	return j.routineExit(0, nil)
}

// definition returns a checksum of the job, which reveals sites that define it differently. It
// leaves out the flags that may differ on purpose, such as hooks, directories and the TTL.
func (j *cronJob) definition() uint32 {
	work := slices.Concat(j.argv, []string{j.entry.Input}, j.entry.Env)
	return scheduler.Definition(j.schedule.Schedule, j.policy, j.atMost, work...)
}

func (j *cronJob) schedulerConfig() scheduler.Config {
	return scheduler.Config{
		Name:      j.name,
		Schedule:  j.schedule.Schedule,
		Policy:    j.policy,
		Worker:    j,
		Started:   j.started,
		Timeout:   j.conn.Timeout,
		Clock:     cmp.Or(j.clock, clock.System()),
		OnSuccess: j.hook("--on-success", j.hooks.onSuccess),
		OnFailure: j.hook("--on-failure", j.hooks.onFailure),
		Infof:     j.infof,
		Warnf:     j.warnf,
	}
}

// awaitHooks gives the remaining hooks the time of one to finish. A signal ends the wait.
func (j *cronJob) awaitHooks() {
	deadline := j.now().Add(j.policy.HookTimeout + j.limits.Grace)
	if sig := j.idle(deadline, j.scheduler.HooksDone()); sig != 0 {
		j.stopOn(sig)
	}
}

// updateHookEnv publishes connEnv to the hooks. It must follow each call that may open the first
// session, because that adds to connEnv.
func (j *cronJob) updateHookEnv() {
	env := slices.Clone(j.connEnv)
	j.hookEnv.Store(&env)
}

// Stopping reports whether a signal has asked the job to stop.
func (j *cronJob) Stopping() bool { return j.stopping }

// Connect tries to open the first session, and reports whether there has been one.
func (j *cronJob) Connect(ctx context.Context) (bool, error) {
	err := j.connectEarly(ctx, j.client, j.conn.Timeout)
	j.updateHookEnv()
	return j.connected, err
}

// Wait calls f, and cancels it if a signal stops the job.
func (j *cronJob) Wait(ctx context.Context, f func(context.Context)) {
	sig, _ := j.interruptible(ctx, func(ctx context.Context) error {
		f(ctx)
		return nil
	})
	if sig != 0 {
		j.stopOn(sig)
	}
}

// Call makes a request to the cluster. It reports delays, and ends at a signal.
func (j *cronJob) Call(ctx context.Context, f func(context.Context) error) error {
	return j.callBeforeStart(ctx, f)
}

// Attempt runs one term for a key, as coordd run --once would.
func (j *cronJob) Attempt(ctx context.Context, a scheduler.Attempt) scheduler.Result {
	j.once.key = a.Key
	j.once.trigger = a.Trigger
	j.wait = cli.WaitFlag(a.Wait)
	j.attempt = runs.Run{}
	j.expired = a.Expired
	j.startAttempt = func(ctx context.Context, c *client.Client, lease *client.Lease) (runs.Run, bool, error) {
		return a.Start(ctx, func(ctx context.Context, o runs.StartOptions) (runs.Run, bool, error) {
			return clienthook.Of(c).StartRun(ctx, lease, a.Key, o)
		})
	}

	t := j.term(ctx, j.client)
	j.updateHookEnv()

	code := cli.ExitCode(t.err)
	if t.outcome == completed && code != cli.ExitUnsaved {
		t.err = nil
	}

	// Two failures would repeat at every later time, so they end the scheduler.
	flagsRefused := t.outcome == notStarted && code == cli.ExitUsage && !j.accepted.Load()
	outputClosed := code == signalExitCode(unix.SIGPIPE) && isBrokenPipe(os.Stdout)
	return scheduler.Result{Outcome: t.outcome, Run: j.attempt, Err: t.err, Fatal: flagsRefused || outputClosed}
}

// isBrokenPipe reports whether f is a pipe that has lost its reader.
func isBrokenPipe(f *os.File) bool {
	fds := []unix.PollFd{{Fd: int32(f.Fd()), Events: unix.POLLOUT}}
	_, err := unix.Poll(fds, 0)
	return err == nil && fds[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0
}
