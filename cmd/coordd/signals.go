package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// signalError is the cause of a context that a signal canceled.
type signalError struct{ syscall.Signal }

func (s *signalError) Error() string { return "interrupted by " + unix.SignalName(s.Signal) }

// notify is like signal.Notify, but leaves ignored signals ignored. That keeps nohup effective for
// child processes.
func notify(c chan<- os.Signal, signals ...os.Signal) {
	for _, sig := range signals {
		if !signal.Ignored(sig) {
			signal.Notify(c, sig)
		}
	}
}

// catchSignals receives the signals to forward to the command. It also catches SIGPIPE, so that a
// closed stderr does not kill this process and the command with it.
func catchSignals() chan os.Signal {
	c := make(chan os.Signal, 16)
	notify(c, unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT, unix.SIGUSR1, unix.SIGUSR2,
		unix.SIGWINCH, unix.SIGCONT, unix.SIGTSTP, unix.SIGPIPE)
	return c
}

// cancelOnSignal cancels ctx with a signalError on a termination signal. It also catches SIGPIPE,
// so that the lease can be withdrawn if stdout is closed.
func cancelOnSignal(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	signals := make(chan os.Signal, 1)
	notify(signals, unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT, unix.SIGPIPE)
	go func() {
		for {
			select {
			case sig := <-signals:
				if isTermination(sig) {
					cancel(&signalError{Signal: sig.(syscall.Signal)})
				}
			case <-ctx.Done():
				return
			}
		}
	}()
	return ctx, func() {
		signal.Stop(signals)
		cancel(nil)
	}
}

// isTermination reports whether sig interrupts a wait.
func isTermination(sig os.Signal) bool {
	return sig == unix.SIGINT || sig == unix.SIGTERM || sig == unix.SIGHUP || sig == unix.SIGQUIT
}

// endsJob reports whether the forwarded signals rule out another term. SIGHUP and the others may
// just request a reload, so they count only if they killed the command.
func endsJob(forwarded map[syscall.Signal]bool, status syscall.WaitStatus) bool {
	return forwarded[unix.SIGINT] || forwarded[unix.SIGTERM] || forwarded[unix.SIGQUIT] ||
		status.Signaled() && forwarded[status.Signal()]
}

// interruptSelf kills this process with SIGINT, unless SIGINT was ignored at startup.
func interruptSelf() {
	signal.Reset(unix.SIGINT)
	unix.Kill(unix.Getpid(), unix.SIGINT)
	time.Sleep(time.Second) // the signal may be delivered to another thread
}

// stopSelf suspends this process until it receives SIGCONT.
func stopSelf() { unix.Kill(unix.Getpid(), unix.SIGSTOP) }
