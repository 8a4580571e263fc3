package runcmd

import (
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

// catchSignals receives the signals to forward to the command, and SIGTTIN for terminal.reclaim.
func catchSignals() chan os.Signal {
	c := make(chan os.Signal, 16)
	cli.Notify(c, unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT, unix.SIGUSR1, unix.SIGUSR2,
		unix.SIGWINCH, unix.SIGCONT, unix.SIGTSTP, unix.SIGTTIN)
	return c
}

// drainState tracks a drain. With --drain, the first SIGTERM is not forwarded to the command: the
// current run may finish, and the job then stops. A second SIGTERM or the end of --drain interrupts
// the run. The zero value means that SIGTERM has its usual effect.
type drainState struct {
	// allowed is set from the request that records a run's start until the run ends or is interrupted. That request
	// cannot be taken back, so canceling it would leave an attempt that never ran.
	allowed bool
	since   time.Time        // zero until the signal
	expired <-chan time.Time // fires when --drain has elapsed
}

// drainOn starts to drain if sig asks for that. It reports whether it has handled sig.
func (j *job) drainOn(sig os.Signal) bool {
	if sig != unix.SIGTERM || !j.drain.allowed {
		return false
	}
	if !j.drain.since.IsZero() {
		// Already draining. Ignore a copy of the first signal, but not a deliberate second one.
		return time.Since(j.drain.since) <= duplicateSignal
	}

	j.stopping = true
	j.drain.since = time.Now()
	j.drain.expired = time.After(time.Duration(j.drainLimit))
	if j.onDrain != nil {
		j.onDrain()
	}

	j.infof("run %s: letting the run finish before exiting (--drain %v); repeat the signal to interrupt it",
		j.name, &j.drainLimit)
	return true
}

// retired returns the channel on which a reload of the crontab ends this job's scheduler. While the
// job holds the lease or is already stopping, it returns nil, which blocks in a select. A reload
// therefore never interrupts a run.
func (j *job) retired() <-chan syscall.Signal {
	if j.holding || j.stopping {
		return nil
	}
	return j.retire
}

// endsJob reports whether the forwarded signals rule out another term. SIGHUP and the others may
// just request a reload, so they count only if they killed the command.
func endsJob(forwarded map[syscall.Signal]bool, status syscall.WaitStatus) bool {
	askedToStop := forwarded[unix.SIGINT] || forwarded[unix.SIGTERM] || forwarded[unix.SIGQUIT]
	killedByForwarded := status.Signaled() && forwarded[status.Signal()]
	return askedToStop || killedByForwarded
}

// stopSelf suspends this process until it receives SIGCONT.
func stopSelf() { unix.Kill(unix.Getpid(), unix.SIGSTOP) }
