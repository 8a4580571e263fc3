package wire

import (
	"slices"

	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// outcomes is indexed by coorddv1.RunOutcome.
var outcomes = []runs.Outcome{"", runs.Started, runs.Interrupted, runs.Failed, runs.Completed}

func ToRun(r runs.Run) *coorddv1.Run {
	return &coorddv1.Run{
		Key: r.Key, Token: uint64(r.Token), Owner: toOwner(r.Owner), Attempt: r.Attempt,
		Outcome: coorddv1.RunOutcome(slices.Index(outcomes, r.Outcome)), Previous: coorddv1.RunOutcome(slices.Index(outcomes, r.Previous)),
		StartedAtUnixMs: ToUnixMillis(r.StartedAt), FinishedAtUnixMs: ToUnixMillis(r.FinishedAt),
	}
}

// FromRun decodes an unknown outcome as empty.
func FromRun(r *coorddv1.Run) runs.Run {
	outcome := func(o coorddv1.RunOutcome) runs.Outcome {
		if o < 0 || int(o) >= len(outcomes) {
			return ""
		}
		return outcomes[o]
	}
	return runs.Run{
		Key: r.GetKey(), Token: tokens.Token(r.GetToken()), Owner: fromOwner(r.GetOwner()), Attempt: r.GetAttempt(),
		Outcome: outcome(r.GetOutcome()), Previous: outcome(r.GetPrevious()),
		StartedAt: fromUnixMillis(r.GetStartedAtUnixMs()).UTC(), FinishedAt: fromUnixMillis(r.GetFinishedAtUnixMs()).UTC(),
	}
}
