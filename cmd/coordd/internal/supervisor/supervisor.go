// Package supervisor runs a command and ensures that all its processes exit before its lease can be
// granted again. This holds if the wrapper (the process that holds the lease) dies, hangs or fails
// to renew, and if the command daemonizes or is stopped.
//
//	wrapper (Start) --deadlines, signals--> supervisor (same binary) --> command --> ...
//	                <----started, exited---
//
// The wrapper sends each new lease deadline to the supervisor. When the deadline approaches or the
// maximum runtime is reached, the supervisor sends SIGTERM and then SIGKILL without the wrapper's
// help. If the wrapper dies, its pipe closes and the supervisor kills everything immediately.
//
// On Linux both processes are child subreapers, so orphans are reparented to the supervisor, or to
// the wrapper if the supervisor has died. The survivor kills all descendants, except those of other
// supervisors. Other platforms can signal only the command's process group.
//
// Some cases are not covered and need fencing tokens: wrapper and supervisor both frozen, or killed
// together (the command dies but its descendants do not); setuid programs under an unprivileged
// wrapper; uninterruptible sleep; and work passed to a daemon such as cron, docker or sshd.
package supervisor

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/leases/clock"
)

// The first arguments of a supervisor process, and of a process that is about to become the command.
const (
	subcommand     = "__supervisor"
	execSubcommand = "__exec"
)

// ErrTooLate means that the command was not started because it would be terminated immediately.
var ErrTooLate = errors.New("lease expires too soon to start the command")

// In a supervisor process, or as PID 1, init does not return. Doing this before main skips the
// initialization of most other packages, which takes longer than supervising a short command.
func init() {
	if os.Getpid() == 1 {
		runAsInit()
	}
	if len(os.Args) > 1 && os.Args[1] == subcommand {
		os.Exit(serve(os.Args[2:]))
	}
	if len(os.Args) > 4 && os.Args[1] == execSubcommand {
		execAfterJoin(os.Args[2:])
		os.Exit(1)
	}
}

// Command describes the command to run.
type Command struct {
	Path     string   // the executable
	Args     []string // with the command's name as Args[0]
	Env      []string
	Limits   Limits
	Deadline clock.Instant // initial lease deadline, on clock.System

	Dir            string   // the working directory; empty for that of this process
	Stdout, Stderr *os.File // nil for those of this process
	// Detach gives the command no controlling terminal, and Input in place of this process's stdin.
	Detach bool
	Input  string

	// Warnf, if set, reports processes that keep the tree from ending. It is called on another goroutine.
	Warnf func(format string, args ...any)
}

// forkMu is held while a supervisor's pipes are inheritable, so that no other supervisor gets them. Starts queue
// here and not at spared.mu, where they would delay a kill.
var forkMu sync.Mutex

// spared lists the children of this process that are not orphans of a command. It is empty in a supervisor.
var spared struct {
	// mu guards the fields. It is also held to start, list or reap children, because a listing can miss a child
	// while another is reaped.
	mu    sync.Mutex
	pids  map[int]bool // the supervisors, and the children from before the first of them
	trees int          // how many are not done
}

// Result describes how a command ended.
type Result struct {
	Status syscall.WaitStatus // the command's status; unknown if SupervisorKilled
	// Lost is set if the command was ended by the lease deadline, Terminate or Kill, or if its exit
	// was observed too close to the deadline.
	Lost bool
	// TimedOut is set if the command was terminated after Limits.MaxRuntime.
	TimedOut bool
	// SupervisorKilled is set if the supervisor died and the wrapper killed the tree.
	SupervisorKilled bool
	// CutShort is set if processes outlived the command and had to be terminated.
	CutShort bool
	// Signal is a stop signal that another program or the terminal sent to the command's process
	// group or to the whole tree, or 0. It needs Linux and Limits.Settle.
	Signal syscall.Signal
}

// Tree is a running command with all of its descendants. Its methods are safe
// for concurrent use.
type Tree struct {
	limits     Limits
	warnf      func(format string, args ...any) // may be nil
	supervisor *exec.Cmd
	requests   *os.File     // pipe to the supervisor
	backstop   *clock.Timer // kills the supervisor if it fails to act in time
	overdue    atomic.Bool  // the backstop fired

	mu       sync.Mutex // guards the next three fields
	deadline clock.Instant
	latest   clock.Instant // latest time for the backstop, regardless of renewals
	killed   bool          // Terminate or Kill was called

	started chan frame // the first report, if any
	group   int        // set before Start returns, if known
	stopped chan syscall.Signal
	done    chan struct{}
	result  Result // set before done is closed
}

