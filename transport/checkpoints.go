package transport

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

type checkpointBackend struct{ *Conn }

var _ checkpoints.Backend = checkpointBackend{}

// Checkpoints returns a checkpoint backend that uses any available node. It is closed with c.
func (c *Conn) Checkpoints() checkpoints.Backend { return checkpointBackend{c} }

var largeMessages = []grpc.CallOption{
	grpc.MaxCallSendMsgSize(wire.MaxPutRequest), grpc.MaxCallRecvMsgSize(wire.MaxCheckpointResponse),
}

// Put implements checkpoints.Backend. If the response is lost, it retries at the next node. An
// error from the retry does not rule out that the first request took effect.
func (c checkpointBackend) Put(ctx context.Context, p checkpoints.Put, want peers.Confirmation) (peers.Receipt, error) {
	request := wire.ToPutRequest(p, want)
	r, err := c.write(ctx, isFinalForWrite, func(ctx context.Context, l *link) (peers.Receipt, error) {
		resp, err := coorddv1.NewCheckpointsClient(l.cc).PutCheckpoint(ctx, request, largeMessages...)
		if err != nil {
			return peers.Receipt{}, err
		}
		return wire.FromReceipt(resp.GetReceipt())
	})
	return r, restoreContext(err, p.Next)
}

// write performs a write at any node.
func (c *Conn) write(
	ctx context.Context, final func(error) bool, rpc func(context.Context, *link) (peers.Receipt, error),
) (r peers.Receipt, err error) {
	err = c.callAnyNode(ctx, anyNodeCall{timeout: nodeTimeout, fullDeadline: true, final: final, call: func(
		ctx context.Context, l *link,
	) (err error) {
		r, err = rpc(ctx, l)
		return err
	}})
	return r, err
}

// restoreContext rebuilds the context of an unconfirmed receipt if it was too long for the error.
func restoreContext(err error, next func(vclock.Dot) vclock.Context) error {
	var stored *peers.UnconfirmedError
	if errors.As(err, &stored) && stored.Receipt.Context.IsEmpty() && !stored.Receipt.Dot.IsZero() {
		stored.Receipt.Context = next(stored.Receipt.Dot)
	}
	return err
}

// Drop implements checkpoints.Backend.
func (c checkpointBackend) Drop(
	ctx context.Context, d checkpoints.Drop, want peers.Confirmation,
) (peers.Receipt, error) {
	request := wire.ToResolveRequest(d, want)
	return c.write(ctx, isFinalForWrite, func(ctx context.Context, l *link) (peers.Receipt, error) {
		resp, err := coorddv1.NewCheckpointsClient(l.cc).ResolveCheckpoint(ctx, request)
		if err != nil {
			return peers.Receipt{}, err
		}
		return wire.FromReceipt(resp.GetReceipt())
	})
}

// Get implements checkpoints.Backend. It retries an incomplete read at the other nodes, which may
// reach more members.
func (c checkpointBackend) Get(
	ctx context.Context, k checkpoints.Key, req checkpoints.ReadRequest,
) (checkpoints.ReadResult, error) {
	timeout := nodeTimeout
	if req.Complete {
		timeout = completeReadTimeout
	}

	request := &coorddv1.GetCheckpointRequest{
		Lease: k.Lease, Key: k.Name, Complete: req.Complete, Seen: wire.ToContext(req.Seen),
	}

	var found *checkpoints.ReadResult
	err := c.callAnyNode(ctx,
		anyNodeCall{timeout: timeout, final: isFinalForRead, call: func(ctx context.Context, l *link) error {
			resp, err := coorddv1.NewCheckpointsClient(l.cc).GetCheckpoint(ctx, request, largeMessages...)
			if err != nil {
				return wire.ReadError(err)
			}
			v, err := wire.FromView(resp.Checkpoint)
			if err != nil {
				return wire.BadResponse(err)
			}
			// A node that reaches the arbiter knows more than a later one that does not.
			if found == nil || found.MinToken == 0 || resp.MinToken != 0 || resp.Complete || resp.Lost {
				found = &checkpoints.ReadResult{
					View: v, Complete: resp.Complete, Missing: resp.Missing, Lost: resp.Lost,
					MinToken: tokens.Token(resp.MinToken),
				}
			}
			if req.Complete && !resp.Complete && !resp.Lost {
				return &checkpoints.IncompleteError{Missing: resp.Missing}
			}
			return nil
		}})
	if found != nil && !isFinalForRead(err) {
		return *found, nil
	}
	return checkpoints.ReadResult{}, err
}

// List implements checkpoints.Backend.
func (c checkpointBackend) List(ctx context.Context, req checkpoints.ListRequest) (p checkpoints.Page, err error) {
	if err := req.Validate(); err != nil {
		return p, err
	}

	request := &coorddv1.ListCheckpointsRequest{
		Prefix: req.Prefix, AfterLease: req.After.Lease, AfterKey: req.After.Name, Limit: uint32(req.Limit),
		Deleted: req.Deleted,
	}

	err = c.callAnyNode(ctx,
		anyNodeCall{timeout: nodeTimeout, final: isFinalForRead, call: func(ctx context.Context, l *link) error {
			resp, err := coorddv1.NewCheckpointsClient(l.cc).ListCheckpoints(ctx, request, largeMessages...)
			if err != nil {
				return wire.ReadError(err)
			}
			p, err = wire.FromPage(resp)
			return err
		}})
	return p, err
}

// Watch implements checkpoints.Backend. If the node fails, it returns leases.ErrUnavailable and the
// next Watch uses another node.
func (c checkpointBackend) Watch(ctx context.Context, prefix string, on func(*checkpoints.View) error) error {
	if err := leases.ValidateList(prefix, "", 1); err != nil {
		return err
	}

	open := func(
		ctx context.Context, cc grpc.ClientConnInterface,
	) (grpc.ServerStreamingClient[coorddv1.WatchCheckpointsResponse], error) {
		return coorddv1.NewCheckpointsClient(cc).WatchCheckpoints(ctx,
			&coorddv1.WatchCheckpointsRequest{Prefix: prefix}, largeMessages...)
	}
	return readStream(ctx, c.Conn, c.findAnyNode, open, func(r *coorddv1.WatchCheckpointsResponse) error {
		if r.Checkpoint == nil {
			return on(nil)
		}
		v, err := wire.FromView(r.Checkpoint)
		if err != nil {
			return wire.BadResponse(err)
		}
		return on(&v)
	})
}
