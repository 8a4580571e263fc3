package runcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/signal"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/crontab"
	"github.com/coordd/coordd/cmd/coordd/internal/supervisor"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/scheduler"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
)

const (
	// withdrawTimeout is short because closing the connection also removes the waiter.
	withdrawTimeout = time.Second
	// settleTime covers the time that a program takes to signal every process of a job.
	settleTime = 250 * time.Millisecond
	// safeElections is the minimum TTL, in election timeouts, for a lease to be likely to survive a
	// leader change.
	safeElections = 8
)

// job runs a command while it holds the lease of the same name.
//
// One turn at the lease is a term: acquire the lease, restore --checkpoint-dir, record the start of
// an attempt, run the command, save the directory, record the result and release the lease. The
// records exist only if the run has a key, which names work that should complete once (once.go).
// coordd run has one term, --elect repeats terms (elect.go), and coordd cron starts one for each
// attempt (cron_job.go).
//
// This process can be killed or suspended at any time, and the command must still end before the
// lease passes to another holder. A separate supervisor process therefore runs the command and
// enforces the lease's deadline. The job extends that deadline after each renewal.
//
// One goroutine drives a job, so no lock guards its fields. That goroutine also handles signals: a
// step that may block runs on a helper goroutine, while the job's own waits for it or for a signal.
type job struct {
	runOptions
	name    string // of the lease, or of the semaphore with --slots
	argv    []string
	stderr  io.Writer
	path    string          // the command's executable; set by checkHost
	holder  leases.Owner    // how other clients see this holder; set by checkHost
	backend leases.Backend  // nil without a connection of its own
	connEnv []string        // tells the command how to reach the cluster; see cli.ClientFlags.Env
	copies  *sync.WaitGroup // the goroutines that copy the output of this process's commands
	signals chan os.Signal
	disk    diskCalls // a saver uses it while there is one

	// These are set only for a job of coordd cron --file.
	entry  crontab.Job
	log    *jobLog
	retire chan syscall.Signal // see retired

	// Only coordd cron sets these callbacks, and each may be nil. startAttempt replaces
	// clienthook.Client.StartRun, expired is scheduler.Attempt.Expired, and onDrain is called when a
	// drain begins.
	startAttempt func(context.Context, *client.Client, *client.Lease) (runs.Run, bool, error)
	expired      func() bool
	onDrain      func()

	// Tests in virtual time set these to replace clock.System and supervisor.Start.
	clock clock.Clock
	spawn func(supervisor.Command) processTree

	// These describe the current or the latest term.
	waitEnd  time.Time      // when --wait ends
	holding  bool           // the lease is granted
	attempt  runs.Run       // the record of the attempt, if there is a key
	zone     *time.Location // in which the command sees the attempt's scheduled time
	tail     *tail          // the end of the command's output, with --keep-output
	signaled bool           // the command got a signal that may have made it stop early
	drain    drainState

	// These carry over from one term to the next.
	connected     bool        // a serving node has been found
	accepted      atomic.Bool // an acquire was queued or granted, so the flags suited the cluster's settings
	stopping      bool        // a signal asked the job to stop
	interrupted   bool        // that signal was SIGINT, as from Ctrl-C
	firstSignal   time.Time   // when untilRepeatedSignal first saw a termination signal; zero before that
	leaveToExpire bool        // the lease is left to expire instead of being released
}

// processTree is a running command. See supervisor.Tree.
type processTree interface {
	Extend(deadline clock.Instant)
	Terminate()
	Kill()
	Signal(syscall.Signal)
	Group() int
	Stopped() <-chan syscall.Signal
	Done() <-chan struct{}
	Wait() supervisor.Result
}

// startTree starts a command with the variables, directory and log of the job's crontab, if it has one. The output
// also goes to keep, unless that is nil. It is safe for concurrent use.
func (j *job) startTree(c supervisor.Command, keep *tail) (processTree, error) {
	c.Env = slices.Concat(c.Env, j.entry.Env)
	c.Dir = j.entry.Dir
	c.Detach = c.Detach || j.log != nil
	c.Warnf = func(format string, args ...any) { j.warnf("run %s: %s", j.name, fmt.Sprintf(format, args...)) }

	switch {
	case j.spawn != nil:
		return j.spawn(c), nil
	case j.log != nil || keep != nil:
		return j.startPiped(c, keep)
	}
	return supervisor.Start(c)
}

