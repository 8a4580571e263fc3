package runcmd

import (
	"os"
	"os/signal"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/cmd/coordd/internal/supervisor"
)

// terminal shares the controlling terminal with the command.
//
// Only a terminal's foreground process group can read from it and receives Ctrl-C and Ctrl-Z. The
// command runs in a group of its own, which the user's shell knows nothing about. So if this process
// is in the foreground, it passes the foreground to the command's group. It takes it back when the
// command stops or exits, and repeats the stop or the signal in its own group for the shell to see.
//
// A nil terminal stands for a process without one, and does nothing.
type terminal struct {
	file     *os.File
	own      int  // this process's group
	onDemand bool // see openTerminal
}

// openTerminal returns the controlling terminal, or nil. With onDemand, the command moves to the
// foreground only when it uses the terminal. Until then Ctrl-C reaches this process.
func openTerminal(onDemand bool) *terminal {
	file, err := os.OpenFile("/dev/tty", os.O_RDWR, 0)
	if err != nil {
		return nil
	}
	return &terminal{file: file, own: unix.Getpgrp(), onDemand: onDemand}
}

// inPipeline reports whether a standard stream is a pipe. The program at its other end, such as a
// pager, shares this process's group and may need the terminal. Some shells use sockets for pipes.
func inPipeline() bool {
	return slices.ContainsFunc([]*os.File{os.Stdin, os.Stdout, os.Stderr}, func(f *os.File) bool {
		info, err := f.Stat()
		return err == nil && info.Mode()&(os.ModeNamedPipe|os.ModeSocket) != 0
	})
}

// reclaim takes the foreground back from group, and resumes the processes of this group that were
// stopped for using the terminal meanwhile. It reports whether group had the foreground.
func (t *terminal) reclaim(group int) bool {
	if !t.restoreForeground(group) {
		return false
	}

	t.onDemand = true
	unix.Kill(0, unix.SIGCONT) // pid 0 is this process's group
	return true
}

// foreground returns the foreground process group, or 0 on error.
func (t *terminal) foreground() int {
	group, err := unix.IoctlGetInt(int(t.file.Fd()), unix.TIOCGPGRP)
	if err != nil {
		return 0
	}
	return group
}

// offer moves group to the foreground, unless the terminal is in on-demand mode.
func (t *terminal) offer(group int) {
	if t != nil && !t.onDemand {
		t.setForeground(group)
	}
}

// setForeground passes the foreground from this process to group, and reports whether group has it.
func (t *terminal) setForeground(group int) bool {
	if t == nil || group == 0 {
		return false
	}
	if t.foreground() == t.own {
		unix.IoctlSetPointerInt(int(t.file.Fd()), unix.TIOCSPGRP, group)
	}
	return t.foreground() == group
}

// restoreForeground takes the foreground back from group, and reports whether it did.
func (t *terminal) restoreForeground(group int) bool {
	if t == nil || group == 0 || t.foreground() != group {
		return false
	}

	// A background process gets SIGTTOU for this call, so ignore the signal from now on. Later
	// commands do not inherit that, because their supervisor catches it.
	signal.Ignore(unix.SIGTTOU)
	return unix.IoctlSetPointerInt(int(t.file.Fd()), unix.TIOCSPGRP, t.own) == nil
}

// onStop handles a command that sig has suspended. This process's group must stop too, because it
// is the only one that the shell can see and resume.
func (t *terminal) onStop(tree processTree, sig syscall.Signal) {
	if t == nil {
		return
	}
	if sig == unix.SIGTTIN || sig == unix.SIGTTOU {
		// The command used the terminal from the background. Let it continue in the foreground, if
		// this process can pass that on.
		if t.setForeground(tree.Group()) {
			tree.Signal(unix.SIGCONT)
		} else {
			unix.Kill(0, unix.SIGSTOP)
		}
		return
	}

	// Any other stop, such as Ctrl-Z, concerns the shell only if the job is in the foreground.
	restored := t.restoreForeground(tree.Group())
	if restored || t.foreground() == t.own {
		unix.Kill(0, unix.SIGSTOP)
	}
}

// close takes the terminal back after the command has exited. If a key (Ctrl-C, Ctrl-\) killed the
// command, it returns that signal. forwarded lists the signals that this process sent.
func (t *terminal) close(group int, r supervisor.Result, forwarded map[syscall.Signal]bool) (typed syscall.Signal) {
	if t == nil {
		return 0
	}
	defer t.file.Close()

	hadForeground := t.reclaim(group)
	sig := r.Status.Signal()
	typeable := sig == unix.SIGINT || sig == unix.SIGQUIT
	if !hadForeground || !typeable || forwarded[sig] {
		return 0
	}

	// Without the foreground change, this process's group would have received the signal too. Send
	// it now, so that an enclosing script stops. This process catches it.
	unix.Kill(0, sig)
	return sig
}