// Start runs c under a supervisor, in a new process group that inherits this process's open files.
// It returns once the command is running or the supervisor has been killed, which Wait reports.
// Errors include ErrTooLate and *exec.Error.
//
// Several commands may run at once. The calling process becomes a child subreaper. If a supervisor is
// killed, it takes all of its new children for orphans, so it must start them only with Start while a
// command runs. Start calls ReserveThreads.
func Start(c Command) (*Tree, error) {
	ReserveThreads()
	if newPlan(c.Limits, c.Deadline).tooLate(clock.System().Now()) {
		return nil, ErrTooLate // the backstop would kill the supervisor before it could say so
	}
	if err := becomeSubreaper(); err != nil {
		return nil, err
	}

	childRequests, requests, err := os.Pipe()
	if err != nil {
		return nil, err
	}

	reports, childReports, err := os.Pipe()
	if err != nil {
		childRequests.Close()
		requests.Close()
		return nil, err
	}

	t := &Tree{
		limits: c.Limits, deadline: c.Deadline, latest: math.MaxInt64, requests: requests, warnf: c.Warnf,
		started: make(chan frame, 1), stopped: make(chan syscall.Signal, 1), done: make(chan struct{}),
	}

	t.supervisor, err = startSupervisor(c, childRequests, childReports)
	childRequests.Close()
	childReports.Close()
	if err != nil {
		requests.Close()
		reports.Close()
		return nil, fmt.Errorf("start supervisor: %w", err)
	}

	t.backstop = clock.AfterFunc(clock.System(), c.Limits.backstop(c.Deadline), t.takeOver)
	_ = writeStart(requests, c) // it fails only if the supervisor has exited, which monitor reports
	go t.monitor(reports)
	return t.awaitStart(c.Path)
}

// startSupervisor passes the pipes and the command's streams under their current descriptor numbers. When exec.Cmd
// renumbers files, it can overwrite other inherited descriptors.
func startSupervisor(c Command, requests, reports *os.File) (*exec.Cmd, error) {
	self, err := executable()
	if err != nil {
		return nil, err
	}

	stdin := os.Stdin
	if c.Detach {
		var input *os.File
		if stdin, input, err = os.Pipe(); err != nil {
			return nil, err
		}
		defer stdin.Close()
		go func() {
			defer input.Close()
			input.WriteString(c.Input) // it fails if the command exits without reading
		}()
	}

	forkMu.Lock()
	defer forkMu.Unlock()
	args := []string{os.Args[0], subcommand}
	for _, f := range []*os.File{stdin, cmp.Or(c.Stdout, os.Stdout), cmp.Or(c.Stderr, os.Stderr), requests, reports} {
		fd := int(f.Fd())
		if err := closeOnExec(fd, false); err != nil {
			return nil, err
		}
		defer closeOnExec(fd, fd > unix.Stderr)
		args = append(args, strconv.Itoa(fd))
	}

	args = append(args, c.Limits.Margin.String(), c.Limits.Grace.String(), c.Limits.MaxRuntime.String(),
		c.Limits.Linger.String(), c.Limits.Settle.String())
	cmd := &exec.Cmd{
		Path: self, Args: args, Env: c.Env,
		Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr,
		// A separate group protects it from signals sent to the wrapper's group.
		SysProcAttr: &syscall.SysProcAttr{Setpgid: !c.Detach, Setsid: c.Detach},
	}

	spared.mu.Lock()
	defer spared.mu.Unlock()
	if spared.trees == 0 {
		spared.pids = children(os.Getpid())
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}

	spared.pids[cmd.Process.Pid] = true
	spared.trees++
	return cmd, nil
}

// closeOnExec sets or clears FD_CLOEXEC.
func closeOnExec(fd int, set bool) error {
	flags := 0
	if set {
		flags = unix.FD_CLOEXEC
	}
	_, err := unix.FcntlInt(uintptr(fd), unix.F_SETFD, flags)
	return err
}

func (t *Tree) awaitStart(path string) (*Tree, error) {
	first, ok := <-t.started
	if ok && first.kind == reportStarted {
		t.group = int(first.value)
		t.limitRuntime(clock.System().Now())
		return t, nil
	}

	<-t.done
	switch {
	case !ok:
		return t, nil // the command may have run: it can kill or stop the supervisor before the report
	case first.kind == reportExecFailed:
		return nil, &exec.Error{Name: path, Err: syscall.Errno(first.value)}
	case first.kind == reportSetupFailed:
		return nil, fmt.Errorf("set up supervisor: %w", syscall.Errno(first.value))
	}
	return nil, ErrTooLate
}

// limitRuntime makes the backstop enforce MaxRuntime.
func (t *Tree) limitRuntime(started clock.Instant) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.latest = t.limits.end(started).Add(t.limits.Grace + t.limits.Margin)
	t.backstop.Reset(min(t.limits.backstop(t.deadline), t.latest))
}

// Extend sets a new lease deadline. It has no effect after Terminate or Kill.
func (t *Tree) Extend(deadline clock.Instant) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.killed {
		return
	}
	t.deadline = deadline
	t.backstop.Reset(min(t.limits.backstop(deadline), t.latest))
	t.send(frame{requestDeadline, int64(deadline)})
}

