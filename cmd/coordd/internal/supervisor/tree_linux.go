package supervisor

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// tree is the command and all its descendants, as seen by their subreaper.
type tree struct {
	command  int                  // PID and process group ID; 0 if not started
	status   *syscall.WaitStatus  // nil while the command runs
	stopped  func(syscall.Signal) // if not nil, called when the command has been stopped
	survived func(pid int)        // if not nil, called for processes that kill has not ended after survivorDelay
}

// survivorDelay is how long a killed process may take to exit before it is reported.
const survivorDelay = 2 * time.Second

// orphanList lists the children of the main thread, which adopts all orphans. It stays open, so that kill finds them
// without a free file descriptor.
var orphanList = sync.OnceValues(func() (*os.File, error) {
	return os.Open(fmt.Sprintf("/proc/self/task/%d/children", os.Getpid()))
})

// becomeSubreaper makes this process the parent of its orphaned descendants.
func becomeSubreaper() error {
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("become a child subreaper (needs Linux 3.4): %w", err)
	}
	_, _ = orphanList() // it fails if /proc belongs to an outer PID namespace
	if _, err := os.ReadFile("/proc/thread-self/children"); err != nil {
		return fmt.Errorf("find child processes (needs /proc and CONFIG_PROC_CHILDREN): %w", err)
	}
	return nil
}

// executable returns a path to this program that works even if its file was replaced.
func executable() (string, error) { return "/proc/self/exe", nil }

// commandAttr gives the command its own process group and kills it when the starting thread exits.
// This is the only protection if wrapper and supervisor are killed together.
func commandAttr() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: unix.SIGKILL}
}

// reap collects exited children and reports whether none remain.
func (t *tree) reap() (none bool) {
	for {
		var ws syscall.WaitStatus
		pid, err := syscall.Wait4(-1, &ws, unix.WNOHANG|unix.WUNTRACED, nil)
		switch {
		case errors.Is(err, unix.EINTR):
		case err != nil: // ECHILD
			return true
		case pid == 0:
			return false
		case ws.Stopped():
			if pid == t.command && t.stopped != nil {
				t.stopped(ws.StopSignal())
			}
		case pid == t.command:
			t.status = &ws
		}
	}
}

// signalGroup sends sig to the command's process group. It does nothing once the command is reaped,
// because the ID may have been reused.
func (t *tree) signalGroup(sig syscall.Signal) {
	if t.status == nil && t.command != 0 {
		unix.Kill(-t.command, sig)
	}
}

// signal sends sig to every process of the tree.
func (t *tree) signal(sig syscall.Signal) { t.signalChildren(children(os.Getpid()), sig) }

// signalChildren sends sig to the given children of this process and their descendants.
func (t *tree) signalChildren(pids map[int]bool, sig syscall.Signal) {
	for pid := range pids {
		signalBranch(os.Getpid(), pid, sig)
	}
}

// kill sends SIGKILL until no process in the tree remains. In a wrapper, that includes the orphans of any other
// dead supervisor.
func (t *tree) kill() {
	began := time.Now()
	interval := time.Millisecond
	reported := false

	for before := map[int]bool{}; ; {
		pids, none := t.killOnce()
		if none {
			return
		}

		if !reported && time.Since(began) > survivorDelay {
			reported = true
			interval = 100 * time.Millisecond
			t.reportSurvivors(pids)
		}

		if maps.Equal(pids, before) {
			time.Sleep(interval) // still exiting, in uninterruptible sleep, or owned by another user
		}
		before = pids
	}
}

func (t *tree) reportSurvivors(pids map[int]bool) {
	if t.survived == nil {
		return
	}

	for _, pid := range sampleProcesses(pids) {
		t.survived(pid)
	}
}

// killOnce returns the children that it has signaled, and whether the tree is empty.
func (t *tree) killOnce() (pids map[int]bool, none bool) {
	spared.mu.Lock()
	defer spared.mu.Unlock()
	if len(spared.pids) == 0 && t.reap() {
		return nil, true
	}

	t.killGroup()
	pids = children(os.Getpid())
	maps.DeleteFunc(pids, func(pid int, _ bool) bool { return spared.pids[pid] })
	t.signalChildren(pids, unix.SIGKILL)
	if len(spared.pids) == 0 {
		return pids, false
	}

	for pid := range pids { // reap would also take the spared children
		syscall.Wait4(pid, nil, unix.WNOHANG, nil)
	}
	return pids, len(pids) == 0
}

// killGroup kills the command's process group atomically, so forks cannot outrun it. An unreaped
// child in the group proves that the group ID has not been reused.
func (t *tree) killGroup() {
	const peek = unix.WEXITED | unix.WNOHANG | unix.WNOWAIT | unix.WALL
	if t.command != 0 && unix.Waitid(unix.P_PGID, t.command, new(unix.Siginfo), peek, nil) == nil {
		unix.Kill(-t.command, unix.SIGKILL)
	}
}

// signalBranch signals pid, a child of parent, and then its descendants. Processes orphaned
// meanwhile are reparented to this process and found in the next pass.
func signalBranch(parent, pid int, sig syscall.Signal) {
	if parent == os.Getpid() {
		unix.Kill(pid, sig) // not yet reaped, so the PID cannot have been reused
	} else if fd, err := unix.PidfdOpen(pid, 0); err == nil {
		// Checking the parent after opening the pidfd guards against PID reuse.
		if parentOf(pid) == parent {
			unix.PidfdSendSignal(fd, sig, nil, 0)
		}
		unix.Close(fd)
	}
	for child := range children(pid) {
		signalBranch(pid, child, sig)
	}
}

// children lists the children of each thread of process pid.
func children(pid int) map[int]bool {
	out := map[int]bool{}
	add := func(list []byte, _ error) {
		for field := range strings.FieldsSeq(string(list)) {
			if child, err := strconv.Atoi(field); err == nil {
				out[child] = true
			}
		}
	}

	tasks, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid))
	for _, task := range tasks {
		add(os.ReadFile(task))
	}
	if f, err := orphanList(); err == nil && pid == os.Getpid() {
		add(io.ReadAll(io.NewSectionReader(f, 0, math.MaxInt64)))
	}
	return out
}

// parentOf returns the parent's PID, or 0 if the process does not exist.
func parentOf(pid int) int {
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	// The format is "12 (name) S 7 ...", and the name can contain any character.
	fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
	if len(fields) < 2 {
		return 0
	}
	parent, _ := strconv.Atoi(string(fields[1]))
	return parent
}
