package server

import (
	"context"
	"net"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// localAddr returns the address that identifies a gRPC call's connection to package admission, or nil.
func localAddr(ctx context.Context) net.Addr {
	if p, ok := peer.FromContext(ctx); ok {
		return p.LocalAddr
	}
	return nil
}

// DelayRejection waits until the rule of ctx's caller may get another response that says denied, invalid
// or exhausted. It returns false if ctx ends first. It does not wait without TLS, or for a member. A forwarded
// call waits at the member that forwarded it.
func DelayRejection(ctx context.Context) bool {
	c := callOf(ctx)
	return c.quota() == nil || !c.Known() || c.forwarded || admission.AwaitRejection(ctx, c.quota())
}

// serveAdmitted returns the result of serve, after DelayRejection if that is a rejection. The call does not
// count as failed while it runs, however slow it is. It does if its rule has no room for it.
func serveAdmitted(ctx context.Context, method string, serve func() error) error {
	local := localAddr(ctx)
	end, err := admission.BeginCall(local, callKind(method))
	if err != nil {
		return wire.ToGRPC(err)
	}

	admission.AddFailures(local, -1)
	err = func() error {
		defer end() // an outer interceptor recovers from panics
		return serve()
	}()

	switch status.Code(wire.ToGRPC(err)) {
	case codes.PermissionDenied, codes.InvalidArgument, codes.ResourceExhausted:
		admission.AddFailures(local, 1)
		if DelayRejection(ctx) {
			admission.AddFailures(local, -1)
		}
	default:
		if ctx.Err() != nil {
			admission.AddFailures(local, 1)
		}
	}
	return err
}

func callKind(method string) quotas.CallKind {
	switch method {
	case coorddv1.Coordd_Session_FullMethodName, coorddv1.Coordd_Renew_FullMethodName,
		coorddv1.Coordd_Reclaim_FullMethodName, coorddv1.Coordd_Release_FullMethodName:
		return quotas.HolderCall
	}
	return quotas.OtherCall
}

// rejectionPlaces returns the places for the rejections among results. Quoting a long name costs more.
func rejectionPlaces(results ...*coorddv1.Status) (n int64) {
	for _, s := range results {
		switch s.GetCode() {
		case coorddv1.Code_CODE_PERMISSION_DENIED, coorddv1.Code_CODE_INVALID, coorddv1.Code_CODE_EXHAUSTED:
			n += 1 + int64(len(s.Reason))/admission.RejectionBytes
		}
	}
	return n
}

// throttled reports whether the limits on rejections and unread replies apply. A member that forwards
// a session applies them itself, and always reads.
func (ss *serverStream) throttled() bool { return ss.quota != nil && !ss.caller.forwarded }

// takePlaces starts to take the places for one batch of the session's rejections, if it has that many. The
// session pauses only a batch later, so one with few rejections never waits behind the rule's other clients.
func (ss *serverStream) takePlaces() {
	if ss.out.rejections.Load() >= admission.RejectionBatch && ss.takingPlaces.CompareAndSwap(false, true) {
		ss.running.Go(func() {
			if admission.AwaitRejectionBatch(ss.ctx, ss.quota) {
				ss.out.rejections.Add(-admission.RejectionBatch)
			}
			ss.takingPlaces.Store(false)
			notify(ss.out.reduced)
		})
	}
}

// mustPause reports whether the next call of a throttled session must wait.
func (ss *serverStream) mustPause() bool {
	return ss.out.rejections.Load() >= 2*admission.RejectionBatch || ss.out.size.Load() >= wire.FullMessage
}

// throttle delays the next call until the rule can afford the session's rejections, and the client has read
// most replies. gRPC meanwhile buffers up to wire.StreamWindow, so only a few sessions may wait. An
// error ends the stream.
func (ss *serverStream) throttle() error {
	if !ss.throttled() {
		return nil
	}

	ss.takePlaces()
	if !ss.mustPause() {
		return nil
	}
	if !ss.acquireSlot(ss.pausing) {
		return context.Cause(ss.ctx)
	}
	defer func() { <-ss.pausing }()
	if !ss.mustPause() {
		return nil
	}
	if err := admission.CheckPausedRoom(ss.quota, ss.maxSessions); err != nil {
		return &leases.UnavailableError{Reason: err.Error()}
	}

	ss.quota.Add(quotas.CountThrottled, 1)
	defer ss.quota.Add(quotas.CountThrottled, -1)
	ss.out.hold(false)
	ss.out.signal()
	for ss.ctx.Err() == nil && ss.mustPause() {
		ss.takePlaces()
		select {
		case <-ss.out.reduced:
		case <-ss.ctx.Done():
		}
	}
	return context.Cause(ss.ctx)
}
