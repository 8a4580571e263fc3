package supervisor

import (
	"os"
	"os/signal"
	"runtime"
	"strconv"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// witness is the PID of an idle process in the command's group. It tells whether a stop signal went
// to that group or to the whole tree, which the command's exit status does not. 0 means none.
//
// The kernel queues a signal for all members of a group before any of them can be reaped, and the
// witness blocks signals and takes the lowest number first. It therefore sees a stop signal before
// the request to exit, however soon that follows. A Go program could not promise this, so the witness
// is a fork that only makes system calls. It has no exit signal, so reap does not wait for it.
type witness int

// witnessExit asks the witness to exit. Its number is above those of the stop signals.
const witnessExit = unix.SIGPWR

// startWitness must run on a locked thread, because the witness dies with that thread.
func startWitness() (witness, error) {
	set := uint64(1) << (witnessExit - 1)
	for _, sig := range stopSignals {
		if !signal.Ignored(sig) { // as under nohup
			set |= 1 << (sig - 1)
		}
	}

	var all, old unix.Sigset_t
	for i := range all.Val {
		all.Val[i] = ^all.Val[i]
	}
	if err := unix.PthreadSigmask(unix.SIG_SETMASK, &all, &old); err != nil {
		return 0, err
	}
	defer unix.PthreadSigmask(unix.SIG_SETMASK, &old, nil)
	pid, errno := forkWitness(set, uintptr(unix.Getpid()))
	if errno != 0 {
		return 0, errno
	}
	return witness(pid), nil
}

// forkWitness returns only in the parent. The child has no Go runtime, so it must not allocate or
// grow its stack. Its exit code is the first stop signal, or 0. It disregards signals from the
// supervisor, and from the command itself, as in trap 'kill 0' EXIT.
//
//go:nosplit
//go:norace
//go:nocheckptr
func forkWitness(set uint64, parent uintptr) (uintptr, syscall.Errno) {
	var info struct { // siginfo_t
		_      [3]int32
		_      [0]uintptr
		sender int32
		_      [116]byte
	}
	if pid, _, errno := syscall.RawSyscall6(unix.SYS_CLONE, 0, 0, 0, 0, 0, 0); pid != 0 || errno != 0 {
		return pid, errno
	}

	syscall.RawSyscall6(unix.SYS_PRCTL, unix.PR_SET_PDEATHSIG, uintptr(unix.SIGKILL), 0, 0, 0, 0)
	for {
		if now, _, _ := syscall.RawSyscall6(unix.SYS_GETPPID, 0, 0, 0, 0, 0, 0); now != parent {
			syscall.RawSyscall6(unix.SYS_EXIT, 0, 0, 0, 0, 0, 0)
		}
		sig, _, errno := syscall.RawSyscall6(unix.SYS_RT_SIGTIMEDWAIT, uintptr(unsafe.Pointer(&set)),
			uintptr(unsafe.Pointer(&info)), 0, 8, 0, 0)
		command, _, _ := syscall.RawSyscall6(unix.SYS_GETPGID, 0, 0, 0, 0, 0, 0)
		switch sender := uintptr(info.sender); {
		case errno != 0:
		case sig == uintptr(witnessExit):
			syscall.RawSyscall6(unix.SYS_EXIT, 0, 0, 0, 0, 0, 0)
		case sender != parent && sender != command:
			syscall.RawSyscall6(unix.SYS_EXIT, sig, 0, 0, 0, 0, 0)
		}
	}
}

// forkExec is like syscall.ForkExec, but puts the witness into the new process group before the
// command runs. The process starts as this program, and waits in execAfterJoin.
func (w witness) forkExec(path string, argv []string, attr *syscall.ProcAttr) (int, error) {
	if w == 0 {
		return syscall.ForkExec(path, argv, attr)
	}

	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM, 0)
	if err != nil {
		return 0, err
	}

	unix.CloseOnExec(fds[0])
	socket := os.NewFile(uintptr(fds[0]), "command")
	defer socket.Close()
	self, _ := executable() // it cannot fail on Linux
	pid, err := syscall.ForkExec(self, append([]string{os.Args[0], execSubcommand, strconv.Itoa(fds[1]), path},
		argv...), attr)
	unix.Close(fds[1])
	if err != nil {
		return 0, err
	}

	unix.Setpgid(int(w), pid)
	frame{}.writeTo(socket)
	if failure, err := readFrame(socket); err == nil { // a successful exec closes the socket
		syscall.Wait4(pid, nil, 0, nil)
		return 0, syscall.Errno(failure.value)
	}
	return pid, nil
}

// execAfterJoin becomes the command, or reports why it cannot. Its arguments are a socket, path and argv.
func execAfterJoin(args []string) {
	fd, _ := strconv.Atoi(args[0])
	unix.CloseOnExec(fd)
	socket := os.NewFile(uintptr(fd), "supervisor")
	runtime.LockOSThread() // exec keeps only this thread's parent-death signal
	unix.Prctl(unix.PR_SET_PDEATHSIG, uintptr(unix.SIGKILL), 0, 0, 0)
	if _, err := readFrame(socket); err == nil {
		errno, _ := syscall.Exec(args[1], args[2:], os.Environ()).(syscall.Errno)
		frame{reportExecFailed, int64(errno)}.writeTo(socket)
	}
}

// stop ends the witness, and returns the stop signal that it received, or 0.
func (w witness) stop() syscall.Signal {
	if w == 0 {
		return 0
	}
	unix.Kill(int(w), witnessExit)
	unix.Kill(int(w), unix.SIGCONT)
	var status syscall.WaitStatus
	for {
		if _, err := syscall.Wait4(int(w), &status, unix.WALL, nil); err != unix.EINTR {
			return syscall.Signal(max(status.ExitStatus(), 0))
		}
	}
}
