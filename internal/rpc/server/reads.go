package server

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// read runs a read-only backend call.
func (s *Service) read(ctx context.Context, call func(context.Context) error) error {
	if err := s.enter(); err != nil {
		return err
	}
	defer s.running.Done()
	ctx, done := s.untilClosed(ctx, shutdownTimeout)
	defer done()
	return readError(call(ctx))
}

// list is read for a call that may wait for the arbiter. It ends early, so that the caller learns the cause.
func (s *Service) list(ctx context.Context, call func(context.Context) error) error {
	ctx, cancel := withResponseMargin(ctx)
	defer cancel()
	return s.read(ctx, call)
}

// Get returns the state of one name.
func (s *Service) Get(ctx context.Context, r *coorddv1.GetRequest) (*coorddv1.GetResponse, error) {
	resp := &coorddv1.GetResponse{}
	err := leases.ValidateName(r.Name)
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			state, err := s.backendFor(ctx).Get(ctx, r.Name)
			resp.Lease = wire.ToLeaseStatus(state)
			return err
		})
	}
	return respond(resp, err)
}

// List returns a page of the current leases.
func (s *Service) List(ctx context.Context, r *coorddv1.ListRequest) (*coorddv1.ListResponse, error) {
	var resp *coorddv1.ListResponse
	limit := cmp.Or(int(r.Limit), defaultPage)
	err := leases.ValidateList(r.Prefix, r.After, limit)
	if err == nil {
		err = s.list(ctx, func(ctx context.Context) error {
			page, err := s.listReadable(ctx, r.Prefix, r.After, limit)
			resp = wire.ToListResponse(page)
			return err
		})
	}
	return respond(resp, err)
}

// listReadable lists the names that the caller may read. The page has the position of its first part,
// so a watch from there misses nothing.
func (s *Service) listReadable(ctx context.Context, prefix, after string, limit int) (page leases.Page, err error) {
	listed := false
	err = callOf(ctx).readablePages(prefix, after, func(part quotas.Pattern, last bool) (bool, error) {
		if leases.DomainOf(part.Prefix()) != leases.DomainOf(prefix) { // a list covers one domain, or none
			return false, nil
		}
		p, err := s.backendFor(ctx).List(ctx, part.Prefix(), after, limit-len(page.Leases))
		if part.Exact() { // that name comes first, so no later page has it
			p.Leases, p.Next = slices.DeleteFunc(p.Leases, func(l leases.State) bool { return !part.Match(l.Name) }), ""
		}
		page.At, page.Leases, page.Next, listed = cmp.Or(page.At, p.At), append(page.Leases, p.Leases...), p.Next, true
		if len(page.Leases) == limit && !last {
			page.Next = page.Leases[limit-1].Name
		}
		return page.Next != "", err
	})
	if !listed {
		p, err := s.backendFor(ctx).List(ctx, prefix, after, 1)
		return leases.Page{At: p.At}, err
	}
	return page, err
}

// Queue returns the first 8192 waiters for a name.
func (s *Service) Queue(ctx context.Context, r *coorddv1.QueueRequest) (*coorddv1.QueueResponse, error) {
	var resp *coorddv1.QueueResponse
	err := leases.ValidateName(r.Name)
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			waiters, err := s.backendFor(ctx).Queue(ctx, r.Name)
			resp = wire.ToQueueResponse(waiters)
			return err
		})
	}
	return respond(resp, err)
}

// Watch streams changes until the client disconnects or falls too far behind, or s closes.
func (s *Service) Watch(r *coorddv1.WatchRequest, stream grpc.ServerStreamingServer[coorddv1.WatchResponse]) error {
	from := leases.Position{Epoch: r.Epoch, Revision: r.Revision}
	if err := wire.ValidateWatch(r.Prefix, from); err != nil {
		return wire.ToGRPC(err)
	}
	return s.stream(stream.Context(), "Watch", func(ctx context.Context) error {
		return s.backendFor(ctx).Watch(ctx, r.Prefix, from, func(b leases.Batch) error {
			return stream.Send(wire.ToWatchResponse(b))
		})
	})
}

// stream runs a streaming call until ctx is done or s closes. A slow client blocks Send, which
// applies backpressure to the backend.
func (s *Service) stream(ctx context.Context, method string, send func(context.Context) error) error {
	if err := s.enter(); err != nil {
		return wire.ToGRPC(err)
	}
	defer s.running.Done()
	release, err := reserve(ctx, quotas.CountWatches, "watches", s.watches)
	if err != nil {
		return wire.ToGRPC(err)
	}

	ctx, done := s.untilClosed(ctx, 0)
	defer done()
	ended := make(chan error, 1)
	s.running.Go(func() {
		defer release()
		ended <- s.runStream(ctx, method, send)
	})
	return wire.ToGRPC(s.awaitWatch(ctx, ended))
}

func (s *Service) runStream(ctx context.Context, method string, send func(context.Context) error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = panicError(s.log, method, p)
		}
	}()
	return send(ctx)
}

// awaitWatch returns the reason why a watch ended. After ctx is done it waits only briefly, because
// a blocked Send returns only when the handler does.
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

// Check returns the state of a fencing token.
func (s *Service) Check(ctx context.Context, r *coorddv1.CheckRequest) (*coorddv1.CheckResponse, error) {
	var resp *coorddv1.CheckResponse
	h := leases.Ref{Name: r.Name, Token: tokens.Token(r.Token)}
	err := h.Validate()
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			c, err := s.backendFor(ctx).Check(ctx, h.Name, h.Token)
			resp = wire.ToCheckResponse(c)
			return err
		})
	}
	return respond(resp, err)
}
