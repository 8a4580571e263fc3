package wire

import (
	"slices"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// outcomes is indexed by coorddv1.RunOutcome.
var outcomes = []runs.Outcome{
	"", runs.Started, runs.Interrupted, runs.Failed, runs.Completed, runs.Missed, runs.Cleared, runs.Skipped,
	runs.Canceled, runs.Evicted,
}

func ToRun(r runs.Run) *coorddv1.Run {
	return &coorddv1.Run{
		Key: r.Key, Token: uint64(r.Token), Owner: toOwner(r.Owner), Attempt: r.Attempt, ExitCode: uint32(r.ExitCode),
		Outcome:         coorddv1.RunOutcome(slices.Index(outcomes, r.Outcome)),
		Previous:        coorddv1.RunOutcome(slices.Index(outcomes, r.Previous)),
		StartedAtUnixMs: ToUnixMillis(r.StartedAt), FinishedAtUnixMs: ToUnixMillis(r.FinishedAt),
		Dropped: r.Dropped, Last: r.Last, Trigger: r.Trigger,
		Failures: r.Failures, MaxFailures: r.MaxFailures, Abandoned: r.Abandoned,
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
		ExitCode: uint8(r.GetExitCode()), Dropped: r.GetDropped(), Last: r.GetLast(), Trigger: r.GetTrigger(),
		Failures: r.GetFailures(), MaxFailures: r.GetMaxFailures(), Abandoned: r.GetAbandoned(),
		Outcome: outcome(r.GetOutcome()), Previous: outcome(r.GetPrevious()),
		StartedAt:  UTC(r.GetStartedAtUnixMs()),
		FinishedAt: UTC(r.GetFinishedAtUnixMs()),
	}
}

func ToJob(j runs.Job) *coorddv1.Job {
	return &coorddv1.Job{
		Lease: j.Lease, Schedule: j.Schedule, Pause: ToPause(j.Pause), Overdue: j.Overdue,
		Failing: j.Failing(), Warnings: j.Warnings, State: string(j.State()), Problems: j.Problems(),
		Recent: Map(j.Recent, ToRun), Sites: Map(j.Sites, toJobSite),
		SinceUnixMs: ToUnixMillis(j.Since), NextDueUnixMs: ToUnixMillis(j.NextDue),
		LastSuccessUnixMs: ToUnixMillis(j.LastSuccess),
		DueAtChangeUnixMs: ToUnixMillis(j.DueAtChange),
		IncompleteUnixMs:  ToUnixMillis(j.Incomplete),
		SchedulersDiffer:  j.SchedulersDiffer,
		MissingSites:      j.MissingSites,
	}
}

func FromJob(j *coorddv1.Job) runs.Job {
	job := runs.Job{
		Lease: j.GetLease(), Schedule: j.GetSchedule(), Pause: FromPause(j.GetPause()), Overdue: j.GetOverdue(),
		Since: UTC(j.GetSinceUnixMs()), NextDue: UTC(j.GetNextDueUnixMs()),
		LastSuccess: UTC(j.GetLastSuccessUnixMs()), Recent: []runs.Run{},
		DueAtChange: UTC(j.GetDueAtChangeUnixMs()), Warnings: j.GetWarnings(),
		Sites: Map(j.GetSites(), fromJobSite), Incomplete: UTC(j.GetIncompleteUnixMs()),
		SchedulersDiffer: j.GetSchedulersDiffer(), MissingSites: j.GetMissingSites(),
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
	return &coorddv1.Pause{
		Lease: p.Lease, Reason: p.Reason, Manual: p.Manual,
		SinceUnixMs: ToUnixMillis(p.Since), UntilUnixMs: ToUnixMillis(p.Until),
	}
}

func FromPause(p *coorddv1.Pause) runs.Pause {
	return runs.Pause{
		Lease: p.GetLease(), Reason: p.GetReason(), Manual: p.GetManual(),
		Since: UTC(p.GetSinceUnixMs()), Until: UTC(p.GetUntilUnixMs()),
	}
}

// UTC converts Unix milliseconds, where 0 is the zero time.
func UTC(ms int64) time.Time { return fromUnixMillis(ms).UTC() }

// Map converts each element of a slice. The result is nil if that is empty.
func Map[A, B any](from []A, convert func(A) B) (to []B) {
	for _, a := range from {
		to = append(to, convert(a))
	}
	return to
}

func toJobSite(s runs.Site) *coorddv1.JobSite {
	return &coorddv1.JobSite{
		Name: s.Name, Live: s.Live, Schedulers: Map(s.Schedulers, toOwner), LastCallUnixMs: ToUnixMillis(s.LastCall),
		Draining: s.Draining, ReloadFailed: s.ReloadFailed,
	}
}

func fromJobSite(s *coorddv1.JobSite) runs.Site {
	return runs.Site{
		Name: s.Name, Live: s.Live, Schedulers: Map(s.Schedulers, fromOwner), LastCall: UTC(s.LastCallUnixMs),
		Draining: s.Draining, ReloadFailed: s.ReloadFailed,
	}
}

// ToTrigger returns nil for the zero Trigger.
func ToTrigger(t runs.Trigger) *coorddv1.Trigger {
	if t.ID == "" {
		return nil
	}
	return &coorddv1.Trigger{Id: t.ID, Key: t.Key, AtUnixMs: ToUnixMillis(t.At), Site: t.Site}
}

func FromTrigger(t *coorddv1.Trigger) runs.Trigger {
	return runs.Trigger{ID: t.GetId(), Key: t.GetKey(), At: UTC(t.GetAtUnixMs()), Site: t.GetSite()}
}

func ToJobDetails(d runs.JobDetails) *coorddv1.GetJobResponse {
	resp := &coorddv1.GetJobResponse{
		Job: ToJob(d.Job), NextUnixMs: Map(d.Next, ToUnixMillis), Triggers: Map(d.Triggers, ToTrigger),
	}
	if f := d.LastFailure; f.Run.Key != "" {
		resp.LastFailure = &coorddv1.RunFailure{Run: ToRun(f.Run), Reason: f.Reason, Output: f.Output}
	}
	return resp
}

func FromJobDetails(r *coorddv1.GetJobResponse) runs.JobDetails {
	f := r.GetLastFailure()
	return runs.JobDetails{
		Job: FromJob(r.GetJob()), Next: Map(r.GetNextUnixMs(), UTC), Triggers: Map(r.GetTriggers(), FromTrigger),
		LastFailure: runs.Failure{Run: FromRun(f.GetRun()), Reason: f.GetReason(), Output: f.GetOutput()},
	}
}

func ToHeartbeat(h runs.Heartbeat) *coorddv1.HeartbeatRequest {
	reports := map[string]*coorddv1.JobReport{}
	for lease, r := range h.Reports {
		reports[lease] = &coorddv1.JobReport{Phase: coorddv1.SchedulerPhase(r.Phase), Definition: r.Definition}
	}

	return &coorddv1.HeartbeatRequest{
		Id:           h.ID.String(),
		Owner:        toOwner(h.Owner),
		Leases:       h.Leases,
		Reports:      reports,
		ReloadFailed: h.ReloadFailed,
	}
}

func FromHeartbeat(r *coorddv1.HeartbeatRequest) (runs.Heartbeat, error) {
	reports := map[string]runs.Report{}
	for lease, report := range r.Reports {
		reports[lease] = runs.Report{Phase: runs.Phase(report.GetPhase()), Definition: report.GetDefinition()}
	}

	id, err := leases.ParseID(r.Id)
	return runs.Heartbeat{
		ID:           id,
		Owner:        fromOwner(r.Owner),
		Leases:       r.Leases,
		Reports:      reports,
		ReloadFailed: r.ReloadFailed,
	}, err
}

func ToUnscheduled(u runs.Unscheduled) *coorddv1.UnscheduledJobs {
	return &coorddv1.UnscheduledJobs{
		Client:    u.Client,
		Scheduler: toOwner(u.Scheduler),
		Denied:    u.Denied,
		Count:     uint32(u.Count),
		Names:     u.Names,
		Problem:   u.String(),
	}
}

func FromUnscheduled(u *coorddv1.UnscheduledJobs) runs.Unscheduled {
	return runs.Unscheduled{
		Client:    u.Client,
		Scheduler: fromOwner(u.Scheduler),
		Denied:    u.Denied,
		Count:     int(u.Count),
		Names:     u.Names,
	}
}
