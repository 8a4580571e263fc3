package wire

import (
	"slices"

	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// outcomes is indexed by coorddv1.RunOutcome.
var outcomes = []runs.Outcome{"", runs.Started, runs.Interrupted, runs.Failed, runs.Completed, runs.Missed}

func ToRun(r runs.Run) *coorddv1.Run {
	return &coorddv1.Run{
		Key: r.Key, Token: uint64(r.Token), Owner: toOwner(r.Owner), Attempt: r.Attempt, ExitCode: uint32(r.ExitCode),
		Outcome:         coorddv1.RunOutcome(slices.Index(outcomes, r.Outcome)),
		Previous:        coorddv1.RunOutcome(slices.Index(outcomes, r.Previous)),
		StartedAtUnixMs: ToUnixMillis(r.StartedAt), FinishedAtUnixMs: ToUnixMillis(r.FinishedAt),
		Checkpoint: r.Checkpoint,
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
		ExitCode: uint8(r.GetExitCode()), Checkpoint: r.GetCheckpoint(),
		Outcome: outcome(r.GetOutcome()), Previous: outcome(r.GetPrevious()),
		StartedAt:  fromUnixMillis(r.GetStartedAtUnixMs()).UTC(),
		FinishedAt: fromUnixMillis(r.GetFinishedAtUnixMs()).UTC(),
	}
}

func ToJob(j runs.Job) *coorddv1.Job {
	job := &coorddv1.Job{
		Lease: j.Lease, Schedule: j.Schedule, OtherSchedule: j.OtherSchedule, Overdue: j.Overdue,
		Failing: j.Failing(), Warning: j.Warning(),
		SinceUnixMs: ToUnixMillis(j.Since), NextDueUnixMs: ToUnixMillis(j.NextDue),
		LastSuccessUnixMs: ToUnixMillis(j.LastSuccess),
		DueAtChangeUnixMs: ToUnixMillis(j.DueAtChange),
	}
	for _, r := range j.Recent {
		job.Recent = append(job.Recent, ToRun(r))
	}
	return job
}

func FromJob(j *coorddv1.Job) runs.Job {
	job := runs.Job{
		Lease: j.GetLease(), Schedule: j.GetSchedule(), OtherSchedule: j.GetOtherSchedule(), Overdue: j.GetOverdue(),
		Since: fromUnixMillis(j.GetSinceUnixMs()).UTC(), NextDue: fromUnixMillis(j.GetNextDueUnixMs()).UTC(),
		LastSuccess: fromUnixMillis(j.GetLastSuccessUnixMs()).UTC(), Recent: []runs.Run{},
		DueAtChange: fromUnixMillis(j.GetDueAtChangeUnixMs()).UTC(),
	}
	for _, r := range j.GetRecent() {
		job.Recent = append(job.Recent, FromRun(r))
	}
	return job
}
