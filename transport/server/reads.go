package server

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/internal/wire"
)

// read makes one call of the backend that changes nothing.
func (s *Service) read(ctx context.Context, call func(context.Context) error) error {
	if err := s.enter(); err != nil {
		return err
	}
	defer s.running.Done()
	ctx, done := s.untilClosed(ctx, shutdownTimeout)
	defer done()
	return readError(call(ctx))
}

// Get tells about one name.
func (s *Service) Get(ctx context.Context, r *coorddv1.GetRequest) (*coorddv1.GetResponse, error) {
	resp := &coorddv1.GetResponse{}
	err := leases.ValidateName(r.Name)
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			state, err := s.backend.Get(ctx, r.Name)
			resp.Lease = wire.ToLeaseStatus(state)
			return err
		})
	}
	return respond(resp, err)
}

// List tells which names are held.
func (s *Service) List(ctx context.Context, r *coorddv1.ListRequest) (*coorddv1.ListResponse, error) {
	var resp *coorddv1.ListResponse
	limit := cmp.Or(int(r.Limit), defaultPage)
	err := leases.ValidateList(r.Prefix, r.After, limit)
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			page, err := s.backend.List(ctx, r.Prefix, r.After, limit)
			resp = wire.ToListResponse(page)
			return err
		})
	}
	return respond(resp, err)
}

// Queue tells who waits for a name: the first wire.MaxQueue of them.
func (s *Service) Queue(ctx context.Context, r *coorddv1.QueueRequest) (*coorddv1.QueueResponse, error) {
	var resp *coorddv1.QueueResponse
	err := leases.ValidateName(r.Name)
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			waiters, err := s.backend.Queue(ctx, r.Name)
			resp = wire.ToQueueResponse(waiters)
			return err
		})
	}
	return respond(resp, err)
}

// Watch tells changes until the client hangs up, falls too far behind, or the
// closing begins.
func (s *Service) Watch(r *coorddv1.WatchRequest, stream grpc.ServerStreamingServer[coorddv1.WatchResponse]) error {
	from := leases.Position{Epoch: r.Epoch, Revision: r.Revision}
	if err := wire.ValidateWatch(r.Prefix, from); err != nil {
		return wire.ToGRPC(err)
	}
	return s.stream(stream.Context(), "Watch", func(ctx context.Context) error {
		return s.backend.Watch(ctx, r.Prefix, from, func(b leases.Batch) error {
			return stream.Send(wire.ToWatchResponse(b))
		})
	})
}

// stream serves one call that tells until ctx ends or the closing begins. Its Send
// blocks while the client does not read, and the backend is asked for nothing more.
func (s *Service) stream(ctx context.Context, method string, tell func(context.Context) error) error {
	if err := s.enter(); err != nil {
		return wire.ToGRPC(err)
	}
	defer s.running.Done()
	select {
	case s.watches <- struct{}{}:
	default:
		return wire.ToGRPC(limitError("watches", s.watches))
	}
	ctx, done := s.untilClosed(ctx, 0)
	defer done()
	ended := make(chan error, 1)
	s.running.Go(func() {
		defer func() { <-s.watches }()
		ended <- s.runStream(ctx, method, tell)
	})
	return wire.ToGRPC(s.awaitWatch(ctx, ended))
}

func (s *Service) runStream(ctx context.Context, method string, tell func(context.Context) error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = panicError(s.log, method, p)
		}
	}()
	return tell(ctx)
}

// awaitWatch returns why a watch has ended. It waits little for a client that
// does not read: only the end of its stream ends a Send.
func (s *Service) awaitWatch(ctx context.Context, ended <-chan error) error {
	select {
	case err := <-ended:
		return readError(err)
	case <-ctx.Done():
	}
	select {
	case <-ended:
	case <-time.After(shutdownTimeout):
	}
	return context.Cause(ctx)
}

// Check tells what a token is worth.
func (s *Service) Check(ctx context.Context, r *coorddv1.CheckRequest) (*coorddv1.CheckResponse, error) {
	var resp *coorddv1.CheckResponse
	h := leases.Ref{Name: r.Name, Token: tokens.Token(r.Token)}
	err := h.Validate()
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			c, err := s.backend.Check(ctx, h.Name, h.Token)
			resp = wire.ToCheckResponse(c)
			return err
		})
	}
	return respond(resp, err)
}
