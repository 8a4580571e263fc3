package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/internal/wire"
)

// An acquire can wait for hours, so excess acquires are rejected. Other calls finish quickly, so at
// their limits the server stops reading the stream instead.
const (
	maxOtherCalls   = 16384           // releases, transfers, withdrawals and rejections
	openTimeout     = 5 * time.Second // for the first message of a stream
	drainTimeout    = 200 * time.Millisecond
	shutdownTimeout = time.Second // for final calls and messages
)

var errClientClosed = errors.New("client closed the session")

func (s *Service) serveSession(stream grpc.BidiStreamingServer[coorddv1.SessionRequest, coorddv1.SessionResponse]) error {
	ctx, end := context.WithCancelCause(stream.Context())
	c := &serverStream{
		Service: s, stream: stream, ctx: ctx, end: end,
		first: make(chan *coorddv1.SessionRequest, 1), opened: make(chan struct{}),
		out:      newOutbox(),
		acquires: make(chan struct{}, s.maxAcquires), renews: make(chan struct{}, wire.MaxRenews), others: make(chan struct{}, maxOtherCalls),
		idle: make(chan struct{}),
	}
	defer end(nil)
	s.running.Go(c.read)
	err := c.open()
	if err == nil {
		err = c.run()
	} else {
		stream.Send(&coorddv1.SessionResponse{Status: wire.ToStatus(err)})
	}
	if err == errClientClosed {
		return nil
	}
	return wire.ToGRPC(err)
}

// serverStream is the server side of a Session stream. One goroutine reads, one writes, and the
// handler waits for the end. Each call gets a goroutine unless it can complete by callback.
type serverStream struct {
	*Service
	stream grpc.BidiStreamingServer[coorddv1.SessionRequest, coorddv1.SessionResponse]
	ctx    context.Context // canceled when the stream ends
	end    context.CancelCauseFunc

	first   chan *coorddv1.SessionRequest // passes the first message from read to open
	opened  chan struct{}                 // closed when session is set
	session leases.Session
	async   asyncSession // session, if it supports callbacks

	out                      *outbox
	acquires, renews, others chan struct{} // semaphores, held until the reply leaves the outbox
	lastID                   uint64        // used only by the reader

	mu       sync.Mutex    // guards the fields below
	calls    int           // calls in progress
	draining bool          // no new calls may start
	idle     chan struct{} // closed when draining and calls is 0
}

// open waits for the first message and opens the backend session.
func (c *serverStream) open() error {
	ctx, cancel := context.WithTimeout(c.ctx, openTimeout)
	defer cancel()
	var msg *coorddv1.SessionRequest
	select {
	case msg = <-c.first:
	case <-c.closing.Done():
		return ErrClosing
	case <-ctx.Done():
		if c.ctx.Err() != nil {
			return context.Cause(c.ctx)
		}
		return &leases.InvalidError{Field: "first message", Value: "none", Want: fmt.Sprintf("an Open within %v", openTimeout)}
	}
	if msg.Open == nil || len(msg.Calls) > 0 {
		return &leases.InvalidError{Field: "first message", Value: "missing Open, or Open with calls", Want: "only an Open"}
	}
	id, err := leases.IDFromBytes("session", msg.Open.Session)
	if err != nil {
		return err
	}
	if id.IsZero() {
		return &leases.InvalidError{Field: "session", Value: "zeros", Want: "16 random bytes"}
	}
	var pinned leases.ID
	if len(msg.Open.Cluster) > 0 {
		if pinned, err = leases.IDFromBytes("cluster", msg.Open.Cluster); err != nil {
			return err
		}
	}
	session, err := c.beginSession(ctx, id)
	if err != nil {
		return err
	}
	if got := session.Info().Cluster; !pinned.IsZero() && pinned != got {
		session.Close()
		return &leases.WrongClusterError{Want: pinned, Got: got}
	}
	c.session = session
	c.async, _ = session.(asyncSession)
	return nil
}

