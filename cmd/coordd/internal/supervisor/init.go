package supervisor

import (
	"os"
	"os/signal"
	"syscall"

	"golang.org/x/sys/unix"
)

// runAsInit does the work of a container's PID 1. It runs this program again as a child, forwards
// signals, reaps orphans and exits with the child's status. A separate process is needed because
// PID 1 cannot die from its own signals, and would confuse orphans with the command's processes.
// It returns only if the child cannot be started.
func runAsInit() {
	self, err := os.Executable()
	if err != nil {
		return
	}

	signals := make(chan os.Signal, 16)
	defer signal.Stop(signals)
	for _, sig := range []os.Signal{
		unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM, unix.SIGUSR1, unix.SIGUSR2,
		unix.SIGWINCH, unix.SIGTSTP, unix.SIGCONT,
	} {
		if !signal.Ignored(sig) {
			signal.Notify(signals, sig)
		}
	}

	// In its own group, the child does not receive Ctrl-C twice. If this process does not lead a
	// session, the terminal belongs to a shell outside the container.
	session, _ := unix.Getsid(0)
	attr := &syscall.SysProcAttr{Setpgid: session == 1}
	if tty, err := unix.Open("/dev/tty", unix.O_RDWR|unix.O_CLOEXEC, 0); err == nil {
		defer unix.Close(tty)
		attr.Foreground = attr.Setpgid
		attr.Ctty = tty
	}

	child, err := syscall.ForkExec(self, os.Args,
		&syscall.ProcAttr{Env: os.Environ(), Files: []uintptr{0, 1, 2}, Sys: attr})
	if err != nil {
		return
	}

	HideCommand()
	go func() {
		for sig := range signals {
			unix.Kill(child, sig.(syscall.Signal))
		}
	}()

	for {
		var status syscall.WaitStatus
		switch pid, _ := syscall.Wait4(-1, &status, unix.WUNTRACED, nil); {
		case pid != child:
		case status.Exited():
			os.Exit(status.ExitStatus())
		case status.Signaled():
			os.Exit(128 + int(status.Signal()))
		case attr.Foreground: // there is no shell to resume it after Ctrl-Z
			unix.Kill(-child, unix.SIGCONT)
		}
	}
}
