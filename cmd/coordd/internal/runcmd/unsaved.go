package runcmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/savedir"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A key can be completed although its final state is not saved. A later run that restored the checkpoint would repeat
// that key's work. So it continues from the directory that has the state, and does not start anywhere else.

// newLeaseTimeout limits saveUnderNewLease. It outlasts a grace period, and the TTL of the lost lease.
const newLeaseTimeout = 2 * time.Minute

// markUnsaved lets the next run continue from the directory. If that fails, the next run does not start.
func (s *saver) markUnsaved() {
	token, key := s.job.attempt.Token.String(), string(s.job.dir.key)
	_ = s.job.disk.do(0, func() error { return s.dir.MarkUnsaved(token, key) })
}

// saveUnderNewLease saves the final state after the lease was lost. The directory may not outlive this process.
func (s *saver) saveUnderNewLease(ctx context.Context, c *client.Client) error {
	j := s.job
	j.infof("run %s: acquiring the lease again, to save the final state of %s", j.name, j.dir.path)
	lease, err := c.Acquire(ctx, j.name, client.WithTTL(j.ttl))
	if err != nil {
		return err
	}
	defer j.release(ctx, lease)
	saved, err := s.open(ctx, c, lease.Token(), lease.Proof())
	if err != nil {
		return err
	}
	if isLater(saved.View().Winner, j.attempt) {
		return errors.New("a later run has saved its own")
	}
	s.checkpoint, s.saved = saved, nil
	return s.saveFinal(ctx)
}

// isLater reports whether v was saved after a run's lease had ended.
func isLater(v *checkpoints.Version, r runs.Run) bool { return v != nil && v.Value.Token > r.Token }

// resume saves the directory in place of restoring it, if it has newer state than the checkpoint's winner, whose
// content is files. It reports whether it did. If that state cannot be had, it fails unless --restore any is set.
func (s *saver) resume(ctx context.Context, winner *checkpoints.Version, files savedir.Files) (resumed bool, _ error) {
	j := s.job
	run := runs.LastCompleted(slices.DeleteFunc(slices.Clone(j.recent), func(r runs.Run) bool { return !r.Unsaved() }))
	if !run.Unsaved() || isLater(winner, run) {
		return false, nil
	}
	var mark savedir.Unsaved
	var removed []string
	if err := j.disk.do(0, func() (err error) { mark, removed, err = s.dir.Unsaved(); return err }); err != nil {
		return false, err
	}
	here := mark.Token == run.Token.String()
	lost := slices.IndexFunc(files, func(f savedir.File) bool { return slices.Contains(removed, f.Name) })
	var cause, next string
	switch {
	case here && mark.Checkpoint != string(j.dir.key):
		return false, errs.Errorf(
			checkpoints.ErrStateLost,
			"it has the unsaved state of checkpoint %q; first run the job here with that --checkpoint-key",
			mark.Checkpoint,
		)
	case !here && winner == nil && j.dir.key != dirKey: // each run may have a checkpoint of its own
		return false, nil
	case !here:
		cause, next = fmt.Sprintf(
			"%v, but its final state is not saved",
			run,
		), "run the job in its --checkpoint-dir there"
	case lost >= 0:
		cause, next = fmt.Sprintf("the unsaved state of key %q has lost %s", run.Key, files[lost].Name), "put it back"
	default:
		ctx, cancel := cli.WithFlagTimeout(ctx, j.dir.wait, "--restore-wait")
		defer cancel()
		err := s.saveFinal(ctx)
		if _, invalid := errors.AsType[*savedir.EntryError](err); invalid { // a restore would fail too
			return false, cli.Exit(cli.ExitUsage, err)
		} else if err == nil {
			j.infof("run %s: saved the state that key %q left in %s", j.name, run.Key, j.dir.path)
			return true, nil
		} else if cli.Retryable(err) || ctx.Err() != nil {
			return false, err
		}
		reason, _ := errs.Split(err)
		cause, next = fmt.Sprintf("the final state of key %q still cannot be saved: %s", run.Key, reason), "fix that"
	}
	if j.dir.restore.Value != restoreAny {
		return false, errs.Errorf(checkpoints.ErrStateLost,
			"%s; %s, or run it once with --restore any, which may repeat work", cause, next)
	}
	j.warnf("run %s: starting from the last saved state, if there is any: %s", j.name, cause)
	return false, nil
}
