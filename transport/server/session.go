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

// Bounds of one conversation. An acquire may wait for hours, so one too many is
// refused and never keeps the stream from being read; all else is answered as
// fast as the node can, so there the stream is read no further until it has been.
const (
	maxOtherCalls   = 16384           // releases, transfers, withdrawals and refusals
	openTimeout     = 5 * time.Second // from a stream's beginning until it is open
	drainTimeout    = 200 * time.Millisecond
	shutdownTimeout = time.Second // for the last message to a client that may not read
)

// errClientClosed is how a conversation ends that the client has ended.
var errClientClosed = errors.New("the client has ended the conversation")

// serveSession serves one conversation, from the first message to the last.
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

// serverStream is the serving end of a Session stream. Its handler's goroutine
// waits for the end, one goroutine reads, one writes, and each call has one
// unless the session can start it.
type serverStream struct {
	*Service
	stream grpc.BidiStreamingServer[coorddv1.SessionRequest, coorddv1.SessionResponse]
	ctx    context.Context // ends with the conversation; the calls run under it
	end    context.CancelCauseFunc

	first   chan *coorddv1.SessionRequest // the reader's, for open
	opened  chan struct{}                 // closed when session is set
	session leases.Session
	async   asyncSession // is session; nil where that is none

	out                      *outbox
	acquires, renews, others chan struct{} // an element per call whose reply has not been taken out
	lastID                   uint64        // the reader's

	mu       sync.Mutex    // guards what follows
	calls    int           // that have not returned
	draining bool          // no more calls begin
	idle     chan struct{} // closed when over and calls is 0
}

// open waits for the first message and begins the conversation it asks for.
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
		return &leases.InvalidError{Field: "conversation", Value: "silence", Want: fmt.Sprintf("an Open within %v", openTimeout)}
	}
	if msg.Open == nil || len(msg.Calls) > 0 {
		return &leases.InvalidError{Field: "first message", Value: "no Open, or calls beside it", Want: "an Open and nothing else"}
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
		// Nothing has begun, so nothing can have been changed.
		return nil, &leases.UnavailableError{Reason: fmt.Sprintf("the node did not open the conversation within %v", openTimeout)}
	}
	return s, err
}

// run serves the open conversation until it ends, and returns why.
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
		// The backend knows best what became of the calls: it answers them now.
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
		c.log.Warn("a client did not read its events; some were dropped", "dropped", dropped)
	}
	return err
}

// beginCall counts a call in and reports whether it may still begin.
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

// awaitCalls lets no more calls begin, and returns when all have returned or
// after d.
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
		case err != nil: // gRPC has told the client, that its message is too long for instance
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

// dispatchFirst hands the first message over and waits until it has been dealt with.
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
