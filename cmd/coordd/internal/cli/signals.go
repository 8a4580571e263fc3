package cli

import (
	"context"
	"os"
	"os/signal"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// SignalError is the cause of a context that a signal canceled.
type SignalError struct{ syscall.Signal }

func (s *SignalError) Error() string { return "interrupted by " + unix.SignalName(s.Signal) }

// Notify is like signal.Notify, but leaves ignored signals ignored. That keeps nohup effective for
// child processes.
func Notify(c chan<- os.Signal, signals ...os.Signal) {
	for _, sig := range signals {
		if !signal.Ignored(sig) {
			signal.Notify(c, sig)
		}
	}
}

// CancelOnSignal cancels ctx with a SignalError on a termination signal. It also catches SIGPIPE,
// so that the lease can be withdrawn if stdout is closed.
func CancelOnSignal(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	signals := make(chan os.Signal, 1)
	Notify(signals, unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT, unix.SIGPIPE)
	go func() {
		for {
			select {
			case sig := <-signals:
				if IsTermination(sig) {
					cancel(&SignalError{Signal: sig.(syscall.Signal)})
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

// NotifyShutdown cancels ctx on SIGINT, SIGTERM or, except under nohup, SIGHUP.
func NotifyShutdown(ctx context.Context) (context.Context, context.CancelFunc) {
	signals := []os.Signal{unix.SIGINT, unix.SIGTERM}
	if !signal.Ignored(unix.SIGHUP) {
		signals = append(signals, unix.SIGHUP)
	}
	return signal.NotifyContext(ctx, signals...)
}

// IsTermination reports whether sig interrupts a wait.
func IsTermination(sig os.Signal) bool {
	return sig == unix.SIGINT || sig == unix.SIGTERM || sig == unix.SIGHUP || sig == unix.SIGQUIT
}

// interruptSelf kills this process with SIGINT, unless SIGINT was ignored at startup.
func interruptSelf() {
	signal.Reset(unix.SIGINT)
	unix.Kill(unix.Getpid(), unix.SIGINT)
	time.Sleep(time.Second) // the signal may be delivered to another thread
}