func (c *serverStream) beginSession(ctx context.Context, id leases.ID) (s leases.Session, err error) {
	defer func() {
		if p := recover(); p != nil {
			s, err = nil, panicError(c.log, "Open", p)
		}
	}()
	s, err = c.backend.Open(ctx, id, c.out.event)
	switch {
	case errors.Is(err, leases.ErrClosed):
		return nil, ErrClosing
	case err != nil && ctx.Err() != nil && c.ctx.Err() == nil:
		// No call has started, so the outcome is not unknown.
		return nil, &leases.UnavailableError{Reason: fmt.Sprintf("opening the session timed out after %v", openTimeout)}
	}
	return s, err
}

// run serves the stream until it ends and returns the reason.
func (c *serverStream) run() error {
	written := make(chan struct{})
	c.running.Go(func() {
		defer close(written)
		c.write(&coorddv1.SessionResponse{Opened: wire.ToOpened(c.session.Info())})
	})
	close(c.opened)

	var err error
	select {
	case <-c.session.Done():
		if err = c.session.Err(); err == nil || errors.Is(err, leases.ErrClosed) {
			err = ErrClosing
		}
		// Let the backend finish its calls, because it knows their outcomes.
		c.awaitCalls(drainTimeout)
	case <-c.closing.Done():
		err = ErrClosing
	case <-c.ctx.Done():
		err = context.Cause(c.ctx)
	}
	c.session.Close()
	c.end(err)
	c.awaitCalls(shutdownTimeout)
	last := &coorddv1.SessionResponse{}
	if err != errClientClosed {
		last.Status = wire.ToStatus(err)
	}
	c.out.close(last)
	select {
	case <-written:
	case <-c.stream.Context().Done():
	case <-time.After(shutdownTimeout):
	}
	if dropped := c.out.droppedEvents(); dropped > 0 {
		c.log.Warn("dropped events for a slow client", "dropped", dropped)
	}
	return err
}

// beginCall reports whether a call may start. If so, the caller must call endCall.
func (c *serverStream) beginCall() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.draining {
		c.calls++
	}
	return !c.draining
}

func (c *serverStream) endCall() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.calls--; c.draining && c.calls == 0 {
		close(c.idle)
	}
}

// awaitCalls rejects new calls and waits up to d for those in progress.
func (c *serverStream) awaitCalls(d time.Duration) {
	c.mu.Lock()
	if !c.draining && c.calls == 0 {
		close(c.idle)
	}
	c.draining = true
	c.mu.Unlock()
	select {
	case <-c.idle:
	case <-time.After(d):
	}
}

func (c *serverStream) read() {
	for {
		msg, err := c.stream.Recv()
		switch {
		case errors.Is(err, io.EOF), err != nil && c.stream.Context().Err() != nil:
			c.end(errClientClosed)
			return
		case err != nil: // gRPC has already sent the error, such as an oversized message
			c.end(wire.FromGRPC(err))
			return
		}
		select {
		case <-c.opened:
			err = c.dispatch(msg)
		default:
			err = c.dispatchFirst(msg)
		}
		if err != nil {
			c.end(err)
			return
		}
	}
}

// dispatchFirst passes the first message to open and waits for the result.
func (c *serverStream) dispatchFirst(msg *coorddv1.SessionRequest) error {
	c.first <- msg
	select {
	case <-c.opened:
		return nil
	case <-c.ctx.Done():
		return context.Cause(c.ctx)
	}
}

func (c *serverStream) write(msg *coorddv1.SessionResponse) {
	for last := false; ; {
		if msg != nil {
			if err := c.stream.Send(msg); err != nil {
				c.end(errClientClosed)
				return
			}
		}
		if last {
			return
		}
		if msg, last = c.out.next(); msg != nil {
			continue
		}
		select {
		case <-c.out.wake:
		case <-c.stream.Context().Done():
			return
		}
	}
}
