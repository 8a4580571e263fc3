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

// Watches of leases and checkpoints, and subscriptions to topics, are gRPC server streams. This file
// has their common part, readStream. A search for a node gives each address a short timeout, but a
// stream may last for days. So two contexts are involved: try limits the wait for the first response,
// which shows that the node works, and ctx limits the stream.
//
// A stream is never resumed here. The caller knows its position, and calls again.

// streamOpener opens a server stream whose responses have the type R.
type streamOpener[R any] func(context.Context, grpc.ClientConnInterface) (grpc.ServerStreamingClient[R], error)

// nodeFinder tries nodes until begin returns nil for one.
type nodeFinder func(ctx context.Context, begin func(try context.Context, l *link) error) error

// findAnyNode is the nodeFinder for a stream that any node can serve.
func (c *Conn) findAnyNode(ctx context.Context, begin func(context.Context, *link) error) error {
	return c.readAnyNode(ctx, nodeTimeout, begin)
}

// readStream opens a stream at the first node that responds and calls on for each response. It
// returns when ctx is done, on fails, or the node ends the stream (nil). If the connection breaks,
// it returns leases.ErrUnavailable and the next call starts at another node.
func readStream[R any](ctx context.Context, c *Conn, find nodeFinder, open streamOpener[R], on func(*R) error) error {
	if !c.enter() {
		return errConnClosed
	}
	defer c.running.Done()

	// Closing the Conn ends the stream.
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stop := context.AfterFunc(c.ctx, func() { cancel(errConnClosed) })
	defer stop()

	s := &responseStream[R]{conn: c}
	defer s.end()

	begin := func(try context.Context, l *link) error { return s.begin(ctx, try, l, open) }
	if err := find(ctx, begin); err != nil {
		return streamEndError(ctx, err)
	}

	resp := s.first
	for {
		if err := on(resp); err != nil {
			return err
		}

		next, err := s.stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return s.failed(ctx, err)
		}
		resp = next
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
	link   *link // the stream holds a reference; nil if no stream is open
	stream grpc.ServerStreamingClient[R]
	first  *R
	cancel context.CancelCauseFunc
}

// begin opens a stream that lives as long as ctx. The first response must arrive within try.
func (s *responseStream[R]) begin(ctx, try context.Context, l *link, open streamOpener[R]) error {
	s.end() // an earlier try may have opened a stream, and then found that it leads to the wrong cluster

	// try can cancel the stream only until stop is called.
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(try, func() { cancel(context.Cause(try)) })

	var first *R
	stream, err := open(withHeaders(ctx, try), l.cc)
	if err == nil {
		first, err = stream.Recv()
	}
	if errors.Is(err, io.EOF) {
		err = &leases.UnavailableError{Reason: "node closed the stream without a response"}
	}

	inTime := stop()
	if err != nil || !inTime {
		cancel(nil)
		return wire.ReadError(l.openError(try, err))
	}

	// The search is about to release its reference to the link.
	s.conn.mu.Lock()
	l.refs++
	s.conn.mu.Unlock()

	s.link = l
	s.stream = stream
	s.first = first
	s.cancel = cancel
	return nil
}

// end closes the stream, if one is open.
func (s *responseStream[R]) end() {
	if s.link == nil {
		return
	}

	s.cancel(nil)

	const suspect = false // the end of a stream is no reason to replace a working connection
	s.conn.releaseLink(s.link, s.link.needsRedial(suspect))
	s.link = nil
}

// failed returns the caller's error for a stream whose Recv has failed with err.
func (s *responseStream[R]) failed(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return streamEndError(ctx, err)
	}

	// The next call starts at another node, unless this one only wants to apply a new policy.
	remote := wire.FromGRPC(err)
	s.conn.recordAnyNodeResult(s.link.addr, policyChanged(remote))

	switch {
	case errors.Is(remote, leases.ErrUnauthenticated): // the next stream may have a later token
		return errs.Errorf(leases.ErrUnavailable, "%v", remote)
	case errors.Is(remote, leases.ErrUnknownOutcome): // the connection broke
		addr := dialAddr(s.link.addr)
		return &leases.UnavailableError{
			Reason: fmt.Sprintf("lost connection to node at %s: %s", addr, status.Convert(err).Message()),
		}
	default:
		return wire.ReadError(remote)
	}
}
