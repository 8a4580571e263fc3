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

// runBackend implements runs.Backend over gRPC. Run records and schedules are stored in the arbiter,
// which is the set of registers outside the cluster, so any member that reaches it can serve them.
//
// Each method converts its request, and tries the members in turn (anynode.go). The methods differ in
// their timeouts, and in which errors are final, meaning that the next member is not asked. A failed
// call has a nil response, which converts to a zero result.
type runBackend struct{ *Conn }

// Runs returns a backend for run records that uses any node that reaches the arbiter. It is closed
// with c.
func (c *Conn) Runs() runs.Backend { return runBackend{c} }

// isFinalForRun adds the errors about the job's lease, on which all members agree.
func isFinalForRun(err error) bool {
	return isFinalForWrite(err) || errors.Is(err, leases.ErrNotHeld) || errors.Is(err, leases.ErrHeld)
}

// isFinalForOperator adds an unknown outcome, because a retry could undo a later run or pause.
func isFinalForOperator(err error) bool {
	return isFinalForRun(err) || errors.Is(err, leases.ErrUnknownOutcome)
}

// write makes a change at any node. It lets one node use the whole deadline, because a change takes
// many calls to stores that may be slow.
func (c runBackend) write(
	ctx context.Context, final func(error) bool, call func(context.Context, coorddv1.RunsClient) error,
) error {
	return c.callAnyNode(ctx, anyNodeCall{
		timeout:      arbiterTimeout,
		fullDeadline: true,
		final:        final,
		call:         func(ctx context.Context, l *link) error { return call(ctx, coorddv1.NewRunsClient(l.cc)) },
	})
}

// Start implements runs.Backend.
func (c runBackend) Start(ctx context.Context, h runs.Holder, opts runs.StartOptions) (runs.Run, bool, error) {
	req := &coorddv1.StartRunRequest{
		Lease:        h.Name,
		Key:          h.Key,
		Token:        uint64(h.Token),
		Proof:        h.Proof.String(),
		MaxAttempts:  opts.MaxAttempts,
		Trigger:      opts.Trigger,
		MaxFailures:  opts.MaxFailures,
		AfterFailure: uint64(opts.AfterFailure),
	}

	var resp *coorddv1.StartRunResponse
	err := c.write(ctx, isFinalForRun, func(ctx context.Context, api coorddv1.RunsClient) error {
		var err error
		resp, err = api.StartRun(ctx, req)
		return err
	})

	// A response can come with an error if its cluster could not be verified. The work must not start then.
	started := err == nil && resp.GetStarted()
	return wire.FromRun(resp.GetRun()), started, err
}

// Finish implements runs.Backend.
func (c runBackend) Finish(ctx context.Context, h runs.Holder, attempt uint32, result runs.Result) (runs.Run, error) {
	// Only the end of the output is kept, and protobuf strings must be valid UTF-8.
	output := result.Output[max(len(result.Output)-runs.MaxOutput, 0):]
	req := &coorddv1.FinishRunRequest{
		Lease:       h.Name,
		Key:         h.Key,
		Token:       uint64(h.Token),
		Proof:       h.Proof.String(),
		Attempt:     attempt,
		Failed:      result.Failed,
		ExitCode:    uint32(result.ExitCode),
		Pause:       result.Pause,
		Interrupted: result.Interrupted,
		Abandoned:   result.Abandoned,
		Reason:      strings.ToValidUTF8(result.Reason, "?"),
		Output:      strings.ToValidUTF8(output, "?"),
	}

	var run runs.Run
	err := c.write(ctx, isFinalForRun, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.FinishRun(ctx, req)
		run = wire.FromRun(resp.GetRun())
		return err
	})
	return run, err
}

// List implements runs.Backend.
func (c runBackend) List(ctx context.Context, r runs.ListRequest) (runs.Page, error) {
	if err := r.Validate(); err != nil {
		return runs.Page{}, err
	}

	req := &coorddv1.ListRunsRequest{Lease: r.Lease, Key: r.Key, After: r.After, Limit: uint32(r.Limit)}

	var page runs.Page
	err := c.callAnyNode(ctx, anyNodeCall{
		timeout: completeReadTimeout,
		long:    r.Key == "", // the node may read hundreds of registers
		final:   func(err error) bool { return isFinalForRead(err) || errors.Is(err, runs.ErrPaused) },
		call: func(ctx context.Context, l *link) error {
			resp, err := coorddv1.NewRunsClient(l.cc).ListRuns(ctx, req)
			page = runs.Page{
				Runs:  wire.Map(resp.GetRuns(), wire.FromRun),
				Next:  resp.GetNext(),
				Pause: wire.FromPause(resp.GetPause()),
			}
			return wire.ReadError(err)
		},
	})
	return page, err
}

// Clear implements runs.Backend.
func (c runBackend) Clear(ctx context.Context, lease, key string) (runs.Run, error) {
	var run runs.Run
	err := c.write(ctx, isFinalForOperator, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.ClearRun(ctx, &coorddv1.ClearRunRequest{Lease: lease, Key: key})
		run = wire.FromRun(resp.GetRun())
		return err
	})
	return run, err
}

// SetSchedule implements runs.Backend.
func (c runBackend) SetSchedule(ctx context.Context, r runs.ScheduleRequest) (runs.Job, error) {
	req := &coorddv1.ScheduleJobRequest{
		Lease:      r.Lease,
		Schedule:   r.Schedule.String(),
		WaitedMs:   r.Waited.Milliseconds(),
		Continuous: r.Continuous,
		Site:       r.Site,
	}

	var job runs.Job
	err := c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.ScheduleJob(ctx, req)
		job = wire.FromJob(resp.GetJob())
		job.Now = wire.UTC(resp.GetNowUnixMs())
		job.Trigger = wire.FromTrigger(resp.GetTrigger())
		return err
	})
	return job, err
}

