package transport

import (
	"context"
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
)

// streamOpener opens a server stream.
type streamOpener[R any] func(context.Context, grpc.ClientConnInterface) (grpc.ServerStreamingClient[R], error)

// nodeFinder tries nodes until begin returns nil for one.
type nodeFinder func(ctx context.Context, begin func(try context.Context, l *link) error) error

func (c *Conn) findAnyNode(ctx context.Context, begin func(context.Context, *link) error) error {
	return c.callAnyNode(ctx, anyNodeCall{timeout: nodeTimeout, final: isFinalForRead, call: begin})
}

// readStream opens a stream at the first node that responds and calls on for each response. It
// returns when ctx is done, on fails, or the node ends the stream (nil). If the connection breaks,
// it returns leases.ErrUnavailable and the next call starts at another node.
func readStream[R any](ctx context.Context, c *Conn, find nodeFinder, open streamOpener[R], on func(*R) error) error {
	if !c.enter() {
		return errConnClosed
	}
	defer c.running.Done()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(c.ctx, func() { cancel(errConnClosed) })()
	t := &responseStream[R]{conn: c}
	defer t.end()
	if err := find(ctx, func(try context.Context, l *link) error { return t.begin(ctx, try, l, open) }); err != nil {
		return streamEndError(ctx, err)
	}

	for r := t.first; ; {
		if err := on(r); err != nil {
			return err
		}
		var err error
		switch r, err = t.stream.Recv(); {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil && ctx.Err() == nil:
			c.recordAnyNodeResult(t.link.addr, policyChanged(wire.FromGRPC(err)))
			return t.streamError(err)
		case err != nil:
			return streamEndError(ctx, err)
		}
	}
}

// streamEndError returns the cause of ctx if it is done, and err otherwise.
func streamEndError(ctx context.Context, err error) error {
	switch cause := context.Cause(ctx); cause {
	case nil:
		return err
	case errConnClosed:
		return cause
	default:
		return fmt.Errorf("watch stopped: %w", cause)
	}
}

// responseStream is a stream whose first response has been read.
type responseStream[R any] struct {
	conn   *Conn
	link   *link // nil if no stream is open
	stream grpc.ServerStreamingClient[R]
	first  *R
	cancel context.CancelCauseFunc
}

// begin opens a stream that lives as long as ctx. The first response must arrive within try.
func (s *responseStream[R]) begin(ctx, try context.Context, l *link, open streamOpener[R]) error {
	s.end() // an earlier try may have reached the wrong cluster
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(try, func() { cancel(context.Cause(try)) })
	stream, err := open(withHeaders(ctx, try), l.cc)
	var first *R
	if err == nil {
		first, err = stream.Recv()
	}
	if errors.Is(err, io.EOF) {
		err = &leases.UnavailableError{Reason: "node closed the stream without a response"}
	}
	if !stop() || err != nil {
		cancel(nil)
		return wire.ReadError(l.openError(try, err))
	}

	s.conn.mu.Lock()
	l.refs++
	s.conn.mu.Unlock()
	s.link = l
	s.stream = stream
	s.first = first
	s.cancel = cancel
	return nil
}

func (s *responseStream[R]) end() {
	if s.link != nil {
		s.cancel(nil)
		s.conn.releaseLink(s.link, s.link.needsRedial(false))
		s.link = nil
	}
}

func (s *responseStream[R]) streamError(err error) error {
	switch remoteErr := wire.FromGRPC(err); {
	case errors.Is(remoteErr, leases.ErrUnauthenticated): // the next stream may have a later token
		return errs.Errorf(leases.ErrUnavailable, "%v", remoteErr)
	case !errors.Is(remoteErr, leases.ErrUnknownOutcome):
		return wire.ReadError(remoteErr)
	}
	return &leases.UnavailableError{
		Reason: fmt.Sprintf("lost connection to node at %s: %s", dialAddr(s.link.addr), status.Convert(err).Message()),
	}
}
