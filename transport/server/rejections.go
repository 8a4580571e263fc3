package server

import (
	"bufio"
	"context"
	"encoding/binary"
	"net"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/internal/wire"
)

// A rejection takes places of its rule for placeTimeout, which limits their rate.
const (
	unaryRejection = 16   // places for a rejection outside a session
	rejectionBatch = 128  // places that a session takes at once
	maxFailures    = 2048 // per rule and second, before the connections that have many wait
)

// takeRejections waits for n of the places, and returns false if ctx ends first.
func takeRejections(ctx context.Context, places *semaphore.Weighted, n int64) bool {
	if places.Acquire(ctx, n) != nil {
		return false
	}
	time.AfterFunc(placeTimeout, func() { places.Release(n) })
	return true
}

// pacedConn delays the calls on an HTTP/2 connection. It finds them in the frames (RFC 9113, section 4.1),
// because gRPC rejects malformed ones before any of its hooks.
type pacedConn struct {
	net.Conn
	ctx    context.Context // ends when the connection is closed
	cancel context.CancelFunc
	in     *bufio.Reader
	left   int // bytes until the next frame
}

const prefaceSize, frameHeaderSize, headersFrame = 24, 9, 0x1

func newPacedConn(conn net.Conn) *pacedConn {
	c := &pacedConn{Conn: conn, in: bufio.NewReaderSize(conn, 256), left: prefaceSize}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Read returns at most one frame.
func (c *pacedConn) Read(p []byte) (int, error) {
	if c.left == 0 {
		header, err := c.in.Peek(frameHeaderSize)
		if err != nil {
			return 0, err
		}
		c.left = frameHeaderSize + int(binary.BigEndian.Uint32(header)>>8)
		if header[3] == headersFrame {
			c.delayCall()
		}
	}
	n, err := c.in.Read(p[:min(len(p), c.left)])
	c.left -= n
	return n, err
}

// delayCall counts a call as failed until it is admitted. If both the connection and its rule have too many
// failures, it waits for their places. A client could otherwise cancel each call to avoid the delay of its
// rejection. Other connections never wait, because their renewals must not depend on the rule's other clients.
func (c *pacedConn) delayCall() {
	local := c.LocalAddr()
	if q, excess := mux.AddFailures(local, 1); excess > 0 && q.Failures.Add(time.Now(), 0) > maxFailures {
		ctx, cancel := mux.PauseReader(c.ctx, local)
		defer cancel()
		if n := min(excess, 2*rejectionBatch/unaryRejection); takeRejections(ctx, q.Rejections, n*unaryRejection) {
			mux.AddFailures(local, -n)
		}
	}
}

func (c *pacedConn) Close() error {
	c.cancel()
	return c.Conn.Close()
}

// localAddr returns the address that identifies a gRPC call's connection to package mux, or nil.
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
	return c.quota() == nil || !c.Known() || c.forwarded || takeRejections(ctx, c.quota().Rejections, unaryRejection)
}

// serveAdmitted returns the result of serve, after DelayRejection if that is a rejection. The call does not
// count as failed while it runs, however slow it is. It does if its rule has no room for it.
func serveAdmitted(ctx context.Context, method string, serve func() error) error {
	local := localAddr(ctx)
	end, err := mux.BeginCall(local, callKind(method))
	if err != nil {
		return wire.ToGRPC(err)
	}
	mux.AddFailures(local, -1)
	err = func() error {
		defer end() // an outer interceptor recovers from panics
		return serve()
	}()
	switch status.Code(wire.ToGRPC(err)) {
	case codes.PermissionDenied, codes.InvalidArgument, codes.ResourceExhausted:
		if mux.AddFailures(local, 1); DelayRejection(ctx) {
			mux.AddFailures(local, -1)
		}
	default:
		if ctx.Err() != nil {
			mux.AddFailures(local, 1)
		}
	}
	return err
}

func callKind(method string) leases.CallKind {
	switch method {
	case coorddv1.Coordd_Session_FullMethodName, coorddv1.Coordd_Renew_FullMethodName,
		coorddv1.Coordd_Reclaim_FullMethodName, coorddv1.Coordd_Release_FullMethodName:
		return leases.HolderCall
	}
	return leases.OtherCall
}

// rejectionPlaces returns the places for the rejections among results. Quoting a long name costs more.
func rejectionPlaces(results ...*coorddv1.Status) (n int64) {
	for _, s := range results {
		switch s.GetCode() {
		case coorddv1.Code_CODE_PERMISSION_DENIED, coorddv1.Code_CODE_INVALID, coorddv1.Code_CODE_EXHAUSTED:
			n += 1 + int64(len(s.Reason))/256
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
	if ss.out.rejections.Load() >= rejectionBatch && ss.takingPlaces.CompareAndSwap(false, true) {
		ss.running.Go(func() {
			if takeRejections(ss.ctx, ss.quota.SessionRejections, rejectionBatch) {
				ss.out.rejections.Add(-rejectionBatch)
			}
			ss.takingPlaces.Store(false)
			notify(ss.out.reduced)
		})
	}
}

// mustPause reports whether the next call of a throttled session must wait.
func (ss *serverStream) mustPause() bool {
	return ss.out.rejections.Load() >= 2*rejectionBatch || ss.out.size.Load() >= wire.FullMessage
}

// throttle delays the next call until the rule can afford the session's rejections, and the client has read
// most replies. gRPC meanwhile buffers up to wire.StreamWindow, so only a few sessions may wait. An
// error ends the stream.
func (ss *serverStream) throttle() error {
	if !ss.throttled() {
		return nil
	}
	if ss.takePlaces(); !ss.mustPause() {
		return nil
	}
	if !ss.acquireSlot(ss.pausing) {
		return context.Cause(ss.ctx)
	}
	defer func() { <-ss.pausing }()
	if !ss.mustPause() {
		return nil
	}
	if err := ss.checkThrottledRoom(); err != nil {
		return &leases.UnavailableError{Reason: err.Error()}
	}
	ss.quota.Add(leases.CountThrottled, 1)
	defer ss.quota.Add(leases.CountThrottled, -1)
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

// checkThrottledRoom derives its total from maxSessions, which follows the memory limit.
func (ss *serverStream) checkThrottledRoom() error {
	return ss.quota.CheckRoom(leases.CountThrottled, max(ss.maxSessions/256, 64))
}