func (j *job) now() clock.Instant { return cmp.Or(j.clock, clock.System()).Now() }

// outcome is how a term ended.
type outcome = scheduler.Outcome

const (
	notStarted  = scheduler.NotStarted
	held        = scheduler.Held
	skipped     = scheduler.Skipped
	completed   = scheduler.Completed // also without a key
	failed      = scheduler.Failed    // also if the command cannot be executed
	interrupted = scheduler.Interrupted
)

// term is the result of one turn at the lease. If a signal asked to stop, job.stopping is also set.
type term struct {
	outcome outcome
	err     error         // the process's error if this is the last term
	last    bool          // no further term may follow
	failed  bool          // the next term should back off
	ran     time.Duration // the command's running time
}

// checkHost finds the command, and checks its directories.
func (j *job) checkHost() error {
	var err error
	j.path, err = lookPath(j.argv[0])
	if err != nil {
		return err
	}

	if j.entry.Dir != "" {
		if err := unix.Access(j.entry.Dir+"/.", unix.X_OK); err != nil {
			return fmt.Errorf("cannot enter HOME %s: %w", j.entry.Dir, err)
		}
	}

	j.holder = j.owner()
	return j.dir.check()
}

// run checks the command, connects and calls loop.
func (j *job) run(ctx context.Context, loop func(context.Context, *client.Client) error) error {
	if err := j.checkHost(); err != nil {
		return err
	}
	if j.schedule.Schedule != nil {
		supervisor.HideCommand()
		if warning := j.schedule.ZoneWarning(time.Now(), !j.quiet); warning != "" {
			j.warnf("%s", warning)
		}
	}

	j.signals = catchSignals()
	j.copies = new(sync.WaitGroup)
	defer j.copies.Wait() // a slow reader gets all output, unless a signal ends this process
	defer signal.Stop(j.signals)
	return j.withClient(ctx, loop)
}

// withClient calls loop with the client of this process.
func (j *job) withClient(ctx context.Context, loop func(context.Context, *client.Client) error) error {
	supervisor.ReserveThreads() // a process limit that is too low must not cost an attempt
	conn, err := j.conn.DialToAcquire(j.stderr)
	if err != nil {
		return err
	}
	defer conn.Close()

	j.backend = conn
	j.connEnv = j.conn.Env() // it reads the working directory, which must not hang under the lease
	c := client.New(conn, client.WithOwner(j.owner()))
	defer j.closeClient(ctx, c)
	return loop(ctx, c)
}

// runTerms runs the terms that the flags of coordd run ask for.
func (j *job) runTerms(ctx context.Context, c *client.Client) error {
	stopCheck := j.warnIfScheduled(ctx)
	defer stopCheck()

	switch {
	case j.elect:
		return j.campaign(ctx, c)
	case j.schedule.Schedule != nil:
		return j.runScheduled(ctx, c)
	}
	return j.term(ctx, c).err
}

// term runs the command at most once. Until the command starts, it retries transient failures for as
// long as --wait allows.
func (j *job) term(ctx context.Context, c *client.Client) term {
	j.waitEnd = time.Now().Add(time.Duration(j.wait))
	for pause := minBackoff; ; pause = min(2*pause, maxBackoff) {
		t := j.try(ctx, c)
		left := time.Until(j.waitEnd)
		retryable := t.outcome == notStarted && !t.last
		if !retryable || j.elect || left <= 0 { // with --elect, campaign retries
			return t
		}

		j.infof("%s; retrying", errs.OneLine(t.err))
		now := j.now()
		jittered := pause/2 + rand.N(pause/2)
		if sig := j.idle(now.Add(min(jittered, left)), nil); sig != 0 {
			return term{err: j.interruptedBeforeStart(sig), last: true}
		}
	}
}

