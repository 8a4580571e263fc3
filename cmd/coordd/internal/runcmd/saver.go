package runcmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/savedir"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

const (
	// saveInterval is the minimum time between saves. saveRetryDelay applies after a failure.
	saveInterval   = 100 * time.Millisecond
	saveRetryDelay = time.Second
	// saveTimeout limits a background save, so that it does not hold up newer state.
	saveTimeout = 5 * time.Second
	// settleTimeout is how long the directory may change continuously before a warning.
	settleTimeout = 10 * time.Second
)

// saver keeps --checkpoint-dir in a checkpoint, a value that the cluster stores for the lease's
// next holder. It restores the directory before the command starts, saves it in the background while
// the command runs, and saves it once more after the command has exited.
//
// The command does not say when it writes, so the saver polls. To keep that cheap, it first lists
// the files' attributes, reads the files only if the listing has changed, and writes the checkpoint
// only if their contents have. File operations go through job.disk, because they may hang.
//
// A saver is not safe for concurrent use, and its own goroutine owns it between start and stop. A
// job without a directory has a nil saver, which the start, stop and close methods accept.
type saver struct {
	job        *job
	dir        *savedir.Dir
	clock      clock.Clock
	checkpoint interface {
		Put(ctx context.Context, data []byte) error
		OneSite() bool
		WithoutArbiter() bool
	}

	saved  []byte          // the last confirmed value, or nil if unknown
	read   savedir.Listing // the directory state that saved corresponds to
	seen   savedir.Listing // the latest directory state
	seenAt clock.Instant   // when that state was first seen

	reported      saveProblem   // the ongoing problem that was last reported
	oneSite       bool          // the last save was confirmed by only one site
	noArbiter     bool          // the last save went without the arbiter
	changingSince clock.Instant // start of the continuous changes, or 0

	cancel context.CancelFunc
	ended  chan struct{}
}

// saveProblem classifies a failed save.
type saveProblem int

const (
	problemNone        saveProblem = iota
	problemChanging                // the directory changed while it was read
	problemInvalid                 // its contents cannot be saved
	problemUnconfirmed             // the cluster did not confirm the write
)

// putError marks an error from the cluster, as opposed to the file system.
type putError struct{ error }

func (e *putError) Unwrap() error { return e.error }

// lock waits up to --restore-wait for exclusive use of the directory.
func (s *saver) lock(ctx context.Context) error {
	ctx, cancel := cli.WithFlagTimeout(ctx, s.job.dir.wait, "--restore-wait")
	defer cancel()
	return s.job.disk.do(s.job.dir.wait, func() error { return s.dir.Lock(ctx) })
}

// restore replaces the directory's contents with the checkpoint. It validates
// the whole checkpoint before it changes anything.
func (s *saver) restore(ctx context.Context, c *client.Client, token tokens.Token, proof leases.Proof) error {
	saved, err := s.open(ctx, c, token, proof)
	if err != nil {
		return err
	}

	// Concurrent writes can leave several versions. The one that the cluster ranks first is restored.
	view := saved.View()
	files := savedir.Files{}
	s.checkpoint = saved
	if view.Winner != nil && !view.Winner.Value.Deleted {
		// A read also returns unconfirmed writes. Leaving s.saved nil makes the first save write the
		// value again, even if the command does not change it.
		files, err = savedir.Decode(view.Winner.Value.Data)
		if err != nil {
			return cli.Exit(cli.ExitInternal, fmt.Errorf("version %v of checkpoint %q is not a saved directory: %w",
				view.Winner.Dot, s.job.dir.key, err))
		}
	}
	if n := len(view.Others); n > 0 {
		s.job.warnf(
			"run %s: %d other versions of %s conflict with the restored one; see coordd checkpoint get %s --name %s",
			s.job.name, n, s.job.dir.path, s.job.name, s.job.dir.key,
		)
	}

	// If the cluster has no state, or may have older state, the local files may be the last copy.
	// Mark them as unsaved, so that Restore moves them aside instead of deleting them.
	if view.Winner == nil || !saved.Complete() {
		if err := s.recordSaved(nil); err != nil {
			return err
		}
	}

	err = s.job.disk.do(0, func() error {
		kept, err := s.dir.Restore(ctx, files, token.String())
		if kept != "" {
			s.job.warnf("run %s: moved unsaved files from %s to %s", s.job.name, s.job.dir.path, kept)
		}
		return err
	})
	if _, invalid := errors.AsType[*savedir.EntryError](err); invalid {
		return cli.Exit(cli.ExitUsage, err)
	}
	return err
}

