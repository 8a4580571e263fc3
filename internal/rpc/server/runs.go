package server

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

type runService struct {
	coorddv1.UnimplementedRunsServer
	*Service
	backend runs.Backend
}

// Runs returns the coordd.v1.Runs service for b. Closing s also ends its calls.
func (s *Service) Runs(b runs.Backend) coorddv1.RunsServer {
	return &runService{Service: s, backend: b}
}

// asHolder runs a write by the holder that a request names.
func (s *runService) asHolder(
	ctx context.Context, lease, key string, token uint64, proof string, call func(context.Context, runs.Holder) error,
) (err error) {
	h := runs.Holder{Ref: leases.Ref{Name: lease, Token: tokens.Token(token)}, Key: key}
	if h.Proof, err = wire.ParseProof(proof); err != nil {
		return err
	}
	return s.write(ctx, func(ctx context.Context) error { return call(ctx, h) })
}

func (s *runService) StartRun(ctx context.Context, r *coorddv1.StartRunRequest) (*coorddv1.StartRunResponse, error) {
	resp := &coorddv1.StartRunResponse{}
	return respond(resp,
		s.asHolder(ctx, r.Lease, r.Key, r.Token, r.Proof, func(ctx context.Context, h runs.Holder) error {
			options := runs.StartOptions{
				MaxAttempts: r.MaxAttempts, Trigger: r.Trigger,
				MaxFailures: r.MaxFailures, AfterFailure: tokens.Token(r.AfterFailure),
			}
			run, started, err := s.backend.Start(ctx, h, options)
			resp.Run = wire.ToRun(run)
			resp.Started = started
			return err
		}))
}

func (s *runService) FinishRun(ctx context.Context, r *coorddv1.FinishRunRequest) (*coorddv1.FinishRunResponse, error) {
	resp := &coorddv1.FinishRunResponse{}
	return respond(resp,
		s.asHolder(ctx, r.Lease, r.Key, r.Token, r.Proof, func(ctx context.Context, h runs.Holder) error {
			if r.ExitCode > math.MaxUint8 {
				return &leases.InvalidError{Field: "exit_code", Value: fmt.Sprint(r.ExitCode), Want: "at most 255"}
			}
			result := runs.Result{
				Failed: r.Failed, ExitCode: uint8(r.ExitCode), Pause: r.Pause,
				Interrupted: r.Interrupted, Abandoned: r.Abandoned, Reason: r.Reason, Output: r.Output,
			}
			run, err := s.backend.Finish(ctx, h, r.Attempt, result)
			resp.Run = wire.ToRun(run)
			return err
		}))
}

func (s *runService) ListRuns(ctx context.Context, r *coorddv1.ListRunsRequest) (*coorddv1.ListRunsResponse, error) {
	resp := &coorddv1.ListRunsResponse{}
	return respond(resp, s.list(ctx, func(ctx context.Context) error {
		page, err := s.backend.List(ctx, runs.ListRequest{
			Lease: r.Lease, Key: r.Key, After: r.After, Limit: cmp.Or(int(r.Limit), runs.MaxRecent),
		})
		resp.Runs, resp.Next, resp.Pause = wire.Map(page.Runs, wire.ToRun), page.Next, wire.ToPause(page.Pause)
		return err
	}))
}

func (s *runService) ClearRun(ctx context.Context, r *coorddv1.ClearRunRequest) (*coorddv1.ClearRunResponse, error) {
	resp := &coorddv1.ClearRunResponse{}
	return respond(resp, s.write(ctx, func(ctx context.Context) error {
		run, err := s.backend.Clear(ctx, r.Lease, r.Key)
		resp.Run = wire.ToRun(run)
		return err
	}))
}

func (s *runService) ScheduleJob(
	ctx context.Context, r *coorddv1.ScheduleJobRequest,
) (*coorddv1.ScheduleJobResponse, error) {
	resp := &coorddv1.ScheduleJobResponse{}
	return respond(resp, s.write(ctx, func(ctx context.Context) error {
		schedule, err := runs.ParseSchedule(r.Schedule)
		if err != nil {
			return err
		}
		at := time.UnixMilli(r.AtUnixMs)
		if r.AtUnixMs != 0 && (at.Year() < 2000 || at.Year() > 3000) {
			return leases.Invalidf("at_unix_ms", r.AtUnixMs, "the time in milliseconds since 1970")
		}
		job, err := s.backend.SetSchedule(ctx, runs.ScheduleRequest{
			Lease: r.Lease, Schedule: schedule, Continuous: r.Continuous, Site: r.Site,
			Waited: time.Duration(r.WaitedMs) * time.Millisecond,
		})
		if err != nil {
			return err
		}
		resp.Job, resp.NowUnixMs = wire.ToJob(job), wire.ToUnixMillis(job.Now)
		resp.Job.State = ""
		resp.Job.Problems = nil // they depend on the sites
		resp.Trigger = wire.ToTrigger(job.Trigger)
		if r.AtUnixMs == 0 {
			at = job.Now
		}
		if resp.Key, err = job.Key(schedule, at, job.Now); resp.Key == "" {
			resp.Skipped = wire.ToRun(runs.MissedRun(schedule.Due(at)))
		}
		return err
	}))
}

