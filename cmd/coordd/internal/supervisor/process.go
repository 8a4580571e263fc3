package supervisor

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/leases/clock"
)

// stopSignals ask a command to stop.
var stopSignals = []syscall.Signal{unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM}

// process is the state of the supervisor process. One goroutine both signals and reaps, so a reaped
// PID is never signaled.
type process struct {
	plan     plan
	tree     tree
	expiring bool // SIGTERM was sent because the lease was about to expire
	timedOut bool // SIGTERM was sent because of MaxRuntime
	stopping bool // a stop signal was forwarded
	cutShort bool // SIGTERM was sent to processes that outlived the command
	witness  witness
	alarm    *alarm
	requests <-chan frame
	child    chan os.Signal // SIGCHLD
	reports  *os.File

	lingerEnd     clock.Instant    // when the processes that outlive the command get SIGTERM
	lingerWarning <-chan time.Time // nil while the command runs
	agentsStopped bool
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
	w := &process{reports: reports, child: make(chan os.Signal, 1), lingerEnd: math.MaxInt64}
	signal.Notify(w.child, unix.SIGCHLD)
	catchSignals()
	reserveThreads(1)
	if err := w.start(requests, limits); err != nil {
		w.witness.stop()
		return w.reportFailure(err)
	}

	w.watch()
	return 0
}

