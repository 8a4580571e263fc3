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

// checkpointBackend implements checkpoints.Backend over gRPC. A checkpoint is a job's saved progress.
// The members replicate it outside Raft, so each call tries the members in turn until one serves it
// (anynode.go).
//
// A write returns a receipt once the requested members have confirmed it. A read is complete if it
// has reached enough members to see every confirmed write. The arbiter, an external store, records
// how far a key has been written, so that a read can also detect that the members have lost writes.
type checkpointBackend struct{ *Conn }

var _ checkpoints.Backend = checkpointBackend{}

// Checkpoints returns a checkpoint backend that uses any available node. It is closed with c.
func (c *Conn) Checkpoints() checkpoints.Backend { return checkpointBackend{c} }

// largeMessages raises the usual limits for the calls that carry a checkpoint's data.
var largeMessages = []grpc.CallOption{
	grpc.MaxCallSendMsgSize(wire.MaxPutRequest),
	grpc.MaxCallRecvMsgSize(wire.MaxCheckpointResponse),
}

// Put implements checkpoints.Backend. If the response is lost, it retries at the next node. An
// error from the retry does not rule out that the first request took effect.
func (c checkpointBackend) Put(ctx context.Context, p checkpoints.Put, want peers.Confirmation) (peers.Receipt, error) {
	req := wire.ToPutRequest(p, want)
	receipt, err := c.writeReplicated(ctx, isFinalForWrite, func(ctx context.Context, l *link) (peers.Receipt, error) {
		resp, err := coorddv1.NewCheckpointsClient(l.cc).PutCheckpoint(ctx, req, largeMessages...)
		if err != nil {
			return peers.Receipt{}, err
		}
		return wire.FromReceipt(resp.GetReceipt())
	})
	return receipt, restoreContext(err, p.Next)
}

// restoreContext completes the receipt in err, for a write that was stored but not confirmed. The
// member leaves out the receipt's causal context, the set of writes that the writer has now seen, if
// that is too long for an error. next computes it from the write's ID.
func restoreContext(err error, next func(vclock.Dot) vclock.Context) error {
	unconfirmed, ok := errors.AsType[*peers.UnconfirmedError](err)
	if !ok {
		return err
	}

	receipt := &unconfirmed.Receipt
	if receipt.Context.IsEmpty() && !receipt.Dot.IsZero() {
		receipt.Context = next(receipt.Dot)
	}
	return err
}

// Drop implements checkpoints.Backend.
func (c checkpointBackend) Drop(
	ctx context.Context, d checkpoints.Drop, want peers.Confirmation,
) (peers.Receipt, error) {
	req := wire.ToResolveRequest(d, want)
	return c.writeReplicated(ctx, isFinalForWrite, func(ctx context.Context, l *link) (peers.Receipt, error) {
		resp, err := coorddv1.NewCheckpointsClient(l.cc).ResolveCheckpoint(ctx, req)
		if err != nil {
			return peers.Receipt{}, err
		}
		return wire.FromReceipt(resp.GetReceipt())
	})
}

// Get implements checkpoints.Backend. It retries an incomplete read at the other nodes, which may
// reach more members. If none does, it returns an incomplete result and no error.
func (c checkpointBackend) Get(
	ctx context.Context, key checkpoints.Key, read checkpoints.ReadRequest,
) (checkpoints.ReadResult, error) {
	timeout := nodeTimeout
	if read.Complete {
		timeout = completeReadTimeout
	}

	req := &coorddv1.GetCheckpointRequest{
		Lease: key.Lease, Key: key.Name, Complete: read.Complete, Seen: wire.ToContext(read.Seen),
	}

	var best *checkpoints.ReadResult
	err := c.readAnyNode(ctx, timeout, func(ctx context.Context, l *link) error {
		resp, err := coorddv1.NewCheckpointsClient(l.cc).GetCheckpoint(ctx, req, largeMessages...)
		if err != nil {
			return wire.ReadError(err)
		}

		view, err := wire.FromView(resp.Checkpoint)
		if err != nil {
			return wire.BadResponse(err)
		}

		// The latest result wins, with one exception. Among incomplete ones, that of a node that reached
		// the arbiter, and so knows MinToken, says more than that of a node that did not.
		conclusive := resp.Complete || resp.Lost
		knowsLess := best != nil && best.MinToken != 0 && resp.MinToken == 0
		if conclusive || !knowsLess {
			best = &checkpoints.ReadResult{
				View:     view,
				Complete: resp.Complete,
				Missing:  resp.Missing,
				Lost:     resp.Lost,
				MinToken: tokens.Token(resp.MinToken),
			}
		}

		if read.Complete && !conclusive {
			return &checkpoints.IncompleteError{Missing: resp.Missing} // try the next node
		}
		return nil
	})
	if best == nil || isFinalForRead(err) {
		return checkpoints.ReadResult{}, err
	}
	return *best, nil
}

// List implements checkpoints.Backend.
func (c checkpointBackend) List(ctx context.Context, list checkpoints.ListRequest) (checkpoints.Page, error) {
	if err := list.Validate(); err != nil {
		return checkpoints.Page{}, err
	}

	req := &coorddv1.ListCheckpointsRequest{
		Prefix:     list.Prefix,
		AfterLease: list.After.Lease,
		AfterKey:   list.After.Name,
		Limit:      uint32(list.Limit),
		Deleted:    list.Deleted,
	}

	var page checkpoints.Page
	err := c.readAnyNode(ctx, nodeTimeout, func(ctx context.Context, l *link) error {
		resp, err := coorddv1.NewCheckpointsClient(l.cc).ListCheckpoints(ctx, req, largeMessages...)
		if err != nil {
			return wire.ReadError(err)
		}

		page, err = wire.FromPage(resp)
		return err
	})
	return page, err
}

// Watch implements checkpoints.Backend. If the node fails, it returns leases.ErrUnavailable and the
// next Watch uses another node.
func (c checkpointBackend) Watch(ctx context.Context, prefix string, on func(*checkpoints.View) error) error {
	const after, limit = "", 1 // valid values, so that only the prefix is checked
	if err := leases.ValidateList(prefix, after, limit); err != nil {
		return err
	}

	type response = coorddv1.WatchCheckpointsResponse
	open := func(ctx context.Context, cc grpc.ClientConnInterface) (grpc.ServerStreamingClient[response], error) {
		req := &coorddv1.WatchCheckpointsRequest{Prefix: prefix}
		return coorddv1.NewCheckpointsClient(cc).WatchCheckpoints(ctx, req, largeMessages...)
	}

	return readStream(ctx, c.Conn, c.findAnyNode, open, func(resp *response) error {
		if resp.Checkpoint == nil {
			return on(nil)
		}

		view, err := wire.FromView(resp.Checkpoint)
		if err != nil {
			return wire.BadResponse(err)
		}
		return on(&view)
	})
}
