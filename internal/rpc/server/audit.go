package server

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// jobControlOf describes a call. The Action is empty unless it is a job control. resp may be nil.
func jobControlOf(req, resp any) (c runs.JobControl) {
	switch r := req.(type) {
	case *coorddv1.PauseJobRequest:
		c = runs.JobControl{Action: "pause", Job: r.Lease, Detail: r.Reason}
		if d := time.Duration(r.DurationMs) * time.Millisecond; d != 0 {
			c.Detail = strings.TrimSuffix(fmt.Sprintf("for %v: %s", d, r.Reason), ": ")
		}
	case *coorddv1.ResumeJobRequest:
		c = runs.JobControl{Action: "resume", Job: r.Lease}
	case *coorddv1.TriggerJobRequest:
		c = runs.JobControl{Action: "trigger", Job: r.Lease}
		queued, _ := resp.(*coorddv1.TriggerJobResponse)
		if all := queued.GetTriggers(); len(all) > 1 {
			c.Detail = all[0].Key + " to " + all[len(all)-1].Key
		} else if len(all) == 1 {
			c.Detail = all[0].Key
		}
	case *coorddv1.CancelJobRequest:
		canceled, _ := resp.(*coorddv1.CancelJobResponse)
		c = runs.JobControl{Action: "cancel", Job: r.Lease, Detail: canceled.GetRun().GetKey()}
	case *coorddv1.ClearRunRequest:
		c = runs.JobControl{Action: "clear", Job: r.Lease, Detail: r.Key}
	case *coorddv1.RemoveJobRequest:
		c = runs.JobControl{Action: "remove", Job: r.Lease}
		if r.Site != "" {
			c.Detail = "site " + r.Site
		}
	}
	return c
}

// AuditJobs returns an option that passes each job control to record, unless it was refused. record may be nil, and is
// called concurrently. The option must follow those of the Authorizer. Set gateway only for the HTTP gateway's server.
func AuditJobs(record func(runs.JobControl), gateway bool) grpc.ServerOption {
	return grpc.ChainUnaryInterceptor(func(
		ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
	) (any, error) {
		resp, err := handle(ctx, req)
		c := jobControlOf(req, resp)
		if c.Action == "" || record == nil {
			return resp, err
		}
		if cause := wire.FromGRPC(err); errs.IsAny(cause, leases.ErrInvalid, leases.ErrHeld, leases.ErrExhausted) ||
			errors.Is(cause, runs.ErrPaused) && c.Action != "resume" { // it may have ended one of two pauses
			return resp, err
		}
		if caller := callOf(ctx); caller.Caller != nil {
			c.Subject = caller.Subject
			c.Remote = caller.remote
		} else if gateway { // it drops the client's own headers
			c.Remote = strings.Join(metadata.ValueFromIncomingContext(ctx, "x-forwarded-for"), "")
		} else if p, ok := peer.FromContext(ctx); ok {
			c.Remote = p.Addr.String()
		}
		c.Detail = fmt.Sprintf("%.*s", runs.MaxReason, c.Detail)
		c.Failed = err != nil
		record(c)
		return resp, err
	})
}