// parseArgs parses the descriptors of stdin, stdout, stderr, requests and reports, and installs the first three.
// The other arguments are margin, grace, max runtime, linger and settle.
func parseArgs(args []string) (requests, reports *os.File, l Limits, err error) {
	if len(args) < 10 {
		return nil, nil, l, errors.New("too few arguments")
	}

	var files [2]*os.File
	for i := range 5 {
		fd, err := strconv.Atoi(args[i])
		if err != nil {
			return nil, nil, l, err
		}
		if i > unix.Stderr {
			files[i-3] = os.NewFile(uintptr(fd), "wrapper")
		} else if fd != i {
			err = unix.Dup2(fd, i)
		}
		if err := errors.Join(err, closeOnExec(fd, fd != i)); err != nil {
			return nil, nil, l, fmt.Errorf("file %d: %w", fd, err)
		}
	}

	for i, d := range []*time.Duration{&l.Margin, &l.Grace, &l.MaxRuntime, &l.Linger, &l.Settle} {
		if *d, err = time.ParseDuration(args[5+i]); err != nil {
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
func (p *process) start(requests *os.File, l Limits) error {
	if err := becomeSubreaper(); err != nil {
		return err
	}

	var err error
	if p.alarm, err = newAlarm(); err != nil {
		return err
	}
	if l.Settle > 0 {
		if p.witness, err = startWitness(); err != nil {
			return err
		}
	}

	c, err := readStart(requests)
	if err != nil {
		return errLate
	}

	p.plan = newPlan(l, c.Deadline)
	if step, _ := p.plan.next(clock.System().Now()); step != wait {
		return errLate
	}

	attr := &syscall.ProcAttr{Dir: c.Dir, Env: os.Environ(), Files: []uintptr{0, 1, 2}, Sys: commandAttr()}
	if p.tree.command, err = p.witness.forkExec(c.Path, c.Args, attr); err != nil {
		return &exec.Error{Name: c.Path, Err: err}
	}

	p.plan.end = l.end(clock.System().Now())
	p.tree.stopped = func(by syscall.Signal) { p.report(reportStopped, int64(by)) }
	p.tree.survived = func(pid int) { p.reportProcess(reportSurvivor, pid) }
	p.report(reportStarted, int64(p.tree.command))
	frames := make(chan frame)
	p.requests = frames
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
func (p *process) reportFailure(err error) int {
	var execErr *exec.Error
	errno := unix.ENOTSUP
	errors.As(err, &errno)
	switch {
	case errors.Is(err, errLate):
		p.report(reportLate, 0)
	case errors.As(err, &execErr):
		p.report(reportExecFailed, int64(errno))
	default:
		p.report(reportSetupFailed, int64(errno))
	}
	return 1
}

func (p *process) report(k kind, value int64) { frame{k, value}.writeTo(p.reports) }

// reportProcess sends a report about one of the command's processes.
func (p *process) reportProcess(k kind, pid int) {
	if pid != int(p.witness) {
		p.report(k, int64(pid))
	}
}

// watch supervises the tree until no process remains.
func (p *process) watch() {
	for !p.tree.reap() {
		now := clock.System().Now()
		if p.tree.status != nil && !p.cutShort {
			p.linger(now)
		}
		step, wakeAt := p.plan.next(now)
		switch step {
		case kill:
			p.tree.kill()
			p.finish()
			return
		case term:
			p.terminate(now)
		case wait:
			if p.tree.status != nil && runtime.GOOS != "linux" { // orphans send no SIGCHLD here
				wakeAt = min(wakeAt, now.Add(50*time.Millisecond))
			}
			if !p.cutShort {
				wakeAt = min(wakeAt, p.lingerEnd)
			}
			p.alarm.set(wakeAt)
			if !p.await() {
				p.tree.kill()
				return
			}
		}
	}

	p.finish()
}

// linger sets the time limit for processes that have outlived the command, and sends them SIGTERM once
// it has passed.
func (p *process) linger(now clock.Instant) {
	if p.lingerWarning == nil {
		p.lingerWarning = time.After(lingerWarningDelay)
	}

	limit := p.plan.limits.lingerAfter(*p.tree.status)
	if p.stopping {
		limit = min(limit, cleanupGrace)
	}

	p.lingerEnd = min(p.lingerEnd, now.Add(limit))

	step, _ := p.plan.next(now)
	switch {
	case p.plan.termSent, !now.Before(p.lingerEnd):
		p.plan.markTermSent(now.Add(cleanupGrace))
	case step != wait:
		p.terminate(now)
	default:
		p.stopAgents()
		return
	}

	p.cutShort = true
	p.tree.signal(unix.SIGTERM)
	p.tree.signal(unix.SIGCONT)
}

// agents are daemons that gpg and ssh use for their keys. They do none of a job's work, and never exit on their own.
var agents = []string{"gpg-agent", "dirmngr", "keyboxd", "ssh-agent"}

// stopAgents asks the remaining processes to exit, if all are agents. It does so only once, which lets gpg-agent finish
// serving any other job.
func (p *process) stopAgents() {
	if p.agentsStopped {
		return
	}

	remaining := children(os.Getpid())
	delete(remaining, int(p.witness))
	for pid := range remaining {
		if !slices.Contains(agents, processName(pid)) {
			return
		}
	}

	p.agentsStopped = true
	for pid := range remaining {
		unix.Kill(pid, unix.SIGTERM)
	}
}

// processName returns the name of a process's program, or "" if that is unknown.
func processName(pid int) string {
	name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", pid))
	return strings.TrimSpace(string(name))
}

// terminate sends SIGTERM because the lease is expiring or MaxRuntime was reached.
func (p *process) terminate(now clock.Instant) {
	p.expiring = !now.Before(p.plan.termAt())
	p.timedOut = !p.expiring
	p.plan.markTermSent(min(p.plan.killAt(), now.Add(p.plan.limits.Grace)))
	p.tree.signalGroup(unix.SIGTERM)
	p.tree.signalGroup(unix.SIGCONT) // a stopped process cannot handle SIGTERM
}

// await waits for one event and handles it if it is a request. It returns false if the wrapper
// died.
func (p *process) await() bool {
	select {
	case <-p.child:
	case <-p.alarm.c:
	case <-p.lingerWarning:
		for _, pid := range sampleProcesses(children(os.Getpid())) {
			p.reportProcess(reportLingering, pid)
		}
	case f, ok := <-p.requests:
		if !ok {
			return false
		}
		switch f.kind {
		case requestDeadline:
			p.plan.deadline = clock.Instant(f.value)
		case requestSignal:
			p.stopping = p.stopping || slices.Contains(stopSignals, syscall.Signal(f.value))
			p.tree.signalGroup(syscall.Signal(f.value))
		}
	}
	return true
}

// finish sends the final report after all processes have exited.
func (p *process) finish() {
	k := reportExited
	switch {
	case p.expiring || p.plan.tooLate(clock.System().Now()):
		k = reportLost
	case p.timedOut:
		k = reportTimedOut
	case p.cutShort:
		p.report(reportCutShort, 0)
	default:
		// A program that signals one process after another may have reached the command first. No
		// event shows that it is still at work, so this can only be a delay.
		time.Sleep(p.plan.limits.Settle)
	}

	p.report(reportSignaled, int64(p.witness.stop()))
	p.report(k, int64(*p.tree.status))
}

// sampleProcesses returns a few of the given processes and their descendants, for a warning.
func sampleProcesses(roots map[int]bool) []int {
	const limit = 5

	pids := slices.Sorted(maps.Keys(roots))
	for i := 0; i < len(pids) && len(pids) < limit; i++ {
		pids = slices.AppendSeq(pids, maps.Keys(children(pids[i])))
	}

	return pids[:min(len(pids), limit)]
}
