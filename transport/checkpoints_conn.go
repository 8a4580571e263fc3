package transport

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// saved is a Conn as a checkpoints.Backend: any node will do.
type saved struct{ *Conn }

var _ checkpoints.Backend = saved{}

// Checkpoints returns what saves over c, and ends with c.
func (c *Conn) Checkpoints() checkpoints.Backend { return saved{c} }

// large lets the messages of a call be as long as checkpoints make them.
var large = []grpc.CallOption{grpc.MaxCallSendMsgSize(maxPut), grpc.MaxCallRecvMsgSize(maxFound)}

// Put is described at checkpoints.Backend. A Put whose answer is lost is repeated at
// the next node, as the same Put: an error of that one does not say what the one before
// has done.
func (c saved) Put(ctx context.Context, p checkpoints.Put, want peers.Confirmation) (peers.Receipt, error) {
	request := toPutRequest(p, want)
	r, err := c.change(ctx, decided, func(ctx context.Context, l *link) (peers.Receipt, error) {
		resp, err := coorddv1.NewCheckpointsClient(l.cc).PutCheckpoint(ctx, request, large...)
		if err != nil {
			return peers.Receipt{}, err
		}
		return fromReceipt(resp.GetReceipt())
	})
	return r, withContext(err, p.Next)
}

// change has any node change something. ask returns the error of the node, or of an
// answer that makes no sense.
func (c *Conn) change(ctx context.Context, final func(error) bool, ask func(context.Context, *link) (peers.Receipt, error)) (r peers.Receipt, err error) {
	err = c.anyone(ctx, question{patience: changeTime, alone: true, final: final, ask: func(ctx context.Context, l *link) (err error) {
		r, err = ask(ctx, l)
		return err
	}})
	return r, err
}

// withContext gives a receipt that came without its context, which was too long for an
// error, one that is as good: what the writer has read, and this change.
func withContext(err error, next func(vclock.Dot) vclock.Context) error {
	var stored *peers.UnconfirmedError
	if errors.As(err, &stored) && stored.Receipt.Context.IsEmpty() && !stored.Receipt.Dot.IsZero() {
		stored.Receipt.Context = next(stored.Receipt.Dot)
	}
	return err
}

// Drop is described at checkpoints.Backend.
func (c saved) Drop(ctx context.Context, k checkpoints.Key, dots []vclock.Dot, want peers.Confirmation) (peers.Receipt, error) {
	request := &coorddv1.ResolveCheckpointRequest{Lease: k.Lease, Key: k.Name, Confirm: toConfirmation(want)}
	for _, d := range dots {
		request.Drop = append(request.Drop, d.String())
	}
	return c.change(ctx, decided, func(ctx context.Context, l *link) (peers.Receipt, error) {
		resp, err := coorddv1.NewCheckpointsClient(l.cc).ResolveCheckpoint(ctx, request)
		if err != nil {
			return peers.Receipt{}, err
		}
		return fromReceipt(resp.GetReceipt())
	})
}

// Get is described at checkpoints.Backend. What is not complete at one node may be so at
// another, which hears more of the members.
func (c saved) Get(ctx context.Context, k checkpoints.Key, reading checkpoints.ReadRequest) (checkpoints.ReadResult, error) {
	patience := changeTime
	if reading.Complete {
		patience = completeTime
	}
	request := &coorddv1.GetCheckpointRequest{Lease: k.Lease, Key: k.Name, Complete: reading.Complete, Seen: toContext(reading.Seen)}
	var found *checkpoints.ReadResult
	err := c.anyone(ctx, question{patience: patience, final: refused, ask: func(ctx context.Context, l *link) error {
		resp, err := coorddv1.NewCheckpointsClient(l.cc).GetCheckpoint(ctx, request, large...)
		if err != nil {
			return nothingTold(err)
		}
		v, err := fromView(resp.Checkpoint)
		if err != nil {
			return badAnswer(err)
		}
		found = &checkpoints.ReadResult{View: v, Complete: resp.Complete, Missing: resp.Missing}
		if reading.Complete && !resp.Complete {
			return &checkpoints.IncompleteError{Missing: resp.Missing}
		}
		return nil
	}})
	if found != nil && !refused(err) {
		return *found, nil
	}
	return checkpoints.ReadResult{}, err
}

// List is described at checkpoints.Backend.
func (c saved) List(ctx context.Context, listing checkpoints.ListRequest) (p checkpoints.Page, err error) {
	if err := listing.Validate(); err != nil {
		return p, err
	}
	request := &coorddv1.ListCheckpointsRequest{Prefix: listing.Prefix, AfterLease: listing.After.Lease, AfterKey: listing.After.Name, Limit: uint32(listing.Limit), Deleted: listing.Deleted}
	err = c.anyone(ctx, question{patience: changeTime, final: refused, ask: func(ctx context.Context, l *link) error {
		resp, err := coorddv1.NewCheckpointsClient(l.cc).ListCheckpoints(ctx, request, large...)
		if err != nil {
			return nothingTold(err)
		}
		p, err = fromPage(resp)
		return err
	}})
	return p, err
}

// Watch is described at checkpoints.Backend. When the node breaks it ends with
// leases.ErrUnavailable: the next Watch asks another one.
func (c saved) Watch(ctx context.Context, prefix string, on func(*checkpoints.View) error) error {
	if err := leases.ValidateList(prefix, "", 1); err != nil {
		return err
	}
	open := func(ctx context.Context, cc grpc.ClientConnInterface) (grpc.ServerStreamingClient[coorddv1.WatchCheckpointsResponse], error) {
		return coorddv1.NewCheckpointsClient(cc).WatchCheckpoints(ctx, &coorddv1.WatchCheckpointsRequest{Prefix: prefix}, large...)
	}
	return tail(ctx, c.Conn, c.anywhere, open, func(r *coorddv1.WatchCheckpointsResponse) error {
		if r.Checkpoint == nil {
			return on(nil)
		}
		v, err := fromView(r.Checkpoint)
		if err != nil {
			return badAnswer(err)
		}
		return on(&v)
	})
}
