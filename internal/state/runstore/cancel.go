package runstore

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// This file lets an operator cancel what a job is doing. Breaking the job's lease would stop the
// running attempt, but another site would then retry its key. So a cancel first empties the queue of
// triggers, which are the runs that operators have requested. It then writes runs.Canceled into the
// key's record, and breaks the lease last (O8 in docs/design/protocol.md). Breaking a lease refuses
// its further renewals, which makes the holder stop.

// Cancel implements runs.Backend.
func (s *Store) Cancel(ctx context.Context, lease string) (runs.Cancellation, error) {
	var result runs.Cancellation
	if err := leases.ValidateName(lease); err != nil {
		return result, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()

	// Change nothing while no member serves leases, because the attempt could not be stopped.
	holder, err := s.leaseState(ctx, lease)
	if err != nil {
		return result, err
	}

	// Empty the queue before the record changes, or a trigger could restart the key.
	_, err = s.changeJob(ctx, lease, func(j *job) {
		result.Triggers = len(j.Triggers)
		j.Triggers = nil
	})
	if err != nil {
		return result, err
	}

	// Records are stored by key, so only the job's entry in the list can say which key is the latest.
	_, entry, err := s.loadKnown(ctx, lease)
	if err != nil {
		return result, err
	}

	key, found := entry.keyToCancel(holder)
	if !found {
		return result, nil
	}

	old, canceled, err := s.tryCancel(ctx, lease, key, holder)
	for isConflict(err) {
		old, canceled, err = s.tryCancel(ctx, lease, key, holder)
	}
	result.Run = canceled
	if err != nil {
		return result, err
	}
	if canceled.Outcome != runs.Canceled { // the key had nothing to cancel
		return result, nil
	}

	// Stop the attempt if it may be running. A higher token was granted after the lease was read.
	hasResult := old.Outcome == runs.Failed || old.Outcome == runs.Interrupted
	mayHoldLease := holder.HeldWith(old.Token) || old.Token > holder.Token
	result.Stopping = !hasResult && mayHoldLease

	var breakErr error
	if result.Stopping {
		breakErr = s.cfg.Break(ctx, leases.Ref{Name: lease, Token: old.Token})
	}

	_ = s.updateList(ctx, listChange{lease: lease, run: canceled}) // it is only a cache

	if errors.Is(breakErr, leases.ErrNotHeld) { // the attempt has ended by itself
		result.Stopping = false
		return result, nil
	}
	if breakErr != nil {
		return result, errs.Errorf(leases.ErrUnknownOutcome,
			"key %q is canceled, but may still be running: %v", key, breakErr)
	}
	return result, nil
}

// keyToCancel returns the latest key that is running or may be retried. Otherwise it returns the key
// of the latest attempt, which may have been given up. It returns false if no run is listed.
func (e *summary) keyToCancel(holder leases.State) (string, bool) {
	latestFirst := runsOf(e.Recent)
	if len(latestFirst) == 0 {
		return "", false
	}

	// Tokens increase with each grant of the lease, so they order the attempts without a clock.
	slices.SortStableFunc(latestFirst, func(a, b runs.Run) int { return cmp.Compare(b.Token, a.Token) })

	for i, run := range latestFirst {
		running := run.Outcome != runs.Completed && holder.HeldWith(run.Token)
		if running {
			return run.Key, true
		}

		// The attempt is over. It is retried unless it was the last one allowed, the key is completed, or
		// an operator has dealt with it. Apart from the latest attempt, that holds only for a time after
		// the last completed one.
		hasAttemptsLeft := !isResolved(run) && !ended(run).GaveUp()
		isCurrent := i == 0 || scheduledMillis(run.Key) > e.LastCompleted
		if hasAttemptsLeft && isCurrent {
			return run.Key, true
		}
	}

	return latestFirst[0].Key, true
}

// tryCancel returns a key's record before and after the cancel. The second is zero if there is
// nothing to cancel. It may return arbiter.ErrConflict.
func (s *Store) tryCancel(
	ctx context.Context, lease, key string, holder leases.State,
) (old, canceled runs.Run, err error) {
	b, err := s.load(ctx, lease, bucketOf(key))
	if err != nil {
		return runs.Run{}, runs.Run{}, err
	}

	// An earlier call may have written the record, and then failed to break the lease.
	old = b.get(key)
	if old.Outcome == runs.Canceled && holder.HeldWith(old.Token) {
		return old, old, nil
	}

	unfinished := old.Outcome == runs.Started || old.Outcome == runs.Failed || old.Outcome == runs.Interrupted
	if !unfinished {
		return old, runs.Run{}, nil
	}

	canceled = old
	canceled.Outcome = runs.Canceled
	canceled.FinishedAt = cmp.Or(old.FinishedAt, s.now())
	canceled.ExitCode = 0

	return old, canceled, s.save(ctx, b, canceled)
}
