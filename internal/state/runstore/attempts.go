package runstore

import (
	"cmp"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// This file numbers the attempts at a key, and counts them against the limits in runs.StartOptions.
// The counts are in the key's record, so a limit holds for all sites together. In each function, old
// is that record before the start: the latest attempt, or zero if there is none. A key names a piece
// of a job's work, such as a scheduled time. A token is that of the lease under which an attempt ran.
//
// Every attempt counts towards MaxAttempts, and one that its own work ended also counts towards
// MaxFailures. An abandoned attempt, whose work never began, counts towards neither. The attempt
// that reaches a limit is marked as Last. Unless it completes, the key is then given up.

// nextAttempt returns the attempt that follows the record old.
func (s *Store) nextAttempt(old runs.Run, h runs.Holder, owner leases.Owner, opts runs.StartOptions) runs.Run {
	next := runs.Run{
		Key:         h.Key,
		Outcome:     runs.Started,
		Token:       h.Token,
		Owner:       shorten(owner),
		Attempt:     1,
		Previous:    previousOutcome(old),
		StartedAt:   s.now(),
		Trigger:     cmp.Or(opts.Trigger, old.Trigger),
		MaxFailures: opts.MaxFailures,
	}

	if isRetry(old, opts) {
		next.Attempt = attemptsUsed(old) + 1
		next.Failures = old.Failures
	}

	// A result names its attempt by token and number. One token must therefore never reuse a number,
	// or a delayed result could match the new attempt (O6 in docs/design/protocol.md).
	if old.Token == h.Token {
		next.Attempt = old.Attempt + 1
	}

	next.Last = reached(next.Attempt, opts.MaxAttempts)
	return next
}

// previousOutcome returns Run.Previous for the attempt that follows the record old. That tells the
// work whether it may be partly done. It is empty if there is no unfinished work to retry.
func previousOutcome(old runs.Run) runs.Outcome {
	switch old.Outcome {
	case runs.Failed:
		if old.Abandoned {
			return old.Previous
		}
		return runs.Failed
	case runs.Started, runs.Interrupted, runs.Canceled:
		return runs.Interrupted
	}
	return ""
}

// isRetry reports whether a start continues the counts of the record old. They begin again after a
// clear, with which an operator lets the key run again, and for a new trigger, with which an operator
// asks for it to run now.
func isRetry(old runs.Run, opts runs.StartOptions) bool {
	newTrigger := opts.Trigger != "" && opts.Trigger != old.Trigger
	return previousOutcome(old) != "" && !newTrigger
}

// attemptsUsed returns how many attempts, up to and including run, count towards the limit.
func attemptsUsed(run runs.Run) uint32 {
	if run.Abandoned {
		return run.Attempt - 1
	}
	return run.Attempt
}

// reached reports whether n has reached a limit, where 0 means no limit.
func reached(n, limit uint32) bool { return limit > 0 && n >= limit }

// exhausted reports whether the options allow no attempt after the record old.
func exhausted(old runs.Run, opts runs.StartOptions) bool {
	if !isRetry(old, opts) {
		return false
	}

	// A caller that limits failures accepts that a caller with lower limits has given the key up.
	givenUp := old.Last && opts.MaxFailures > 0
	return givenUp || reached(attemptsUsed(old), opts.MaxAttempts) || reached(old.Failures, opts.MaxFailures)
}

// unseenFailure reports whether old is a failure that the caller has yet to see. Such a caller was
// waiting for the lease while the attempt failed, so it has not waited for its retry delay. A caller
// that has waited passes the failed attempt's token as opts.AfterFailure.
func unseenFailure(old runs.Run, opts runs.StartOptions) bool {
	retriesFailure := opts.MaxFailures > 0 && isRetry(old, opts) && old.CountsAsFailure()
	return retriesFailure && opts.AfterFailure != old.Token
}

// outcomeOf returns the outcome to store for a result.
func outcomeOf(result runs.Result) runs.Outcome {
	switch {
	case result.Interrupted:
		return runs.Interrupted
	case result.Failed:
		return runs.Failed
	}
	return runs.Completed
}

// withResult returns the record of the attempt run after its result.
func (s *Store) withResult(run runs.Run, result runs.Result) runs.Run {
	run.Outcome = outcomeOf(result)
	run.FinishedAt = s.now()
	run.ExitCode = result.ExitCode

	switch {
	case result.Abandoned:
		run.Abandoned = true
		run.Last = false
	case result.Failed:
		run.Failures++
		run.Last = run.Last || reached(run.Failures, run.MaxFailures)
	}

	// The start stored its limit only for the check above. From now on, it would just take up space.
	run.MaxFailures = 0
	return run
}

// ended returns run as it is once its holder has lost the lease. A holder that crashes records
// nothing, so its record still says that the attempt is started.
func ended(run runs.Run) runs.Run {
	if run.Outcome == runs.Started {
		run.Outcome = runs.Interrupted
	}
	return run
}