// recordSaved notes on disk which files the cluster has, and which a restore may therefore delete.
func (s *saver) recordSaved(files savedir.Files) error {
	return s.job.disk.do(0, func() error { return s.dir.RecordSaved(files) })
}

// open reads the checkpoint. With --restore any, it falls back to an incomplete read.
func (s *saver) open(
	ctx context.Context, c *client.Client, token tokens.Token, proof leases.Proof,
) (*client.Checkpoint, error) {
	f := s.job.dir
	opts := []client.CheckpointOption{client.WithKey(string(f.key)), client.WithConfirmation(f.confirm.Confirmation())}
	completeCtx, cancel := cli.WithFlagTimeout(ctx, f.wait, "--restore-wait")
	defer cancel()

	saved, err := c.CheckpointOf(completeCtx, s.job.name, token, proof, opts...)
	if err == nil || ctx.Err() != nil {
		return saved, err
	}
	if !cli.Retryable(err) && !errors.Is(err, checkpoints.ErrStateLost) {
		return saved, err // an incomplete read would not help
	}
	if f.restore.Value != restoreAny {
		return nil, adviseRestore(err)
	}

	// Accept whatever the nodes that respond have.

	anyCtx, cancel := cli.WithTimeout(ctx, cli.AnyReadTimeout)
	defer cancel()

	soleWriter := clienthook.SoleWriter().(client.CheckpointOption) // the token was just granted
	opts = append(opts, client.WithAnyRead(), soleWriter)
	saved, anyErr := c.CheckpointOf(anyCtx, s.job.name, token, proof, opts...)
	if anyErr != nil { // no node responded, which the first error explains
		return nil, err
	}

	found := "restored %s, but it may be older than the last save"
	if saved.View().Winner == nil {
		found = "found no saved state, so %s starts empty"
	}

	s.job.warnf("run %s: "+found+": %s", s.job.name, f.path, errs.OneLine(err))
	return saved, nil
}

// adviseRestore tells the user what to do about a complete read that has failed with err.
func adviseRestore(err error) error {
	if incomplete, ok := errors.AsType[*checkpoints.IncompleteError](err); ok && incomplete.Paused() {
		return incomplete
	}
	if cli.Retryable(err) {
		return errs.Advise(err, "bring those back, or use --restore any to accept possibly older state")
	}
	return errs.Advise(err, "use --restore any to start from what is left, which may be nothing")
}

// start saves the directory periodically until stop is called.
func (s *saver) start() {
	if s == nil {
		return
	}

	ctx, cancel := context.WithCancel(context.Background())
	s.cancel = cancel
	s.ended = make(chan struct{})
	go func() {
		defer close(s.ended)
		for pause := saveInterval; cli.Sleep(ctx, pause); {
			err := s.saveOnce(ctx)
			if ctx.Err() != nil || errors.Is(err, checkpoints.ErrStale) { // the lease is lost
				return
			}
			pause = saveInterval
			if s.report(err) == problemUnconfirmed {
				pause = saveRetryDelay
			}
		}
	}()
}

func (s *saver) saveOnce(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, saveTimeout, fmt.Errorf("timed out after %v", saveTimeout))
	defer cancel()
	return s.save(ctx)
}

// stop cancels any save in progress and waits for the goroutine.
func (s *saver) stop() {
	if s != nil {
		s.cancel()
		<-s.ended
	}
}

func (s *saver) close() {
	if s != nil {
		s.job.disk.close(s.dir.Close)
	}
}