// Jobs implements runs.Backend.
func (c runBackend) Jobs(ctx context.Context, prefix string) (runs.JobList, error) {
	req := &coorddv1.ListJobsRequest{Prefix: prefix}

	var list runs.JobList
	err := c.readAnyNode(ctx, nodeTimeout, func(ctx context.Context, l *link) error {
		resp, err := coorddv1.NewRunsClient(l.cc).ListJobs(ctx, req, grpc.MaxCallRecvMsgSize(maxJobsBytes))
		list.Jobs = wire.Map(resp.GetJobs(), wire.FromJob)
		list.Pause = wire.FromPause(resp.GetPause())
		list.Unscheduled = wire.Map(resp.GetUnscheduled(), wire.FromUnscheduled)
		return wire.ReadError(err)
	})
	return list, err
}

// RemoveJob implements runs.Backend.
func (c runBackend) RemoveJob(ctx context.Context, lease, site string) (bool, error) {
	var removed bool
	err := c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.RemoveJob(ctx, &coorddv1.RemoveJobRequest{Lease: lease, Site: site})
		removed = resp.GetRemoved()
		return err
	})
	return removed, err
}

// Resume implements runs.Backend.
func (c runBackend) Resume(ctx context.Context, lease string) (runs.Pause, error) {
	var ended runs.Pause
	err := c.write(ctx, isFinalForOperator, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.ResumeJob(ctx, &coorddv1.ResumeJobRequest{Lease: lease})
		ended = wire.FromPause(resp.GetEnded())
		return err
	})
	return ended, err
}

// GetJob implements runs.Backend.
func (c runBackend) GetJob(ctx context.Context, lease string) (runs.JobDetails, error) {
	var details runs.JobDetails
	err := c.readAnyNode(ctx, arbiterTimeout, func(ctx context.Context, l *link) error {
		resp, err := coorddv1.NewRunsClient(l.cc).GetJob(ctx, &coorddv1.GetJobRequest{Lease: lease})
		details = wire.FromJobDetails(resp)
		return wire.ReadError(err)
	})
	return details, err
}

// Pause implements runs.Backend.
func (c runBackend) Pause(ctx context.Context, lease string, d time.Duration, reason string) (runs.Pause, error) {
	// Round away from zero, because a duration of 0 would mean no limit.
	if d%time.Millisecond != 0 {
		sign := d / d.Abs()
		d = d.Truncate(time.Millisecond) + sign*time.Millisecond
	}
	req := &coorddv1.PauseJobRequest{Lease: lease, DurationMs: d.Milliseconds(), Reason: reason}

	var pause runs.Pause
	err := c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.PauseJob(ctx, req)
		pause = wire.FromPause(resp.GetPause())
		return err
	})
	return pause, err
}

// Trigger implements runs.Backend.
func (c runBackend) Trigger(ctx context.Context, r runs.TriggerRequest) ([]runs.Trigger, error) {
	req := &coorddv1.TriggerJobRequest{
		Lease:      r.Lease,
		Id:         cmp.Or(r.ID, runs.NewTriggerID()), // chosen here, so that a retry does not trigger twice
		FromUnixMs: wire.ToUnixMillis(r.From),
		ToUnixMs:   wire.ToUnixMillis(r.To),
		Site:       r.Site,
	}

	// A time that is encoded as 0 would be read as no time, which asks for an extra run.
	if req.FromUnixMs == 0 && !r.From.IsZero() {
		return nil, leases.Invalidf("time", runs.ScheduledKey(r.From), "a recent one")
	}

	var queued []runs.Trigger
	err := c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.TriggerJob(ctx, req)
		queued = wire.Map(resp.GetTriggers(), wire.FromTrigger)
		return err
	})
	return queued, err
}

// Cancel implements runs.Backend.
func (c runBackend) Cancel(ctx context.Context, lease string) (runs.Cancellation, error) {
	var result runs.Cancellation
	err := c.write(ctx, isFinalForOperator, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.CancelJob(ctx, &coorddv1.CancelJobRequest{Lease: lease})
		result.Run = wire.FromRun(resp.GetRun())
		result.Stopping = resp.GetStopping()
		result.Triggers = int(resp.GetTriggers())
		return err
	})
	return result, err
}

// Heartbeat implements runs.Backend. It can be repeated safely, so it is retried like a read.
func (c runBackend) Heartbeat(ctx context.Context, h runs.Heartbeat) (map[string]uint32, error) {
	var versions map[string]uint32
	err := c.readAnyNode(ctx, nodeTimeout, func(ctx context.Context, l *link) error {
		resp, err := coorddv1.NewRunsClient(l.cc).Heartbeat(ctx, wire.ToHeartbeat(h))
		versions = resp.GetVersions()
		return wire.ReadError(err)
	})
	return versions, err
}

// ClaimFailure implements runs.Backend.
func (c runBackend) ClaimFailure(ctx context.Context, r runs.Claim) (bool, error) {
	req := &coorddv1.ClaimFailureRequest{
		Lease:  r.Name,
		Key:    r.Key,
		Token:  uint64(r.Token),
		Id:     r.ID.String(),
		Silent: r.Silent,
	}

	var first bool
	err := c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.ClaimFailure(ctx, req)
		first = resp.GetFirst()
		return err
	})
	return first, err
}
