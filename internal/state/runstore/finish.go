package runstore

import (
	"context"
	"fmt"
	"sync"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// This file writes the result of an attempt into its key's record. Unlike a start, a result does not
// need the job's lease: work that is done should be recorded even if the lease has just ended. It is
// enough that the record still has this attempt's token and number.
//
// The caller presents the proof that came with its grant, which shows that it did not make the token
// up. Labels such as (O3) name the rules in section 10 of docs/design/protocol.md.

// Finish implements runs.Backend.
func (s *Store) Finish(ctx context.Context, h runs.Holder, attempt uint32, result runs.Result) (runs.Run, error) {
	if err := s.verifyProof(h); err != nil {
		return runs.Run{}, err
	}
	if err := validateResult(attempt, result); err != nil {
		return runs.Run{}, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()

	run, err := s.tryFinish(ctx, h, attempt, result)
	for isConflict(err) {
		run, err = s.tryFinish(ctx, h, attempt, result)
	}
	if err != nil {
		return runs.Run{}, err
	}

	// The result is recorded. The explanation of a failure and the list of jobs are only for display,
	// so they get half of the remaining time, and their errors are ignored.
	var explain sync.WaitGroup
	if !run.Outcome.Final() { // neither completed nor canceled
		explain.Go(func() {
			ctx, cancel := firstHalf(ctx)
			defer cancel()

			_ = s.saveFailure(ctx, h.Name, failureOf(run, result))
		})
	}

	_ = s.updateList(ctx, listChange{lease: h.Name, run: run})
	explain.Wait()

	return run, nil
}

func validateResult(attempt uint32, result runs.Result) error {
	switch {
	case attempt == 0:
		return leases.Invalidf("attempt", 0, "the number that the start returned")
	case result.ExitCode != 0 && !result.Failed:
		return leases.Invalidf("exit_code", result.ExitCode, "0, unless the attempt failed")
	case result.Abandoned && outcomeOf(result) != runs.Failed:
		return leases.Invalidf("abandoned", true, "false, unless the attempt failed and was not interrupted")
	}
	return nil
}

// tryFinish records a result, and returns the key's record. It may return arbiter.ErrConflict.
func (s *Store) tryFinish(ctx context.Context, h runs.Holder, attempt uint32, result runs.Result) (runs.Run, error) {
	b, err := s.load(ctx, h.Name, bucketOf(h.Key))
	if err != nil {
		return runs.Run{}, err
	}

	run := b.get(h.Key)
	if err := s.checkLatestAttempt(run, h, attempt); err != nil {
		return runs.Run{}, err
	}

	// The client may be repeating a request whose response was lost.
	outcome := outcomeOf(result)
	if run.Outcome == outcome {
		return run, nil
	}

	// Work that was stopped from outside has no result. Finish only stores the explanation.
	if result.Interrupted && !result.Failed {
		return run, nil
	}

	// A canceled attempt may record a completion, but no failure (O8).
	if result.Failed && run.Outcome == runs.Canceled {
		return run, nil
	}

	if run.Outcome != runs.Started && run.Outcome != runs.Canceled {
		return runs.Run{}, leases.Invalidf("outcome", string(outcome),
			"%s, which this attempt has already recorded", string(run.Outcome))
	}

	// A result may ask to pause the job until an operator resumes it. Write the pause first, or a crash
	// between the two writes could let the next key start (O5).
	if result.Pause != "" {
		_, err := s.changeAndList(ctx, h.Name, func(j *job) { j.pauseForFault(result.Pause, s.now()) })
		if err != nil {
			return runs.Run{}, err
		}
	}

	run = s.withResult(run, result)
	return run, s.save(ctx, b, run)
}

// checkLatestAttempt fails unless the record run is that of h's attempt with the given number. Only
// the latest attempt may record a result, and only if no operator has cleared it (O3).
func (s *Store) checkLatestAttempt(run runs.Run, h runs.Holder, attempt uint32) error {
	notHeld := &leases.NotHeldError{Name: h.Name, Token: h.Token}

	if run.Attempt == 0 || run.Outcome == runs.Cleared {
		return fmt.Errorf("%w: key %q was cleared, or has no record of a start", notHeld, h.Key)
	}

	isLatest := run.Token == h.Token && run.Attempt == attempt
	if !isLatest && s.cfg.Rules.On(rules.FinishFence) { // On is always true outside tests
		return fmt.Errorf("%w: key %q is at attempt %d, with token %v", notHeld, h.Key, run.Attempt, run.Token)
	}
	return nil
}
