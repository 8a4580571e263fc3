//go:build unix && !linux

package supervisor

import (
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// tree is the command's process group. Processes that leave it cannot be found on this platform.
type tree struct {
	command  int                  // PID and process group ID; 0 if not started
	status   *syscall.WaitStatus  // nil while the command runs
	stopped  func(syscall.Signal) // if not nil, called when the command has been stopped
	survived func(pid int)        // never called on this platform
}

func becomeSubreaper() error { return nil }

func executable() (string, error) { return os.Executable() }

func commandAttr() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

func children(int) map[int]bool { return map[int]bool{} }

// reap collects the command's exit status and reports whether its group is empty.
func (t *tree) reap() (none bool) {
	if t.command == 0 {
		return true
	}

	for t.status == nil {
		var ws syscall.WaitStatus
		pid, err := syscall.Wait4(t.command, &ws, unix.WNOHANG|unix.WUNTRACED, nil)
		switch {
		case err == unix.EINTR:
		case err != nil: // not our child: the supervisor was killed
			return !t.running()
		case pid == 0:
			return false
		case ws.Stopped():
			if t.stopped != nil {
				t.stopped(ws.StopSignal())
			}
		default:
			t.status = &ws
		}
	}
	return !t.running()
}

// running reports whether the group has a live process.
func (t *tree) running() bool { return unix.Kill(-t.command, 0) == nil }

func (t *tree) signalGroup(sig syscall.Signal) {
	if t.status == nil && t.command != 0 {
		unix.Kill(-t.command, sig)
	}
}

func (t *tree) signal(sig syscall.Signal) {
	if t.command != 0 {
		unix.Kill(-t.command, sig)
	}
}

func (t *tree) kill() {
	for !t.reap() {
		t.signal(unix.SIGKILL)
		time.Sleep(time.Millisecond)
	}
}

// witness needs Linux. On this platform, only signals to the wrapper are noticed.
type witness int

func startWitness() (witness, error) { return 0, nil }

func (witness) forkExec(path string, argv []string, attr *syscall.ProcAttr) (int, error) {
	return syscall.ForkExec(path, argv, attr)
}

func execAfterJoin([]string) {}

func (witness) stop() syscall.Signal { return 0 }
