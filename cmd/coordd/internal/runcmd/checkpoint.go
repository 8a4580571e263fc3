package runcmd

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/savedir"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// With --checkpoint-dir, a command keeps its state in a directory, and coordd stores that directory
// in the cluster as a checkpoint, so that the lease's next holder can continue on another machine.
// This file has the flags, and the steps of a term that restore the directory and save it for the
// last time. Type saver does the copying.

const (
	// dirKey is the default checkpoint name for --checkpoint-dir.
	dirKey = "dir"
	// finalSaveTimeout limits the save after the command exits, unless a key must wait for the cluster.
	finalSaveTimeout = 10 * time.Second
)

// Compile-time check that the largest directory fits in a checkpoint.
const _ = uint(checkpoints.MaxValue - savedir.MaxBytes)

// dirFlags holds --checkpoint-dir and its related flags.
type dirFlags struct {
	path    string // empty if checkpointing is off
	absPath string // for messages; check sets it early, because finding it could hang under the lease
	key     cli.KeyFlag
	restore flagset.Choice
	wait    time.Duration // --restore-wait
	confirm cli.ConfirmFlag
}

// The values of --restore.
const (
	restoreComplete = "complete" // require a read that cannot have missed a confirmed save
	restoreAny      = "any"      // after --restore-wait, accept state that may be older
)

func (f *dirFlags) register(fs *pflag.FlagSet) {
	fs.StringVar(&f.path,
		"checkpoint-dir", "", "`directory` to restore before the command starts and save while it runs")
	fs.StringVar((*string)(&f.key), "checkpoint-key", dirKey, "checkpoint `name` for --checkpoint-dir")
	f.restore = flagset.NewChoice(restoreComplete, restoreAny)
	fs.Var(&f.restore, "restore", "require a complete read, or accept any state after --restore-wait")
	fs.DurationVar(&f.wait, "restore-wait", 10*time.Second, "how long to wait for a complete read")
	f.confirm.Register(fs)
}

// checkpointDirFlags are the flags that need --checkpoint-dir.
var checkpointDirFlags = []string{"checkpoint-key", "restore", "restore-wait"}

func (f *dirFlags) validate(lease string, given func(flag string) bool) error {
	if f.path == "" {
		if slices.ContainsFunc(checkpointDirFlags, given) {
			return cli.Usagef("--checkpoint-key, --restore and --restore-wait require --checkpoint-dir")
		}
		return nil
	}
	if f.wait <= 0 {
		return cli.Usagef("invalid --restore-wait %v: want more than 0s", f.wait)
	}

	_, err := f.key.Key(lease)
	return err
}

// check validates the directory, to fail before the lease is acquired.
func (f *dirFlags) check() (err error) {
	if f.path == "" {
		return nil
	}
	if err := savedir.Check(f.path); err != nil {
		return cli.Usagef("--checkpoint-dir %s: %w", f.path, err)
	}

	f.absPath, err = filepath.Abs(f.path)
	return err
}

// restore restores the directory and returns its saver, or nil without --checkpoint-dir. It stops
// if the lease is lost.
func (j *job) restore(c *client.Client, lease *client.Lease) (s *saver, err error) {
	if j.dir.path == "" {
		return nil, nil
	}

	sig, err := j.interruptible(lease.Context(), func(ctx context.Context) (err error) {
		s, err = j.openSaver(ctx, c, lease)
		return err
	})

	if sig != 0 {
		s.close()
		return nil, j.interruptedBeforeStart(sig)
	}
	if err != nil {
		return nil, cli.Exit(cli.ExitCode(err), fmt.Errorf("run %s: restore %s: %w", j.name, j.dir.path, err))
	}
	return s, nil
}

// interruptedBeforeStart records a signal that arrived before the command's start, and returns the
// exit error.
func (j *job) interruptedBeforeStart(sig unix.Signal) error {
	j.stopOn(sig)
	return j.routineExit(signalExitCode(sig), fmt.Errorf("interrupted by %s before the command for lease %q started",
		unix.SignalName(sig), j.name))
}

// openSaver opens, locks and restores the directory.
func (j *job) openSaver(ctx context.Context, c *client.Client, lease *client.Lease) (*saver, error) {
	var dir *savedir.Dir
	err := j.disk.do(0, func() (err error) {
		dir, err = savedir.Open(j.dir.path)
		if err != nil {
			return cli.Exit(cli.ExitUsage, err)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}

	dir.OnProgress(j.disk.progress)
	s := &saver{job: j, dir: dir, clock: clock.System()}
	if err := s.lock(ctx); err != nil {
		s.close()
		return nil, err
	}
	if err := s.restore(ctx, c, lease.Token(), lease.Proof()); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

// saveBriefly is the final save of a run that completes no key. s may be nil.
func (j *job) saveBriefly(s *saver) error {
	if s == nil {
		return nil
	}

	ctx, cancel := context.WithTimeoutCause(context.Background(), finalSaveTimeout,
		fmt.Errorf("timed out after %v", finalSaveTimeout))
	defer cancel()

	sig, err := j.interruptible(ctx, s.saveFinal)
	j.stopping = j.stopping || sig != 0
	j.interrupted = j.interrupted || sig == unix.SIGINT
	return j.notSaved(err)
}

// saveWhileHeld is the final save of a run that completes its key. Later keys depend on that state, so it outlasts
// any outage that the lease does. s may be nil.
func (j *job) saveWhileHeld(lease *client.Lease, s *saver) error {
	if s == nil {
		return nil
	}

	const warning = "saving the final state first; repeat the signal to give up and pause the job"
	return j.untilRepeatedSignal(lease.Context(), warning, func(ctx context.Context) error {
		return reportIfSlow(ctx, s.saveFinal, func(err error) {
			j.warnf("%s", errs.OneLine(errs.Advise(j.notSaved(err), "keeping the lease and retrying")))
		})
	})
}

// notSaved describes the error of a final save, which may be nil.
func (j *job) notSaved(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("run %s: final state of %s is not saved: %w", j.name, j.dir.path, err)
}

// withSaveError combines the command's error with that of the final save. The command's exit code
// takes precedence.
func (j *job) withSaveError(err, saveErr error) error {
	switch {
	case saveErr == nil:
		return err
	case cli.ExitCode(err) != 0:
		j.warnf("%s", errs.OneLine(saveErr))
		return err
	}

	err = cli.Exit(cli.ExitUnsaved, saveErr)
	if j.interrupted {
		err = cli.Interrupted(err)
	}
	return err
}

// interruptible runs do, cancels it on a termination signal, and always waits for it to return. It
// returns that signal, or 0. If the signal starts a drain (see drainState), do first gets up to
// --timeout to finish; the limit keeps the drain from waiting for the end of an outage.
func (j *job) interruptible(ctx context.Context, do func(context.Context) error) (ended syscall.Signal, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	done := make(chan error, 1)
	go func() { done <- do(ctx) }()

	var giveUp <-chan time.Time // set when a drain starts
	for {
		select {
		case err := <-done:
			return ended, err
		case <-giveUp:
			ended = unix.SIGTERM
			cancel(&cli.SignalError{Signal: ended})
		case ended = <-j.retired():
			cancel(&cli.SignalError{Signal: ended})
		case sig := <-j.signals:
			switch {
			case sig == unix.SIGTSTP:
				stopSelf()
			case j.drainOn(sig):
				giveUp = time.After(min(time.Duration(j.drainLimit), j.conn.Timeout))
			case cli.IsTermination(sig):
				ended = sig.(syscall.Signal)
				cancel(&cli.SignalError{Signal: ended})
			}
		}
	}
}