// save saves the directory if it has changed. It returns a savedir error, errDiskHung or a *putError.
func (s *saver) save(ctx context.Context) error {
	var state savedir.Listing
	err := s.job.disk.do(0, func() (err error) {
		state, err = s.dir.List()
		return err
	})
	if err != nil {
		return err
	}

	now := s.clock.Now()
	if !state.Equal(s.seen) {
		s.seen = state
		s.seenAt = now
	}
	if s.saved != nil && state.Equal(s.read) {
		return nil
	}

	// Tell Read if the directory has stayed the same for a whole interval; see savedir.Dir.Read.
	var settled savedir.Listing
	if now.Sub(s.seenAt) >= saveInterval {
		settled = s.seen
	}

	var files savedir.Files
	var read savedir.Listing
	err = s.job.disk.do(0, func() (err error) {
		files, read, err = s.dir.Read(settled)
		return err
	})
	if err != nil {
		return err
	}

	data, err := files.Encode()
	if err != nil {
		return err
	}
	if s.saved == nil || !bytes.Equal(data, s.saved) {
		if err := s.checkpoint.Put(ctx, data); err != nil {
			s.saved = nil // the write may have reached a node
			if errors.Is(err, peers.ErrUnconfirmed) {
				err = errs.Advise(err, "use --confirm local to accept a single copy")
			}
			return &putError{err}
		}
		_ = s.recordSaved(files) // on failure, the next restore just keeps extra backups
		s.reportSites()
		s.reportArbiter()
	}

	s.saved = data
	s.read = read
	return nil
}

// reportSites reports when saves start or stop being confirmed by only one site.
func (s *saver) reportSites() {
	before := s.oneSite
	s.oneSite = s.checkpoint.OneSite()
	switch {
	case s.oneSite && !before:
		s.job.warnf("run %s: %s is saved at one site only, because the other site does not respond",
			s.job.name, s.job.dir.path)
	case before && !s.oneSite:
		s.job.infof("run %s: %s is saved at two sites again", s.job.name, s.job.dir.path)
	}
}

// reportArbiter warns when local saves start to go without the arbiter.
func (s *saver) reportArbiter() {
	before := s.noArbiter
	s.noArbiter = s.checkpoint.WithoutArbiter()
	if s.noArbiter && !before {
		s.job.warnf("run %s: the arbiter does not respond, so a loss of saved state would go undetected", s.job.name)
	}
}

// report classifies the result of a save and prints each ongoing problem once.
func (s *saver) report(err error) saveProblem {
	now := s.clock.Now()
	problem := problemOf(err)
	if problem == problemNone {
		if s.reported != problemNone {
			s.job.infof("run %s: %s is saved again", s.job.name, s.job.dir.path)
		}
		s.reported = problemNone
		s.changingSince = 0
		return problem
	}

	// A change during a read is normal, and worth a warning only if it goes on for settleTimeout.
	if problem == problemChanging {
		if s.changingSince == 0 {
			s.changingSince = now
			return problem
		}
		if now.Sub(s.changingSince) < settleTimeout {
			return problem
		}
		err = fmt.Errorf("it changed continuously for %v; write each file as NAME.tmp and rename it", settleTimeout)
	} else {
		s.changingSince = 0
	}

	if s.reported != problem {
		s.reported = problem
		s.job.warnf("run %s: %s is not saved: %s", s.job.name, s.job.dir.path, errs.OneLine(err))
	}
	return problem
}

func problemOf(err error) saveProblem {
	_, rejected := errors.AsType[*putError](err)
	switch {
	case err == nil:
		return problemNone
	case errors.Is(err, savedir.ErrChanging):
		return problemChanging
	case rejected:
		return problemUnconfirmed
	}
	return problemInvalid
}

// saveFinal saves the directory after all writers have exited. It retries temporary errors until ctx is done, but
// those of the file system for at most finalSaveTimeout, so that one host cannot keep the lease forever.
func (s *saver) saveFinal(ctx context.Context) error {
	s.read = savedir.Listing{} // force a read: writes through mmap may not change file attributes

	began := time.Now()
	var lastErr error
	for {
		// An earlier error says more than that of a try which ctx has canceled.
		err := s.save(ctx)
		canceled := err != nil && ctx.Err() != nil
		if lastErr == nil || !canceled {
			lastErr = err
		}

		denied := cli.ExitCode(err) == cli.ExitDenied // credentials or a policy may be changing
		retry := problemOf(err) == problemChanging || cli.Retryable(err) || denied
		delay := saveInterval
		if time.Since(began) >= finalSaveTimeout {
			retry = retry && problemOf(err) == problemUnconfirmed
			delay = saveRetryDelay
		}
		if !retry || !cli.Sleep(ctx, delay) {
			return lastErr
		}
	}
}
