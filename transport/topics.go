package transport

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

type topicBackend struct{ *Conn }

var _ topics.Backend = topicBackend{}

// Topics returns a topic backend that uses any available node. It is closed with c.
func (c *Conn) Topics() topics.Backend { return topicBackend{c} }

// Publish implements topics.Backend. If the response is lost, it retries at the next node only for
// a message with an ID, because any other would be duplicated.
func (c topicBackend) Publish(ctx context.Context, p topics.Publish, want peers.Confirmation) (peers.Receipt, error) {
	request := wire.ToPublishRequest(p, want)
	final := isFinalForWrite
	if p.ID.IsZero() {
		final = func(err error) bool { return isFinalForWrite(err) || errors.Is(err, leases.ErrUnknownOutcome) }
	}

	r, err := c.write(ctx, final, func(ctx context.Context, l *link) (peers.Receipt, error) {
		resp, err := coorddv1.NewTopicsClient(l.cc).Publish(ctx, request)
		if err != nil {
			return peers.Receipt{}, err
		}
		return wire.FromReceipt(&coorddv1.Receipt{
			Dot: resp.Id, Context: resp.Position, Confirmed: resp.Confirmed, Missing: resp.Missing,
		})
	})
	return r, restoreContext(err, func(d vclock.Dot) vclock.Context { return p.After.Union(vclock.Dots(d)) })
}

// Subscribe implements topics.Backend.
func (c topicBackend) Subscribe(
	ctx context.Context, topic string, from vclock.Context, follow bool, on func(topics.Event) error,
) error {
	open := func(
		ctx context.Context, cc grpc.ClientConnInterface,
	) (grpc.ServerStreamingClient[coorddv1.SubscribeResponse], error) {
		return coorddv1.NewTopicsClient(cc).Subscribe(ctx,
			&coorddv1.SubscribeRequest{Topic: topic, From: wire.ToContext(from), Follow: follow})
	}
	return readStream(ctx, c.Conn, c.findAnyNode, open, func(r *coorddv1.SubscribeResponse) error {
		e, err := wire.FromSubscribeResponse(topic, r)
		switch {
		case err != nil:
			return wire.BadResponse(err)
		case e.Message == nil && e.Missed.IsEmpty():
			return nil // the first response only gives the starting position
		}
		return on(e)
	})
}

// Topics implements topics.Backend.
func (c topicBackend) Topics(ctx context.Context, prefix string) (all []topics.Topic, err error) {
	err = c.callAnyNode(ctx,
		anyNodeCall{timeout: nodeTimeout, final: isFinalForRead, call: func(ctx context.Context, l *link) error {
			resp, err := coorddv1.NewTopicsClient(l.cc).ListTopics(ctx, &coorddv1.ListTopicsRequest{Prefix: prefix})
			if err != nil {
				return wire.ReadError(err)
			}
			all, err = wire.FromTopics(resp)
			return err
		}})
	return all, err
}
