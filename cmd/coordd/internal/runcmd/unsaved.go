package runcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/savedir"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A key can be completed although its final state is not saved. A later run that restored the checkpoint would repeat
// that key's work. So it continues from the directory that has the state, and does not start anywhere else.

// lateSaveTimeout limits each step that saves a completed key's state late. It outlasts a grace period, and the TTL of
// a lost lease.
const lateSaveTimeout = 2 * time.Minute

// errUnsavedElsewhere is worth a retry within --wait, because the host that has the state may still save it.
var errUnsavedElsewhere = errs.Errorf(checkpoints.ErrStateLost, "the state is in another directory")

// mark lets the next key continue from the directory, should this one leave its state unsaved. If that fails too, the
// next key does not start. The saver must not be running.
func (s *saver) mark(write func(*savedir.Dir, savedir.Mark) error) {
	if s != nil && s.job.once.key != "" {
		m := savedir.Mark{Token: s.job.attempt.Token.String(), Checkpoint: string(s.job.dir.key)}
		_ = s.job.disk.do(0, func() error { return write(s.dir, m) })
	}
}

// readMark is savedir.Dir.ReadMark with a time limit.
func (s *saver) readMark(saved savedir.Files) (_ savedir.Mark, lost string, _ error) {
	var m savedir.Mark
	var gone string
	if err := s.job.disk.do(0, func() (err error) { m, gone, err = s.dir.ReadMark(saved); return err }); err != nil {
		return savedir.Mark{}, "", err
	}
	return m, gone, nil
}

// saveLate follows the record of a completed key whose final save failed with err. It tries again, and corrects the
// record if that succeeds.
func (j *job) saveLate(c *client.Client, lease *client.Lease, s *saver, err error) error {
	if errors.Is(err, errDiskHung) {
		err = j.saveFinal(s, true, lateSaveTimeout, s.saveFinal)
	} else if cli.Retryable(err) {
		err = j.saveFinal(s, true, finalSaveTimeout, s.saveFinal)
	}
	if problemOf(err) == problemUnconfirmed && lease.Err() != nil && !j.hurried {
		err = j.saveFinal(s, true, lateSaveTimeout, func(ctx context.Context) error {
			return s.saveUnderNewLease(ctx, c)
		})
	}
	if err != nil {
		return err
	}
	return j.saveFinal(s, true, lateSaveTimeout, func(ctx context.Context) error {
		_, err := c.FinishRun(ctx, lease, j.attempt, runs.Result{})
		return err
	})
}

// saveUnderNewLease saves the final state after the lease was lost. The directory may not outlive this process.
func (s *saver) saveUnderNewLease(ctx context.Context, c *client.Client) error {
	s.job.infof("run %s: acquiring the lease again, to save the final state of %s", s.job.name, s.job.dir.path)
	for {
		if err := s.tryNewLease(ctx, c); !cli.Retryable(err) || !cli.Sleep(ctx, saveRetryDelay) {
			return err
		}
	}
}

func (s *saver) tryNewLease(ctx context.Context, c *client.Client) error {
	j := s.job
	_ = j.disk.do(0, s.dir.Unlock) // the next holder may be waiting for it
	lease, err := c.Acquire(ctx, j.name, client.WithTTL(j.ttl))
	if err != nil {
		return err
	}
	defer j.release(ctx, lease)
	if err := s.lock(ctx); err != nil {
		return err
	}
	saved, err := s.open(ctx, c, lease.Token(), lease.Proof())
	if err != nil {
		return err
	}
	recent, listErr := c.RecentRuns(ctx, j.name, j.once.key)
	mark, _, err := s.readMark(nil)
	if err := cmp.Or(listErr, err); err != nil {
		return err
	}
	if mark.Token != j.attempt.Token.String() || isLater(saved.View().Winner, j.attempt) ||
		runs.LastCompleted(recent).Token > j.attempt.Token {
		return errors.New("a later run has started")
	}
	s.checkpoint, s.saved = saved, nil
	return s.saveFinal(ctx)
}

// isLater reports whether v was saved after a run's lease had ended.
func isLater(v *checkpoints.Version, r runs.Run) bool { return v != nil && v.Value.Token > r.Token }

