package runstore

import (
	"context"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
)

// This file lets an operator clear a key, so that it can run again. Deleting the key's record would
// be simpler, but a delayed start or result of an earlier attempt could then take effect. So the
// record stays with the outcome runs.Cleared, and its token and number reject those requests (O6 in
// docs/design/protocol.md). A key names a piece of a job's work, and its record is in a bucket, which
// members replace by compare-and-swap.

// Clear implements runs.Backend.
func (s *Store) Clear(ctx context.Context, lease, key string) (runs.Run, error) {
	if err := leases.ValidateName(lease); err != nil {
		return runs.Run{}, err
	}
	if err := runs.ValidateKey(key); err != nil {
		return runs.Run{}, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()

	old, cleared, err := s.tryClear(ctx, lease, key)
	for isConflict(err) {
		old, cleared, err = s.tryClear(ctx, lease, key)
	}
	if err != nil {
		return old, err
	}

	_ = s.updateList(ctx, listChange{lease: lease, run: cleared, ifListed: true}) // it is only a cache
	return old, nil
}

// tryClear returns the key's run before and after the clear. It may return arbiter.ErrConflict.
func (s *Store) tryClear(ctx context.Context, lease, key string) (old, cleared runs.Run, err error) {
	b, err := s.load(ctx, lease, bucketOf(key))
	if err != nil {
		return runs.Run{}, runs.Run{}, err
	}

	old, err = s.runToClear(ctx, lease, key, b.get(key))
	if err != nil {
		return old, runs.Run{}, err
	}

	cleared = old
	cleared.Outcome = runs.Cleared
	cleared.FinishedAt = s.now()
	cleared.ExitCode = 0

	// A frequent job evicts the records of its old times. Such a record's token is gone, but the bucket
	// keeps a higher one, which rejects the same delayed requests (O10).
	if old.Outcome == runs.Evicted {
		cleared.Token = tokens.Token(b.Evicted.Token)
	}

	// Rules.On is always true outside tests, which turn a rule off to show that it is needed.
	if !s.cfg.Rules.On(rules.ClearFence) {
		cleared.Token = 0
		cleared.Attempt = 0
	}

	return old, cleared, s.save(ctx, b, cleared)
}

// runToClear returns the run that a clear replaces, given the key's record. It fails if there is
// nothing to clear, or if the attempt is still running.
func (s *Store) runToClear(ctx context.Context, lease, key string, stored runs.Run) (runs.Run, error) {
	switch stored.Outcome {
	case noRecord:
		cond, err := s.loadConditions(ctx, lease)
		if err != nil {
			return runs.Run{}, err
		}

		// A loss of records or a manual pause can block a time that has no record.
		blocked := cond.needsClear(key, stored) || cond.job.skipped(key).Outcome == runs.Skipped
		if !blocked {
			return stored, errs.Errorf(leases.ErrInvalid,
				"no run of %q is recorded for key %q; coordd job runs shows the keys", lease, key)
		}
		return runs.MissedRun(runs.ScheduledTime(key)), nil

	case runs.Started, runs.Canceled:
		state, err := s.leaseState(ctx, lease)
		if err != nil {
			return runs.Run{}, err
		}

		// The record alone cannot tell a running attempt from one whose holder has crashed.
		if state.HeldWith(stored.Token) {
			return stored, errs.Errorf(leases.ErrHeld, "%v: key %q is still running on %v; stop it first",
				leases.ErrHeld, key, stored.Owner)
		}
		return ended(stored), nil
	}

	return stored, nil
}
