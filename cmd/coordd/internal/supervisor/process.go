package supervisor

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/leases/clock"
)

// process is the state of the supervisor process. One goroutine both signals and reaps, so a reaped
// PID is never signaled.
type process struct {
	plan       plan
	tree       tree
	expiring   bool // SIGTERM was sent because the lease was about to expire
	timedOut   bool // SIGTERM was sent because of MaxRuntime
	cleaningUp bool // the command exited and its descendants were sent SIGTERM
	alarm      *alarm
	requests   <-chan frame
	child      chan os.Signal // SIGCHLD
	reports    *os.File
}

// serve is the main function of the supervisor process.
func serve(args []string) int {
	requests, reports, limits, err := parseArgs(args)
	if err != nil {
		fmt.Fprintf(os.Stderr, "%s %s is for internal use only: %v\n", os.Args[0], subcommand, err)
		return int(unix.EINVAL)
	}
	// The command dies with the thread that forked it, so that thread must stay alive.
	runtime.LockOSThread()
	w := &process{reports: reports, child: make(chan os.Signal, 1)}
	signal.Notify(w.child, unix.SIGCHLD)
	catchSignals()
	if err := w.start(requests, limits, args[5], args[6:]); err != nil {
		return w.reportFailure(err)
	}
	w.watch()
	return 0
}

// parseArgs parses: request fd, report fd, margin, grace, max runtime, path, argv.
func parseArgs(args []string) (requests, reports *os.File, l Limits, err error) {
	if len(args) < 7 {
		return nil, nil, l, errors.New("too few arguments")
	}
	var files [2]*os.File
	for i := range files {
		fd, err := strconv.Atoi(args[i])
		if err != nil {
			return nil, nil, l, err
		}
		if err := closeOnExec(fd, true); err != nil {
			return nil, nil, l, fmt.Errorf("file %d: %w", fd, err)
		}
		files[i] = os.NewFile(uintptr(fd), "wrapper")
	}
	for i, d := range []*time.Duration{&l.Margin, &l.Grace, &l.MaxRuntime} {
		if *d, err = time.ParseDuration(args[2+i]); err != nil {
			return nil, nil, l, err
		}
	}
	return files[0], files[1], l, nil
}

// catchSignals keeps external signals from terminating or stopping the supervisor. It does not
// ignore them, because the command would inherit that. Already ignored signals (nohup) stay
// ignored.
func catchSignals() {
	discard := make(chan os.Signal, 1) // never read
	for _, sig := range []os.Signal{
		unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM, unix.SIGPIPE, unix.SIGALRM,
		unix.SIGUSR1, unix.SIGUSR2, unix.SIGTSTP, unix.SIGTTIN, unix.SIGTTOU, unix.SIGXCPU,
	} {
		if !signal.Ignored(sig) {
			signal.Notify(discard, sig)
		}
	}
}

// errLate means that the wrapper has died or the deadline is too close.
var errLate = errors.New("too late")

// start runs the command unless the first deadline is too close.
func (w *process) start(requests *os.File, l Limits, path string, argv []string) error {
	if err := becomeSubreaper(); err != nil {
		return err
	}
	var err error
	if w.alarm, err = newAlarm(); err != nil {
		return err
	}
	first, err := readFrame(requests)
	if err != nil {
		return errLate
	}
	w.plan = newPlan(l, clock.Instant(first.value))
	if step, _ := w.plan.next(clock.System().Now()); step != wait {
		return errLate
	}
	attr := &syscall.ProcAttr{Env: os.Environ(), Files: []uintptr{0, 1, 2}, Sys: commandAttr()}
	if w.tree.command, err = syscall.ForkExec(path, argv, attr); err != nil {
		return &exec.Error{Name: path, Err: err}
	}
	w.plan.end = l.end(clock.System().Now())
	w.tree.stopped = func(by syscall.Signal) { w.report(reportStopped, int64(by)) }
	w.report(reportStarted, int64(w.tree.command))
	frames := make(chan frame)
	w.requests = frames
	go func() {
		defer close(frames)
		for {
			f, err := readFrame(requests)
			if err != nil {
				return
			}
			frames <- f
		}
	}()
	return nil
}

// reportFailure reports an error from start to the wrapper and returns the exit code.
func (w *process) reportFailure(err error) int {
	var execErr *exec.Error
	errno := unix.ENOTSUP
	errors.As(err, &errno)
	switch {
	case errors.Is(err, errLate):
		w.report(reportLate, 0)
	case errors.As(err, &execErr):
		w.report(reportExecFailed, int64(errno))
	default:
		w.report(reportSetupFailed, int64(errno))
	}
	return 1
}

func (w *process) report(k kind, value int64) { frame{k, value}.writeTo(w.reports) }

// watch supervises the tree until no process remains.
func (w *process) watch() {
	for !w.tree.reap() {
		now := clock.System().Now()
		if w.tree.status != nil && !w.cleaningUp {
			w.cleaningUp = true
			w.plan.markTermSent(now.Add(linger))
			w.tree.signal(unix.SIGTERM)
			w.tree.signal(unix.SIGCONT)
		}
		step, wakeAt := w.plan.next(now)
		switch step {
		case kill:
			w.tree.kill()
			w.finish()
			return
		case term:
			w.terminate(now)
		case wait:
			w.alarm.set(wakeAt)
			if !w.await() {
				w.tree.kill()
				return
			}
		}
	}
	w.finish()
}

// terminate sends SIGTERM because the lease is expiring or MaxRuntime was reached.
func (w *process) terminate(now clock.Instant) {
	w.expiring = !now.Before(w.plan.termAt())
	w.timedOut = !w.expiring
	w.plan.markTermSent(min(w.plan.killAt(), now.Add(w.plan.limits.Grace)))
	w.tree.signalGroup(unix.SIGTERM)
	w.tree.signalGroup(unix.SIGCONT) // a stopped process cannot handle SIGTERM
}

// await waits for one event and handles it if it is a request. It returns false if the wrapper
// died.
func (w *process) await() bool {
	select {
	case <-w.child:
	case <-w.alarm.c:
	case f, ok := <-w.requests:
		if !ok {
			return false
		}
		switch f.kind {
		case requestDeadline:
			w.plan.deadline = clock.Instant(f.value)
		case requestSignal:
			w.tree.signalGroup(syscall.Signal(f.value))
		}
	}
	return true
}

// finish sends the final report after all processes have exited.
func (w *process) finish() {
	k := reportExited
	switch {
	case w.expiring || w.plan.tooLate(clock.System().Now()):
		k = reportLost
	case w.timedOut:
		k = reportTimedOut
	}
	w.report(k, int64(*w.tree.status))
}