// readRunsWithoutKey is readRuns for a run without a key, which may be a keyed job that was started by hand. It follows
// the read of the checkpoint, which needs the arbiter too unless --restore any is set.
func (j *job) readRunsWithoutKey(ctx context.Context, c *client.Client, saved *client.Checkpoint) (err error) {
	if j.once.key != "" {
		return nil
	}
	if j.recent = nil; saved.WithoutArbiter() {
		return nil
	}
	ctx, cancel := cli.WithFlagTimeout(ctx, j.dir.wait, "--restore-wait")
	defer cancel()
	if j.dir.restore.Value == restoreAny {
		ctx, cancel = cli.WithTimeout(ctx, cli.AnyReadTimeout)
		defer cancel()
	}
	j.recent, err = c.RecentRuns(ctx, j.name, runs.NoKey)
	rejected := errs.IsAny(err, leases.ErrUnauthenticated, leases.ErrDenied)
	if err == nil || errors.Is(err, leases.ErrInvalid) && !rejected { // the cluster may have no arbiter
		return nil
	}
	switch err = fmt.Errorf("cannot check whether a key has left newer state: %w", err); {
	case j.dir.restore.Value == restoreAny:
		j.warnf("run %s: %s", j.name, cli.OneLine(err))
		return nil
	case errors.Is(err, runs.ErrRecordsLost): // a standby must outlast the wait for the operator
		return errs.Errorf(errUnsavedElsewhere, "%v", err)
	}
	return errs.Advise(err, "use --restore any to accept possibly older state")
}

// resume saves the directory in place of restoring it, if it has newer state than the checkpoint's winner, whose
// content is files. It reports whether it did. If that state cannot be had, it fails unless --restore any is set.
func (s *saver) resume(ctx context.Context, winner *checkpoints.Version, files savedir.Files) (resumed bool, _ error) {
	j, own := s.job, string(s.job.dir.key)
	unsaved := slices.DeleteFunc(slices.Clone(j.recent), func(r runs.Run) bool {
		return !r.Unsaved() || isLater(winner, r)
	})
	if len(unsaved) == 0 {
		return false, nil
	}
	mark, lost, err := s.readMark(files)
	if err != nil {
		return false, err
	}
	isHere := func(r runs.Run) bool { return r.Token.String() == mark.Token }
	if mark.Checkpoint != own && slices.ContainsFunc(unsaved, isHere) {
		return false, errs.Errorf(checkpoints.ErrStateLost,
			"it has the unsaved state of checkpoint %q; to save it, run coordd run %s --checkpoint-key %s "+
				"--checkpoint-dir %s -- true", mark.Checkpoint, cli.ShellQuote(j.name), cli.ShellQuote(mark.Checkpoint),
			cli.ShellQuote(j.dir.path))
	}
	run := runs.LastCompleted(slices.DeleteFunc(unsaved, func(r runs.Run) bool {
		if r.Checkpoint == "" { // it may be that of any checkpoint, but each run may also have a new one
			return !isHere(r) && winner == nil && own != dirKey
		}
		return r.Checkpoint != own
	}))
	switch {
	case !run.Unsaved():
		return false, nil
	case !isHere(run):
		return false, s.refuseOlderState(errUnsavedElsewhere, fmt.Sprintf("%v, but its final state is not saved", run),
			"run the job in its --checkpoint-dir there")
	case lost != "":
		return false, s.refuseOlderState(checkpoints.ErrStateLost,
			fmt.Sprintf("the unsaved state of key %q has lost %s", run.Key, lost), "put it back")
	}
	return s.saveStateOf(ctx, run)
}

// saveStateOf saves the directory, which has the final state of an earlier run. Its results are those of resume.
func (s *saver) saveStateOf(ctx context.Context, run runs.Run) (saved bool, _ error) {
	j := s.job
	ctx, cancel := cli.WithFlagTimeout(ctx, j.dir.wait, "--restore-wait")
	defer cancel()
	err := s.saveFinal(ctx)
	switch _, invalid := errors.AsType[*savedir.EntryError](err); {
	case err == nil:
		j.infof("run %s: saved the state that key %q left in %s", j.name, run.Key, j.dir.path)
		_ = j.disk.do(0, func() error { return s.dir.Mark(savedir.Mark{}) }) // another checkpoint may use it now
		return true, nil
	case invalid: // a restore would fail too
		return false, cli.Exit(cli.ExitUsage, err)
	case cli.Retryable(err) || ctx.Err() != nil:
		return false, err
	}
	reason, _ := errs.Split(err)
	return false, s.refuseOlderState(checkpoints.ErrStateLost,
		fmt.Sprintf("the final state of key %q still cannot be saved: %s", run.Key, reason), "fix that")
}

// refuseOlderState returns an error of the given kind. With --restore any, it only warns.
func (s *saver) refuseOlderState(kind error, cause, next string) error {
	if s.job.dir.restore.Value != restoreAny {
		return errs.Errorf(kind, "%s; %s, or run it once with --restore any, which may repeat work", cause, next)
	}
	s.job.warnf("run %s: starting from the last saved state, if there is any: %s", s.job.name, cause)
	return nil
}