// try acquires the lease and runs the command. It releases the lease after all of the command's
// processes have exited, the checkpoint and the result are saved and --at-least has elapsed.
func (j *job) try(ctx context.Context, c *client.Client) term {
	if err := j.disk.check(); err != nil { // leave the lease to the other schedulers
		return term{err: fmt.Errorf("run %s: restore %s: %w", j.name, j.dir.path, err), failed: true}
	}

	lease, err := j.acquire(ctx, c)
	defer j.release(ctx, lease)

	if errors.Is(err, leases.ErrHeld) {
		return term{outcome: held, err: j.acquireError(err), last: true}
	}
	if err != nil {
		// If the cluster has accepted the same request before, a new policy or leader may be at
		// fault. Giving up would leave the job without this standby.
		retry := j.accepted.Load() && errors.Is(err, leases.ErrInvalid)
		return term{err: j.acquireError(err), last: !retry, failed: retry}
	}

	j.accepted.Store(true)
	if j.expired != nil && j.expired() {
		return term{outcome: held, last: true}
	}

	j.holding = true
	defer func() { j.holding = false }()

	if j.elect {
		j.infof("run %s: elected with token %v", lease.Name(), lease.Token())
	}

	// Restore the directory, unless the command is not going to run.
	isCompleted, err := j.checkBeforeRestore(c, lease)
	if err != nil {
		return j.failedToStart(lease, err)
	}
	if isCompleted {
		return term{outcome: skipped, err: j.skipError()}
	}

	s, err := j.restore(c, lease)
	if err != nil {
		return j.failedToStart(lease, err)
	}

	// Record the attempt. From here on, a SIGTERM may let the run finish; see drainState.
	j.drain.allowed = j.drainLimit > 0
	defer func() { j.drain = drainState{} }()

	execute, err := j.startRun(c, lease)
	if !execute {
		s.close()
		if err != nil {
			return j.failedToStart(lease, err)
		}
		return term{outcome: skipped, err: j.skipError()}
	}

	// Run the command, and save the directory in the background meanwhile.
	s.start()
	result, startTime, err := j.execute(c, lease)
	s.stop()
	if err != nil {
		s.close()
		return j.failedToExecute(c, lease, err)
	}

	return j.finishTerm(c, lease, s, result, startTime)
}

// finishTerm saves the final state of a command that has run, records its result and waits for
// --at-least. It closes s.
func (j *job) finishTerm(
	c *client.Client, lease *client.Lease, s *saver, result supervisor.Result, startTime clock.Instant,
) term {
	ran := j.now().Sub(startTime)
	lost := lease.Err()
	if result.Lost && lost == nil { // the command was terminated ahead of the deadline
		lost = j.renewErr(c, lease)
	}
	if result.CutShort {
		j.warnf("run %s: terminated processes that outlived the command; make it wait for them, or raise --linger",
			j.name)
	}

	outcome, saveErr := j.saveAndFinish(c, lease, s, result)
	j.holdUntil(lease, startTime.Add(j.atLeast))

	code, _ := j.classify(result)
	unsuccessful := code != 0 || saveErr != nil
	terminated := result.Lost || result.TimedOut
	err := j.withSaveError(j.resultError(result, lost), saveErr)
	return term{
		outcome: outcome,
		err:     err,
		last:    j.stopping,
		failed:  unsuccessful && !terminated,
		ran:     ran,
	}
}

// failedToExecute records that the command of a started attempt did not begin, and returns the term.
func (j *job) failedToExecute(c *client.Client, lease *client.Lease, cause error) term {
	err := j.startError(cause)
	if errors.Is(cause, supervisor.ErrTooLate) {
		if j.once.key != "" {
			clienthook.Of(c).AbandonRun(lease.Context(), lease, j.once.key, err)
		}
		return term{err: err, last: j.stopping}
	}

	// Without a result, the attempt would count as interrupted.
	_ = j.recordResult(c, lease, j.failure(cli.ExitCode(err), errs.OneLine(err)))
	return term{outcome: failed, err: err, last: true}
}

// failedToStart returns the term for an error between the grant and the command's start.
func (j *job) failedToStart(lease *client.Lease, err error) term {
	transient := cli.Retryable(err) || errors.Is(err, leases.ErrNotHeld) || lease.Err() != nil
	return term{err: err, last: j.stopping || !transient, failed: true}
}

// withWait limits a step before the command's start. The step may last until --wait ends, but gets at
// least --timeout, so that a lease granted at the last moment is still of use.
func (j *job) withWait(ctx context.Context) (context.Context, context.CancelFunc) {
	if time.Until(j.waitEnd) < j.conn.Timeout {
		return cli.WithFlagTimeout(ctx, j.conn.Timeout, "--timeout")
	}
	return cli.WithFlagDeadline(ctx, j.waitEnd, time.Duration(j.wait), "--wait")
}

