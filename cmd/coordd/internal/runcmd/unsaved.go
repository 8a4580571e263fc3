package runcmd

import (
	"context"
	"fmt"
	"slices"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A key can be completed although its final state is not saved. A later run that restored the checkpoint would repeat
// that key's work. So it continues from the directory that has the state, and does not start anywhere else.

// markUnsaved lets the next run continue from the directory. If that fails, the next run does not start.
func (s *saver) markUnsaved() {
	token := s.job.attempt.Token.String()
	_ = s.job.disk.do(0, func() error { return s.dir.MarkUnsaved(token) })
}

// resume saves the directory in place of restoring it, if it has the state that the checkpoint's winner lacks. It
// reports whether it did. If that state cannot be had, it fails unless --restore any is set.
func (s *saver) resume(ctx context.Context, c *client.Client, winner *checkpoints.Version) (resumed bool, _ error) {
	run, err := s.findUnsaved(ctx, c, winner)
	if err != nil || !run.Unsaved() {
		return false, err
	}
	var here bool
	if err := s.job.disk.do(0, func() error { here = s.dir.IsUnsaved(run.Token.String()); return nil }); err != nil {
		return false, err
	}
	cause, next := fmt.Sprintf("%v, but its final state is not saved", run), "run the job in that run's directory"
	if here {
		ctx, cancel := cli.WithFlagTimeout(ctx, s.job.dir.wait, "--restore-wait")
		defer cancel()
		switch err := s.saveFinal(ctx); {
		case err == nil:
			s.job.infof("run %s: saved the state that key %q left in %s", s.job.name, run.Key, s.job.dir.path)
			return true, nil
		case cli.Retryable(err) || ctx.Err() != nil:
			return false, err
		default:
			reason, _ := errs.Split(err)
			cause, next = fmt.Sprintf(
				"the final state of key %q still cannot be saved: %s",
				run.Key,
				reason,
			), "fix that"
		}
	}
	if s.job.dir.restore.Value != restoreAny {
		return false, errs.Errorf(checkpoints.ErrStateLost, "%s; %s, or use --restore any to start from older state",
			cause, next)
	}
	s.job.warnf("run %s: restoring older state to %s: %s", s.job.name, s.job.dir.path, cause)
	return false, nil
}

// findUnsaved returns the latest run that was completed without its final state, unless winner is from a later one.
func (s *saver) findUnsaved(ctx context.Context, c *client.Client, winner *checkpoints.Version) (runs.Run, error) {
	j := s.job
	if j.once.key == "" || winner == nil && j.dir.key != dirKey { // each run may have a checkpoint of its own
		return runs.Run{}, nil
	}
	ctx, cancel := j.withWait(ctx)
	defer cancel()
	recent, err := c.RecentRuns(ctx, j.name)
	recent = slices.DeleteFunc(recent, func(r runs.Run) bool {
		return !r.Unsaved() || winner != nil && winner.Value.Token > r.Token
	})
	if err != nil || len(recent) == 0 {
		return runs.Run{}, err
	}
	return recent[0], nil
}
