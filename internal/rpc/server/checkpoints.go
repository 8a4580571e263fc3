package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

type checkpointService struct {
	coorddv1.UnimplementedCheckpointsServer
	*Service
	backend checkpoints.Backend
}

// Checkpoints returns the coordd.v1.Checkpoints service for b. Closing s also ends its calls.
func (s *Service) Checkpoints(b checkpoints.Backend) coorddv1.CheckpointsServer {
	return &checkpointService{Service: s, backend: b}
}

// withResponseMargin shortens ctx's deadline so that a partial result still reaches the caller.
func withResponseMargin(ctx context.Context) (context.Context, context.CancelFunc) {
	end, hasDeadline := ctx.Deadline()
	if !hasDeadline {
		return context.WithCancel(ctx)
	}
	return context.WithDeadlineCause(ctx, end.Add(-min(wire.ResponseMargin, time.Until(end)/10)), errDeadlineNear)
}

var errDeadlineNear = errs.Errorf(context.DeadlineExceeded, "request timed out")

// write runs a backend call that changes state.
func (s *Service) write(ctx context.Context, call func(context.Context) error) error {
	if err := s.enter(); err != nil {
		return err
	}
	defer s.running.Done()
	ctx, done := s.untilClosed(ctx, shutdownTimeout/2) // leave time to send the partial result
	defer done()
	ctx, cancel := withResponseMargin(ctx)
	defer cancel()
	return writeError(call(ctx))
}

// redirectIfClosing makes the caller retry an idempotent write elsewhere if this node is shutting
// down and could not confirm it.
func (s *Service) redirectIfClosing(err error) error {
	if s.closing.Err() != nil && errors.Is(err, peers.ErrUnconfirmed) {
		return fmt.Errorf("%w: node is shutting down (%v); retry at another node", leases.ErrUnknownOutcome, err)
	}
	return err
}

func (s *checkpointService) PutCheckpoint(
	ctx context.Context, r *coorddv1.PutCheckpointRequest,
) (*coorddv1.PutCheckpointResponse, error) {
	resp := &coorddv1.PutCheckpointResponse{}
	p, want, err := wire.FromPutRequest(r)
	if err == nil {
		err = s.write(ctx, func(ctx context.Context) error {
			r, err := s.backend.Put(ctx, p, want)
			resp.Receipt = wire.ToReceipt(r)
			return s.redirectIfClosing(err)
		})
	}
	return respond(resp, err)
}

func (s *checkpointService) ResolveCheckpoint(
	ctx context.Context, r *coorddv1.ResolveCheckpointRequest,
) (*coorddv1.ResolveCheckpointResponse, error) {
	resp := &coorddv1.ResolveCheckpointResponse{}
	d, want, err := wire.FromResolveRequest(r)
	if err == nil {
		err = s.write(ctx, func(ctx context.Context) error {
			r, err := s.backend.Drop(ctx, d, want)
			resp.Receipt = wire.ToReceipt(r)
			return s.redirectIfClosing(err)
		})
	}
	return respond(resp, err)
}

func (s *checkpointService) GetCheckpoint(
	ctx context.Context, r *coorddv1.GetCheckpointRequest,
) (*coorddv1.GetCheckpointResponse, error) {
	resp := &coorddv1.GetCheckpointResponse{}
	k := checkpoints.Key{Lease: r.Lease, Name: r.Key}
	err := checkpoints.ValidateKey(k)
	seen, parseErr := wire.FromContext("seen", r.Seen)
	if err == nil {
		err = parseErr
	}
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			ctx, cancel := withResponseMargin(ctx)
			defer cancel()
			f, err := s.backend.Get(ctx, k, checkpoints.ReadRequest{Complete: r.Complete, Seen: seen})
			resp.Checkpoint = wire.ToView(f.View)
			resp.Complete = f.Complete
			resp.Missing = f.Missing
			resp.Lost = f.Lost
			resp.MinToken = uint64(f.MinToken)
			return err
		})
	}
	return respond(resp, err)
}

func (s *checkpointService) ListCheckpoints(
	ctx context.Context, r *coorddv1.ListCheckpointsRequest,
) (*coorddv1.ListCheckpointsResponse, error) {
	resp := &coorddv1.ListCheckpointsResponse{}
	l := checkpoints.ListRequest{
		Prefix: r.Prefix, After: checkpoints.Key{Lease: r.AfterLease, Name: r.AfterKey}, Limit: int(r.Limit),
		Deleted: r.Deleted,
	}
	if l.Limit == 0 {
		l.Limit = defaultPage
	}

	err := l.Validate()
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			return callOf(ctx).readablePages(r.Prefix, r.AfterLease, func(p quotas.Pattern, last bool) (bool, error) {
				l.Prefix = p.Prefix()
				page, err := s.backend.List(ctx, l)
				page.Entries = slices.DeleteFunc(page.Entries,
					func(e checkpoints.ListEntry) bool { return !p.Match(e.Key.Lease) })
				if !p.Match(page.Next.Lease) {
					page.Next = checkpoints.Key{}
				}
				for _, l := range page.Entries {
					resp.Checkpoints = append(resp.Checkpoints, wire.ToListEntry(l))
				}
				l.Limit -= len(page.Entries)
				if l.Limit == 0 && !last {
					page.Next = page.Entries[len(page.Entries)-1].Key
				}
				resp.NextLease = page.Next.Lease
				resp.NextKey = page.Next.Name
				return resp.NextLease != "", err
			})
		})
	}
	return respond(resp, err)
}

func (s *checkpointService) WatchCheckpoints(
	r *coorddv1.WatchCheckpointsRequest, stream grpc.ServerStreamingServer[coorddv1.WatchCheckpointsResponse],
) error {
	if err := leases.ValidateList(r.Prefix, "", 1); err != nil {
		return wire.ToGRPC(err)
	}
	return s.stream(stream.Context(), "WatchCheckpoints", func(ctx context.Context) error {
		return s.backend.Watch(ctx, r.Prefix, func(v *checkpoints.View) error {
			resp := &coorddv1.WatchCheckpointsResponse{}
			if v != nil {
				resp.Checkpoint = wire.ToView(*v)
			}
			return stream.Send(resp)
		})
	})
}