// execute runs the command until all of its processes have exited.
func (j *job) execute(
	c *client.Client, lease *client.Lease,
) (result supervisor.Result, startTime clock.Instant, err error) {
	if j.once.key != "" {
		j.limits.Settle = settleTime
	}
	if j.once.keepOutput {
		j.tail = new(tail)
	}

	env := append(slices.Concat(os.Environ(), j.connEnv, j.onceEnv(), j.slotEnv(lease)),
		"COORDD_LEASE="+lease.Name(),
		"COORDD_SITE="+j.site,
		"COORDD_FENCING_TOKEN="+lease.Token().String(),
		"COORDD_PROOF="+lease.Proof().String())
	tree, err := j.startTree(supervisor.Command{
		Path:     j.path,
		Args:     j.argv,
		Input:    j.entry.Input,
		Env:      env,
		Limits:   j.limits,
		Deadline: lease.Deadline(),
	}, j.tail)
	if err != nil {
		return supervisor.Result{}, 0, err
	}

	startTime = j.now()
	return j.watch(c, lease, tree), startTime, nil
}

// watch passes renewals, the loss of the lease and signals on to a running command, and shares the
// terminal with it. It returns when all of the command's processes have exited.
func (j *job) watch(c *client.Client, lease *client.Lease, tree processTree) supervisor.Result {
	tty := j.commandTerminal()
	tty.offer(tree.Group())

	forwarded := map[syscall.Signal]bool{}
	forward := func(sig syscall.Signal) {
		forwarded[sig] = true
		tree.Signal(sig)
		if endsJob(forwarded, 0) { // the run can no longer complete
			j.drain = drainState{}
		}
	}

	var overdue <-chan time.Time // fires if the next renewal is late
	reported := false            // the user has been told that it is late
	leaseLost := lease.Done()
	for {
		select {
		case <-lease.Renewed():
			tree.Extend(lease.Deadline())
			if reported {
				j.infof("run %s: the lease is renewed again", j.name)
			}

			// Warn when two fifths of the TTL are left. A routine leader change or takeover ends
			// before that, and the command gets SIGTERM only after it.
			overdue = time.After(lease.Deadline().Sub(j.now()) - j.ttl*2/5)
			reported = false
		case <-overdue:
			reported = j.reportOverdue(c, lease)
		case <-leaseLost:
			if isBroken(lease.Err()) {
				tree.Terminate()
			} else {
				tree.Kill()
			}
			leaseLost = nil // handle it only once
		case s := <-j.signals:
			sig := s.(syscall.Signal)
			if sig == unix.SIGTTIN { // another process of this group, such as a pager, wants the terminal
				tty.reclaim(tree.Group())
				continue
			}
			if sig == unix.SIGCONT {
				tty.offer(tree.Group())
			}
			if !j.drainOn(sig) {
				forward(sig)
			}
		case <-j.drain.expired:
			j.warnf("run %s: interrupting the command, because it outlasted --drain %v", j.name, &j.drainLimit)
			forward(unix.SIGTERM)
		case sig := <-tree.Stopped():
			tty.onStop(tree, sig)
		case <-tree.Done():
			result := tree.Wait()
			typed := tty.close(tree.Group(), result, forwarded)
			j.recordSignals(result, typed, forwarded)
			return result
		}
	}
}

// commandTerminal opens the terminal to share with the command. It returns nil if there is none.
func (j *job) commandTerminal() *terminal {
	if j.log != nil {
		return nil
	}

	// Without Result.Signal, which needs Linux, only this process can notice a Ctrl-C that the
	// command catches. A run with a key has to notice it, or the key would count as completed.
	mustSeeInterrupt := j.once.key != "" && runtime.GOOS != "linux"
	onDemand := inPipeline() || mustSeeInterrupt || j.elect
	return openTerminal(onDemand)
}

// recordSignals records whether a signal ended the command. typed is the one from the terminal, or 0.
func (j *job) recordSignals(result supervisor.Result, typed syscall.Signal, forwarded map[syscall.Signal]bool) {
	j.interrupted = typed == unix.SIGINT

	keyInterrupted := j.once.key != "" && result.Signal == unix.SIGINT
	stopped := typed != 0 || endsJob(forwarded, result.Status) || keyInterrupted
	j.stopping = j.stopping || stopped
	j.signaled = stopped || forwarded[unix.SIGHUP] || result.Signal != 0
}

