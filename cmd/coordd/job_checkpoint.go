package main

import (
	"context"
	"fmt"
	"syscall"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/savedir"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
)

const (
	// dirKey is the name of a directory's checkpoint among those of its lease.
	dirKey = "dir"
	// lastTimeout bounds all tries to save what the command has left.
	lastTimeout = 10 * time.Second
)

// A directory that can be saved is a value that nodes take.
const _ = uint(checkpoints.MaxValue - savedir.MaxBytes)

// dirFlags are those of --checkpoint-dir.
type dirFlags struct {
	path    string // "": nothing is saved
	key     keyFlag
	restore choice
	wait    time.Duration
	confirm confirmFlag
}

const (
	restoreComplete = "complete"
	restoreAny      = "any"
)

func (f *dirFlags) register(fs *pflag.FlagSet) {
	fs.StringVar(&f.path, "checkpoint-dir", "", "a `folder` that is restored before the command starts, and saved while it runs and when it has ended")
	fs.StringVar((*string)(&f.key), "checkpoint-key", dirKey, "`name` of the folder's checkpoint among those of the lease")
	f.restore = newChoice(restoreComplete, restoreAny)
	fs.Var(&f.restore, "restore", "what to restore: a state that is certain to be the newest confirmed one, or after --restore-wait what there is")
	fs.DurationVar(&f.wait, "restore-wait", 10*time.Second, "how long to wait for a complete read before the command starts")
	f.confirm.register(fs)
}

func (f *dirFlags) validate(lease string, given func(flag string) bool) error {
	if f.path == "" {
		if given("checkpoint-key") || given("restore") || given("restore-wait") {
			return usagef("--checkpoint-key, --restore and --restore-wait are of --checkpoint-dir: give that too")
		}
		return nil
	}
	if f.wait <= 0 {
		return usagef("invalid --restore-wait %v: want more than 0s", f.wait)
	}
	_, err := f.key.of(lease)
	return err
}

// check looks at the directory before the lease is asked for: nobody is there to ask.
func (f *dirFlags) check() error {
	if f.path == "" {
		return nil
	}
	if err := savedir.Check(f.path); err != nil {
		return usagef("--checkpoint-dir %s: %w", f.path, err)
	}
	return nil
}

// restore makes the directory what was saved last, and returns who saves it from then on;
// nil if nothing is to be saved. It ends with the lease.
func (j *job) restore(c *client.Client, lease *client.Lease) (s *saver, err error) {
	if j.dir.path == "" {
		return nil, nil
	}
	sig, err := j.heed(lease.Context(), func(ctx context.Context) (err error) {
		s, err = j.restored(ctx, c, lease.Token())
		return err
	})
	switch {
	case sig != 0:
		s.close()
		j.interrupted = sig == unix.SIGINT
		return nil, j.ordinary(128+int(sig), fmt.Errorf("ended by %s before the command of lease %q was started", unix.SignalName(sig), j.name))
	case err != nil:
		return nil, &exit{exitCode(err), fmt.Errorf("run %s: restore %s: %w", j.name, j.dir.path, err)}
	}
	return s, nil
}

func (j *job) restored(ctx context.Context, c *client.Client, token tokens.Token) (*saver, error) {
	dir, err := savedir.Open(j.dir.path)
	if err != nil {
		return nil, &exit{exitUsage, err}
	}
	s := &saver{job: j, dir: dir, clock: clock.System()}
	if err = s.lock(ctx); err == nil {
		err = s.restore(ctx, c, token)
	}
	if err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

// campaigns reports whether another term may go better than one whose directory was not
// restored.
func campaigns(err error) bool { return exitCode(err) == exitUnavailable || exitCode(err) == exitLost }

// saveLast saves what the command has left, while the lease is still held, and returns why
// that could not be done.
func (j *job) saveLast(s *saver) error {
	if s == nil {
		return nil
	}
	defer s.close()
	ctx, cancel := context.WithTimeoutCause(context.Background(), lastTimeout, fmt.Errorf("gave up after %v", lastTimeout))
	defer cancel()
	sig, err := j.heed(ctx, s.last)
	j.told = j.told || sig != 0
	j.interrupted = j.interrupted || sig == unix.SIGINT
	if err != nil {
		err = fmt.Errorf("run %s: what the command left in %s is not saved: %w", j.name, j.dir.path, err)
	}
	return err
}

// orUnsaved is the end of a job whose directory was not saved, for that reason if there
// is one.
func (j *job) orUnsaved(err, unsaved error) error {
	switch {
	case unsaved == nil:
		return err
	case exitCode(err) != 0:
		j.say("%s", oneLine(unsaved))
		return err
	}
	err = &exit{exitUnsaved, unsaved}
	if j.interrupted {
		err = &interrupted{err}
	}
	return err
}

// heed does something that signals end, as they do a wait for the lease. It returns the
// one that has.
func (j *job) heed(ctx context.Context, do func(context.Context) error) (ended syscall.Signal, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	done := make(chan error, 1)
	go func() { done <- do(ctx) }()
	for {
		select {
		case err := <-done:
			return ended, err
		case sig := <-j.signals:
			switch {
			case sig == unix.SIGTSTP:
				stopSelf()
			case endsWait(sig):
				ended = sig.(syscall.Signal)
				cancel(&signalled{ended})
			}
		}
	}
}
