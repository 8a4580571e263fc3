package transport

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// maxJobsBytes is more than the largest list of jobs, which is limited by its registers.
const maxJobsBytes = 32 << 20

type runBackend struct{ *Conn }

// Runs returns a backend for run records that uses any node that reaches the arbiter. It is closed
// with c.
func (c *Conn) Runs() runs.Backend { return runBackend{c} }

func isFinalForRun(err error) bool {
	return isFinalForWrite(err) || errors.Is(err, leases.ErrNotHeld) || errors.Is(err, leases.ErrHeld)
}

// isFinalForOperator includes an unknown outcome, because a retry could undo a later run or pause.
func isFinalForOperator(err error) bool {
	return isFinalForRun(err) || errors.Is(err, leases.ErrUnknownOutcome)
}

// write lets one node use the whole deadline, because a change takes many calls to stores that may be slow.
func (c runBackend) write(
	ctx context.Context, final func(error) bool, call func(context.Context, coorddv1.RunsClient) error,
) error {
	return c.callAnyNode(ctx, anyNodeCall{
		timeout: arbiterTimeout, fullDeadline: true, final: final,
		call: func(ctx context.Context, l *link) error { return call(ctx, coorddv1.NewRunsClient(l.cc)) },
	})
}

// Start implements runs.Backend.
func (c runBackend) Start(ctx context.Context, h runs.Holder, o runs.StartOptions) (runs.Run, bool, error) {
	req := &coorddv1.StartRunRequest{
		Lease: h.Name, Key: h.Key, Token: uint64(h.Token), Proof: h.Proof.String(),
		MaxAttempts: o.MaxAttempts, Trigger: o.Trigger,
		MaxFailures: o.MaxFailures, AfterFailure: uint64(o.AfterFailure),
	}
	var resp *coorddv1.StartRunResponse
	err := c.write(ctx, isFinalForRun, func(ctx context.Context, api coorddv1.RunsClient) (err error) {
		resp, err = api.StartRun(ctx, req)
		return err
	})
	return wire.FromRun(resp.GetRun()), resp.GetStarted() && err == nil, err
}

// Finish implements runs.Backend.
func (c runBackend) Finish(
	ctx context.Context, h runs.Holder, attempt uint32, result runs.Result,
) (r runs.Run, err error) {
	req := &coorddv1.FinishRunRequest{
		Lease: h.Name, Key: h.Key, Token: uint64(h.Token), Proof: h.Proof.String(),
		Attempt: attempt, Failed: result.Failed, ExitCode: uint32(result.ExitCode), Pause: result.Pause,
		Interrupted: result.Interrupted, Abandoned: result.Abandoned, Reason: strings.ToValidUTF8(result.Reason, "?"),
		Output: strings.ToValidUTF8(result.Output[max(len(result.Output)-runs.MaxOutput, 0):], "?"),
	}

	err = c.write(ctx, isFinalForRun, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.FinishRun(ctx, req)
		r = wire.FromRun(resp.GetRun())
		return err
	})
	return r, err
}

// List implements runs.Backend.
func (c runBackend) List(ctx context.Context, r runs.ListRequest) (page runs.Page, err error) {
	if err := r.Validate(); err != nil {
		return page, err
	}

	req := &coorddv1.ListRunsRequest{Lease: r.Lease, Key: r.Key, After: r.After, Limit: uint32(r.Limit)}
	long := r.Key == "" // the node may read hundreds of registers
	final := func(err error) bool { return isFinalForRead(err) || errors.Is(err, runs.ErrPaused) }
	err = c.callAnyNode(ctx, anyNodeCall{timeout: completeReadTimeout, long: long, final: final, call: func(
		ctx context.Context, l *link,
	) error {
		resp, err := coorddv1.NewRunsClient(l.cc).ListRuns(ctx, req)
		page = runs.Page{Next: resp.GetNext(), Pause: wire.FromPause(resp.GetPause())}
		page.Runs = wire.Map(resp.GetRuns(), wire.FromRun)
		return wire.ReadError(err)
	}})
	return page, err
}

// Clear implements runs.Backend.
func (c runBackend) Clear(ctx context.Context, lease, key string) (r runs.Run, err error) {
	err = c.write(ctx, isFinalForOperator, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.ClearRun(ctx, &coorddv1.ClearRunRequest{Lease: lease, Key: key})
		r = wire.FromRun(resp.GetRun())
		return err
	})
	return r, err
}

// SetSchedule implements runs.Backend.
func (c runBackend) SetSchedule(ctx context.Context, r runs.ScheduleRequest) (j runs.Job, err error) {
	req := &coorddv1.ScheduleJobRequest{
		Lease: r.Lease, Schedule: r.Schedule.String(), WaitedMs: r.Waited.Milliseconds(), Continuous: r.Continuous,
		Site: r.Site,
	}
	err = c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.ScheduleJob(ctx, req)
		j = wire.FromJob(resp.GetJob())
		j.Now, j.Trigger = wire.UTC(resp.GetNowUnixMs()), wire.FromTrigger(resp.GetTrigger())
		return err
	})
	return j, err
}

