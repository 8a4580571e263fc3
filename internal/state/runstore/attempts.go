package runstore

import (
	"cmp"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// nextAttempt returns the attempt that follows the record old.
func (s *Store) nextAttempt(old runs.Run, h runs.Holder, by leases.Owner, o runs.StartOptions) runs.Run {
	next := runs.Run{
		Key: h.Key, Outcome: runs.Started, Token: h.Token, Owner: shorten(by), Attempt: 1,
		StartedAt: s.now(), Trigger: cmp.Or(o.Trigger, old.Trigger), MaxFailures: o.MaxFailures,
		Previous: previousOutcome(old),
	}
	if isRetry(old, o) {
		next.Attempt = attemptsUsed(old) + 1
		next.Failures = old.Failures
	}

	// With the same token, a delayed result could match the new attempt (O6).
	if old.Token == h.Token {
		next.Attempt = old.Attempt + 1
	}

	next.Last = reached(next.Attempt, o.MaxAttempts)
	return next
}

// previousOutcome returns Run.Previous for the attempt that follows the record old.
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

// isRetry reports whether a start continues the attempts of the record old. A clear or a new trigger restarts them.
func isRetry(old runs.Run, o runs.StartOptions) bool {
	newTrigger := o.Trigger != "" && o.Trigger != old.Trigger
	return previousOutcome(old) != "" && !newTrigger
}

func attemptsUsed(r runs.Run) uint32 {
	if r.Abandoned {
		return r.Attempt - 1
	}
	return r.Attempt
}

// reached reports whether n has reached a limit, where 0 means no limit.
func reached(n, limit uint32) bool { return limit > 0 && n >= limit }

// exhausted reports whether the options allow no attempt after the record old.
func exhausted(old runs.Run, o runs.StartOptions) bool {
	if !isRetry(old, o) {
		return false
	}

	givenUp := old.Last && o.MaxFailures > 0
	return givenUp || reached(attemptsUsed(old), o.MaxAttempts) || reached(old.Failures, o.MaxFailures)
}

// unseenFailure reports whether old is a failure that the caller has yet to see, and so has not waited after.
func unseenFailure(old runs.Run, o runs.StartOptions) bool {
	return o.MaxFailures > 0 && isRetry(old, o) && old.CountsAsFailure() && o.AfterFailure != old.Token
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

// withResult returns the record of the attempt r after its result.
func (s *Store) withResult(r runs.Run, result runs.Result) runs.Run {
	r.Outcome = outcomeOf(result)
	r.FinishedAt = s.now()
	r.ExitCode = result.ExitCode

	switch {
	case result.Abandoned:
		r.Abandoned = true
		r.Last = false
	case result.Failed:
		r.Failures++
		r.Last = r.Last || reached(r.Failures, r.MaxFailures)
	}

	r.MaxFailures = 0 // it would only take up space
	return r
}