func (s *runService) ListJobs(ctx context.Context, r *coorddv1.ListJobsRequest) (*coorddv1.ListJobsResponse, error) {
	resp := &coorddv1.ListJobsResponse{}
	return respond(resp, s.list(ctx, func(ctx context.Context) error {
		list, err := s.backend.Jobs(ctx, r.Prefix)
		resp.Jobs, resp.Pause = wire.Map(list.Jobs, wire.ToJob), wire.ToPause(list.Pause)

		// Any client can cause these, so they must not fail the check of another's jobs.
		caller := CallerOf(ctx)
		seesAll := r.Prefix == "" && caller.May(auth.Read, "")
		for _, u := range list.Unscheduled {
			if seesAll || caller != nil && u.Client == caller.Subject {
				resp.Unscheduled = append(resp.Unscheduled, wire.ToUnscheduled(u))
			}
		}
		return err
	}))
}

func (s *runService) RemoveJob(ctx context.Context, r *coorddv1.RemoveJobRequest) (*coorddv1.RemoveJobResponse, error) {
	resp := &coorddv1.RemoveJobResponse{}
	return respond(resp, s.write(ctx, func(ctx context.Context) (err error) {
		resp.Removed, err = s.backend.RemoveJob(ctx, r.Lease, r.Site)
		return err
	}))
}

func (s *runService) ResumeJob(ctx context.Context, r *coorddv1.ResumeJobRequest) (*coorddv1.ResumeJobResponse, error) {
	resp := &coorddv1.ResumeJobResponse{}
	return respond(resp, s.write(ctx, func(ctx context.Context) error {
		ended, err := s.backend.Resume(ctx, r.Lease)
		resp.Ended = wire.ToPause(ended)
		return err
	}))
}

func (s *runService) GetJob(ctx context.Context, r *coorddv1.GetJobRequest) (*coorddv1.GetJobResponse, error) {
	resp := &coorddv1.GetJobResponse{}
	return respond(resp, s.list(ctx, func(ctx context.Context) error {
		d, err := s.backend.GetJob(ctx, r.Lease)
		proto.Merge(resp, wire.ToJobDetails(d))
		return err
	}))
}

func (s *runService) PauseJob(ctx context.Context, r *coorddv1.PauseJobRequest) (*coorddv1.PauseJobResponse, error) {
	resp := &coorddv1.PauseJobResponse{}
	return respond(resp, s.write(ctx, func(ctx context.Context) error {
		d := time.Duration(r.DurationMs) * time.Millisecond
		if d.Milliseconds() != r.DurationMs {
			return leases.Invalidf("duration_ms", r.DurationMs, "less than 292 years, or 0 for no limit")
		}
		pause, err := s.backend.Pause(ctx, r.Lease, d, r.Reason)
		resp.Pause = wire.ToPause(pause)
		return err
	}))
}

func (s *runService) TriggerJob(
	ctx context.Context, r *coorddv1.TriggerJobRequest,
) (*coorddv1.TriggerJobResponse, error) {
	resp := &coorddv1.TriggerJobResponse{}
	return respond(resp, s.write(ctx, func(ctx context.Context) error {
		queued, err := s.backend.Trigger(ctx, runs.TriggerRequest{
			Lease: r.Lease, ID: r.Id, From: wire.UTC(r.FromUnixMs), To: wire.UTC(r.ToUnixMs), Site: r.Site,
		})
		resp.Triggers = wire.Map(queued, wire.ToTrigger)
		return err
	}))
}

func (s *runService) CancelJob(ctx context.Context, r *coorddv1.CancelJobRequest) (*coorddv1.CancelJobResponse, error) {
	resp := &coorddv1.CancelJobResponse{}
	return respond(resp, s.write(ctx, func(ctx context.Context) error {
		c, err := s.backend.Cancel(ctx, r.Lease)
		resp.Stopping, resp.Triggers = c.Stopping, uint32(c.Triggers)
		if c.Run.Key != "" {
			resp.Run = wire.ToRun(c.Run)
		}
		return err
	}))
}

func (s *runService) Heartbeat(ctx context.Context, r *coorddv1.HeartbeatRequest) (*coorddv1.HeartbeatResponse, error) {
	resp := &coorddv1.HeartbeatResponse{}
	return respond(resp, s.write(ctx, func(ctx context.Context) error {
		h, err := wire.FromHeartbeat(r)
		if err == nil {
			resp.Versions, err = s.backend.Heartbeat(ctx, applyPolicy(h, CallerOf(ctx)))
		}
		return err
	}))
}

// applyPolicy names the sender of h, and moves the jobs that it may not run to h.Denied. caller is nil without TLS.
func applyPolicy(h runs.Heartbeat, caller *auth.Caller) runs.Heartbeat {
	if caller == nil {
		return h
	}

	var allowed []string
	for _, lease := range h.Leases {
		if caller.May(auth.Acquire, lease) {
			allowed = append(allowed, lease)
		} else if !h.Reports[lease].Phase.Ending() {
			h.Denied = append(h.Denied, lease)
		}
	}

	h.Client = caller.Subject
	h.Leases = allowed
	return h
}

func (s *runService) ClaimFailure(
	ctx context.Context, r *coorddv1.ClaimFailureRequest,
) (*coorddv1.ClaimFailureResponse, error) {
	resp := &coorddv1.ClaimFailureResponse{}
	return respond(resp, s.write(ctx, func(ctx context.Context) error {
		id, err := leases.ParseID(r.Id)
		if err == nil {
			ref := leases.Ref{Name: r.Lease, Token: tokens.Token(r.Token)}
			resp.First, err = s.backend.ClaimFailure(ctx, runs.Claim{Ref: ref, Key: r.Key, ID: id, Silent: r.Silent})
		}
		return err
	}))
}
