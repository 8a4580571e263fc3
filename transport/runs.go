package transport

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/internal/wire"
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
func (c runBackend) Start(ctx context.Context, h runs.Holder, noRetry bool) (runs.Run, bool, error) {
	req := &coorddv1.StartRunRequest{
		Lease: h.Name, Key: h.Key, Token: uint64(h.Token), Proof: h.Proof.String(), NoRetry: noRetry,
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
		for _, run := range resp.GetRuns() {
			page.Runs = append(page.Runs, wire.FromRun(run))
		}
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
	}
	err = c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.ScheduleJob(ctx, req)
		if j = wire.FromJob(resp.GetJob()); resp.GetNowUnixMs() != 0 {
			j.Now = time.UnixMilli(resp.NowUnixMs).UTC()
		}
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
			list.Pause = wire.FromPause(resp.GetPause())
			for _, j := range resp.GetJobs() {
				list.Jobs = append(list.Jobs, wire.FromJob(j))
			}
			return wire.ReadError(err)
		}})
	return list, err
}

// RemoveJob implements runs.Backend.
func (c runBackend) RemoveJob(ctx context.Context, lease string) (removed bool, err error) {
	err = c.write(ctx, isFinalForWrite, func(ctx context.Context, api coorddv1.RunsClient) error {
		resp, err := api.RemoveJob(ctx, &coorddv1.RemoveJobRequest{Lease: lease})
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