// Terminate sends SIGTERM now and SIGKILL within Limits.Grace. Use it when the lease is lost but
// cannot be granted again before its deadline.
func (t *Tree) Terminate() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.killed = true
	t.deadline = min(t.deadline, clock.System().Now().Add(t.limits.Grace+t.limits.Margin))
	t.backstop.Reset(t.limits.backstop(t.deadline))
	t.send(frame{requestDeadline, int64(t.deadline)})
}

// Kill kills all processes immediately and marks the lease as lost.
func (t *Tree) Kill() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.killed = true
	t.deadline = 0
	t.backstop.Reset(clock.System().Now().Add(t.limits.Margin / 2))
	t.send(frame{requestDeadline, 0})
}

// Signal sends sig to the command's process group.
func (t *Tree) Signal(sig syscall.Signal) { t.send(frame{requestSignal, int64(sig)}) }

// Group returns the command's process group ID, or 0 if it is unknown.
func (t *Tree) Group() int { return t.group }

// Stopped delivers the signal that stopped the command. It buffers one signal and drops the rest.
func (t *Tree) Stopped() <-chan syscall.Signal { return t.stopped }

// Done is closed when all of the command's processes have exited.
func (t *Tree) Done() <-chan struct{} { return t.done }

// Wait blocks until all of the command's processes have exited.
func (t *Tree) Wait() Result {
	<-t.done
	return t.result
}

// send drops the request if the pipe is full, because a stopped supervisor does not read. The
// backstop covers that case. A write deadline would also drop it whenever this process stalls.
func (t *Tree) send(f frame) {
	if pipe, err := t.requests.SyscallConn(); err == nil {
		pipe.Control(func(fd uintptr) { unix.Write(int(fd), f.encode()) }) // os.Pipe is non-blocking
	}
}

// takeOver kills the supervisor, which reparents the command's processes to this one.
func (t *Tree) takeOver() {
	t.overdue.Store(true)
	t.supervisor.Process.Kill()
}

// monitor waits for the supervisor to exit, and kills the tree if the supervisor did not finish.
func (t *Tree) monitor(reports *os.File) {
	defer func() {
		spared.mu.Lock()
		defer spared.mu.Unlock()
		spared.trees--
		close(t.done)
	}()

	orphans := tree{survived: t.warnSurvivor}
	final := t.read(reports, &orphans)
	spared.mu.Lock()
	t.supervisor.Wait() // it is brief, because only its exit closes the pipe
	delete(spared.pids, t.supervisor.Process.Pid)
	spared.mu.Unlock()
	t.backstop.Stop()
	reports.Close()
	t.requests.Close()
	if final {
		return
	}

	orphans.kill()
	t.mu.Lock()
	defer t.mu.Unlock()
	now := clock.System().Now()
	tooLate := newPlan(t.limits, t.deadline).tooLate(now)
	timedOut := !now.Before(t.latest)
	t.result = Result{SupervisorKilled: true, Lost: tooLate || t.overdue.Load() && !timedOut, TimedOut: timedOut}
}

// read handles reports until EOF and returns whether it saw a final report.
func (t *Tree) read(reports *os.File, orphans *tree) (final bool) {
	defer close(t.started)
	for {
		f, err := readFrame(reports)
		if err != nil {
			return final
		}
		switch f.kind {
		case reportStarted:
			orphans.command = int(f.value)
			t.started <- f
		case reportStopped:
			select {
			case t.stopped <- syscall.Signal(f.value):
			default:
			}
		case reportLate, reportExecFailed, reportSetupFailed:
			t.started <- f
			final = true
		case reportLingering:
			t.warnAbout(int(f.value), "the command has exited; waiting for %s, which it has started")
		case reportSurvivor:
			t.warnSurvivor(int(f.value))
		case reportSignaled:
			t.result.Signal = syscall.Signal(f.value)
		case reportCutShort:
			t.result.CutShort = true
		case reportExited, reportLost, reportTimedOut:
			t.result.Status = syscall.WaitStatus(f.value)
			t.result.Lost = f.kind == reportLost
			t.result.TimedOut = f.kind == reportTimedOut
			final = true
		}
	}
}

func (t *Tree) warnSurvivor(pid int) {
	if errors.Is(unix.Kill(pid, 0), unix.EPERM) {
		t.warnAbout(
			pid,
			"cannot stop %s, which belongs to another user and may outlive the lease: kill it as that user",
		)
		return
	}

	t.warnAbout(pid, "%s is still running after SIGKILL, and may outlive the lease")
}

// warnAbout leaves out the arguments of the process, which may have secrets.
func (t *Tree) warnAbout(pid int, format string) {
	if t.warnf == nil {
		return
	}

	process := fmt.Sprintf("process %d", pid)
	if name := processName(pid); name != "" {
		process += fmt.Sprintf(" (%q)", name)
	}

	t.warnf(format, process)
}