// Jobs implements runs.Backend.
func (c runBackend) Jobs(ctx context.Context, prefix string) (list runs.JobList, err error) {
	err = c.callAnyNode(ctx,
		anyNodeCall{timeout: nodeTimeout, final: isFinalForRead, call: func(ctx context.Context, l *link) error {
			resp, err := coorddv1.NewRunsClient(l.cc).ListJobs(ctx, &coorddv1.ListJobsRequest{Prefix: prefix},
				grpc.MaxCallRecvMsgSize(maxJobsBytes))
			list.Jobs, list.Pause = wire.Map(resp.GetJobs(), wire.FromJob), wire.FromPause(resp.GetPause())
			list.Unscheduled = wire.Map(resp.GetUnscheduled(), wire.FromUnscheduled)
			return wire.ReadError(err)
		}})
	return list, err
}

// RemoveJob implements runs.Backend.
func (c runBackend) RemoveJob(ctx context.Context, lease, site string) (removed bool, err error) {
	err = c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.RemoveJob(ctx, &coorddv1.RemoveJobRequest{Lease: lease, Site: site})
		removed = resp.GetRemoved()
		return err
	})
	return removed, err
}

// Resume implements runs.Backend.
func (c runBackend) Resume(ctx context.Context, lease string) (ended runs.Pause, err error) {
	err = c.write(ctx, isFinalForOperator, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.ResumeJob(ctx, &coorddv1.ResumeJobRequest{Lease: lease})
		ended = wire.FromPause(resp.GetEnded())
		return err
	})
	return ended, err
}

// GetJob implements runs.Backend.
func (c runBackend) GetJob(ctx context.Context, lease string) (d runs.JobDetails, err error) {
	err = c.callAnyNode(ctx,
		anyNodeCall{timeout: arbiterTimeout, final: isFinalForRead, call: func(ctx context.Context, l *link) error {
			resp, err := coorddv1.NewRunsClient(l.cc).GetJob(ctx, &coorddv1.GetJobRequest{Lease: lease})
			d = wire.FromJobDetails(resp)
			return wire.ReadError(err)
		}})
	return d, err
}

// Pause implements runs.Backend.
func (c runBackend) Pause(ctx context.Context, lease string, d time.Duration, reason string) (p runs.Pause, err error) {
	if d%time.Millisecond != 0 { // it must not be rounded to 0, which means no limit
		d = d.Truncate(time.Millisecond) + d/d.Abs()*time.Millisecond
	}
	req := &coorddv1.PauseJobRequest{Lease: lease, DurationMs: d.Milliseconds(), Reason: reason}
	err = c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.PauseJob(ctx, req)
		p = wire.FromPause(resp.GetPause())
		return err
	})
	return p, err
}

// Trigger implements runs.Backend.
func (c runBackend) Trigger(ctx context.Context, r runs.TriggerRequest) (queued []runs.Trigger, err error) {
	req := &coorddv1.TriggerJobRequest{
		Lease: r.Lease, Id: cmp.Or(r.ID, runs.NewTriggerID()), // each node must get the same
		FromUnixMs: wire.ToUnixMillis(r.From), ToUnixMs: wire.ToUnixMillis(r.To), Site: r.Site,
	}
	if req.FromUnixMs == 0 && !r.From.IsZero() { // it would ask for an extra run
		return nil, leases.Invalidf("time", runs.ScheduledKey(r.From), "a recent one")
	}

	err = c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.TriggerJob(ctx, req)
		queued = wire.Map(resp.GetTriggers(), wire.FromTrigger)
		return err
	})
	return queued, err
}

// Cancel implements runs.Backend.
func (c runBackend) Cancel(ctx context.Context, lease string) (r runs.Cancellation, err error) {
	err = c.write(ctx, isFinalForOperator, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.CancelJob(ctx, &coorddv1.CancelJobRequest{Lease: lease})
		r.Run, r.Stopping, r.Triggers = wire.FromRun(resp.GetRun()), resp.GetStopping(), int(resp.GetTriggers())
		return err
	})
	return r, err
}

// Heartbeat implements runs.Backend.
func (c runBackend) Heartbeat(ctx context.Context, h runs.Heartbeat) (versions map[string]uint32, err error) {
	err = c.callAnyNode(ctx,
		anyNodeCall{timeout: nodeTimeout, final: isFinalForRead, call: func(ctx context.Context, l *link) error {
			resp, err := coorddv1.NewRunsClient(l.cc).Heartbeat(ctx, wire.ToHeartbeat(h))
			versions = resp.GetVersions()
			return wire.ReadError(err)
		}})
	return versions, err
}

// ClaimFailure implements runs.Backend.
func (c runBackend) ClaimFailure(ctx context.Context, r runs.Claim) (first bool, err error) {
	req := &coorddv1.ClaimFailureRequest{
		Lease:  r.Name,
		Key:    r.Key,
		Token:  uint64(r.Token),
		Id:     r.ID.String(),
		Silent: r.Silent,
	}

	err = c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.ClaimFailure(ctx, req)
		first = resp.GetFirst()
		return err
	})
	return first, err
}