// reportOverdue warns that the command is about to be stopped, and reports whether it did.
func (j *job) reportOverdue(c *client.Client, lease *client.Lease) bool {
	left := lease.Deadline().Sub(j.now()) - j.limits.Margin - j.limits.Grace
	if lease.Err() != nil || left <= 0 {
		return false
	}

	reason := cmp.Or(j.renewErr(c, lease), errors.New("no response"))
	j.infof("run %s: the command gets SIGTERM in %v unless the lease is renewed: %s",
		j.name, left.Round(100*time.Millisecond), errs.OneLine(reason))
	return true
}

// renewErr returns why the lease is not renewed, or nil if no try has failed.
func (j *job) renewErr(c *client.Client, lease *client.Lease) error {
	return cmp.Or(clienthook.Of(c).ConnectionErr(j.name), clienthook.RenewErr(lease))
}

// isBroken reports whether an operator broke the lease. The holder then has until its deadline to
// stop gracefully.
func isBroken(lost error) bool {
	notHeld, ok := errors.AsType[*leases.NotHeldError](lost)
	return ok && notHeld.Reason == leases.ReasonBroken
}

// holdUntil keeps the lease after the command has exited. If a signal ends the wait early, the lease
// is left to expire.
func (j *job) holdUntil(lease *client.Lease, until clock.Instant) {
	left := until.Sub(j.now())
	if left <= 0 || lease.Err() != nil {
		return
	}
	if !j.stopping {
		j.infof("run %s: command exited; keeping the lease for %v (--at-least %v)",
			j.name, left.Round(time.Millisecond), j.atLeast)
		j.stopOn(j.idle(until, lease.Done()))

		lost := lease.Err()
		if lost != nil {
			j.warnf("run %s: lease lost before --at-least %v elapsed: %s", j.name, j.atLeast, errs.OneLine(lost))
		}
		if !j.stopping || lost != nil {
			return
		}
	}

	j.leaveToExpire = true
	j.infof("not releasing lease %q before --at-least %v; it expires within %v", lease.Name(), j.atLeast, j.ttl)
}

// stopOn records the signal that asked the job to stop, or 0 for none.
func (j *job) stopOn(sig syscall.Signal) {
	j.stopping = sig != 0
	j.interrupted = sig == unix.SIGINT
}

// idle waits until the given time or until stop is closed. It returns the signal that interrupted
// the wait, or 0.
func (j *job) idle(until clock.Instant, stop <-chan struct{}) (sig syscall.Signal) {
	done := make(chan struct{})
	timer := clock.AfterFunc(cmp.Or(j.clock, clock.System()), until, func() { close(done) })
	defer timer.Stop()

	for {
		select {
		case <-done:
			return 0
		case <-stop:
			return 0
		case sig := <-j.retired():
			return sig
		case sig := <-j.signals:
			switch {
			case sig == unix.SIGTSTP:
				stopSelf()
			case cli.IsTermination(sig):
				return sig.(syscall.Signal)
			}
		}
	}
}

// release releases the lease, which may be nil. It is brief, so it ignores signals.
func (j *job) release(ctx context.Context, lease *client.Lease) {
	if lease == nil || j.leaveToExpire {
		return
	}

	// After the deadline there is nothing to release.
	timeout := min(cli.ReleaseTimeout, lease.Deadline().Sub(j.now()))
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
	defer cancel()

	if err := lease.Release(ctx); errors.Is(err, leases.ErrUnknownOutcome) {
		j.infof("cannot release lease %q; it expires about %v after a member serves again", lease.Name(), j.ttl)
	}
}

// closeClient closes c. Anything that it fails to withdraw or release expires.
func (j *job) closeClient(ctx context.Context, c *client.Client) {
	timeout := withdrawTimeout
	if j.leaveToExpire { // do not let Close release the lease
		timeout = 0
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
	defer cancel()

	_ = c.Close(ctx)
}

// infof prints a message unless --quiet is set.
func (j *job) infof(format string, args ...any) {
	if !j.quiet {
		j.warnf(format, args...)
	}
}

func (j *job) warnf(format string, args ...any) {
	fmt.Fprintf(j.stderr, "coordd: "+format+"\n", args...)
}
