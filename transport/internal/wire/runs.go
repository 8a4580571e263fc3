package wire

import (
	"slices"

	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// outcomes is indexed by coorddv1.RunOutcome.
var outcomes = []runs.Outcome{
	"",
	runs.Started,
	runs.Interrupted,
	runs.Failed,
	runs.Completed,
	runs.Missed,
	runs.Cleared,
}

func ToRun(r runs.Run) *coorddv1.Run {
	return &coorddv1.Run{
		Key: r.Key, Token: uint64(r.Token), Owner: toOwner(r.Owner), Attempt: r.Attempt, ExitCode: uint32(r.ExitCode),
		Outcome:         coorddv1.RunOutcome(slices.Index(outcomes, r.Outcome)),
		Previous:        coorddv1.RunOutcome(slices.Index(outcomes, r.Previous)),
		StartedAtUnixMs: ToUnixMillis(r.StartedAt), FinishedAtUnixMs: ToUnixMillis(r.FinishedAt),
		Dropped: r.Dropped,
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
		ExitCode: uint8(r.GetExitCode()), Dropped: r.GetDropped(),
		Outcome: outcome(r.GetOutcome()), Previous: outcome(r.GetPrevious()),
		StartedAt:  fromUnixMillis(r.GetStartedAtUnixMs()).UTC(),
		FinishedAt: fromUnixMillis(r.GetFinishedAtUnixMs()).UTC(),
	}
}

func ToJob(j runs.Job) *coorddv1.Job {
	job := &coorddv1.Job{
		Lease: j.Lease, Schedule: j.Schedule, Pause: ToPause(j.Pause), Overdue: j.Overdue,
		Failing: j.Failing(), Warnings: j.Warnings,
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
		Lease: j.GetLease(), Schedule: j.GetSchedule(), Pause: FromPause(j.GetPause()), Overdue: j.GetOverdue(),
		Since: fromUnixMillis(j.GetSinceUnixMs()).UTC(), NextDue: fromUnixMillis(j.GetNextDueUnixMs()).UTC(),
		LastSuccess: fromUnixMillis(j.GetLastSuccessUnixMs()).UTC(), Recent: []runs.Run{},
		DueAtChange: fromUnixMillis(j.GetDueAtChangeUnixMs()).UTC(), Warnings: j.GetWarnings(),
	}
	for _, r := range j.GetRecent() {
		job.Recent = append(job.Recent, FromRun(r))
	}
	return job
}

// ToPause returns nil for the zero Pause.
func ToPause(p runs.Pause) *coorddv1.Pause {
	if p.Reason == "" {
		return nil
	}
	return &coorddv1.Pause{Lease: p.Lease, Reason: p.Reason, SinceUnixMs: ToUnixMillis(p.Since)}
}

func FromPause(p *coorddv1.Pause) runs.Pause {
	return runs.Pause{Lease: p.GetLease(), Reason: p.GetReason(), Since: fromUnixMillis(p.GetSinceUnixMs()).UTC()}
}
