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

// topicBackend implements topics.Backend over gRPC. A topic is a stream of messages in causal order.
// Every member has a copy, so each call tries the members in turn until one serves it (anynode.go).
//
// A message is identified by a vclock.Dot, and a position in a topic is a vclock.Context: the set of
// messages seen so far.
type topicBackend struct{ *Conn }

var _ topics.Backend = topicBackend{}

// Topics returns a topic backend that uses any available node. It is closed with c.
func (c *Conn) Topics() topics.Backend { return topicBackend{c} }

// Publish implements topics.Backend. If the response is lost, it retries at the next node only for
// a message with an ID, because any other would be duplicated.
func (c topicBackend) Publish(ctx context.Context, p topics.Publish, want peers.Confirmation) (peers.Receipt, error) {
	final := isFinalForWrite
	if p.ID.IsZero() {
		final = func(err error) bool { return isFinalForWrite(err) || errors.Is(err, leases.ErrUnknownOutcome) }
	}

	req := wire.ToPublishRequest(p, want)
	receipt, err := c.writeReplicated(ctx, final, func(ctx context.Context, l *link) (peers.Receipt, error) {
		resp, err := coorddv1.NewTopicsClient(l.cc).Publish(ctx, req)
		if err != nil {
			return peers.Receipt{}, err
		}

		return wire.FromReceipt(&coorddv1.Receipt{
			Dot: resp.Id, Context: resp.Position, Confirmed: resp.Confirmed, Missing: resp.Missing,
		})
	})

	positionAfter := func(message vclock.Dot) vclock.Context { return p.After.Union(vclock.Dots(message)) }
	return receipt, restoreContext(err, positionAfter)
}

// Subscribe implements topics.Backend.
func (c topicBackend) Subscribe(
	ctx context.Context, topic string, from vclock.Context, follow bool, on func(topics.Event) error,
) error {
	type response = coorddv1.SubscribeResponse
	open := func(ctx context.Context, cc grpc.ClientConnInterface) (grpc.ServerStreamingClient[response], error) {
		req := &coorddv1.SubscribeRequest{Topic: topic, From: wire.ToContext(from), Follow: follow}
		return coorddv1.NewTopicsClient(cc).Subscribe(ctx, req)
	}

	return readStream(ctx, c.Conn, c.findAnyNode, open, func(resp *response) error {
		event, err := wire.FromSubscribeResponse(topic, resp)
		if err != nil {
			return wire.BadResponse(err)
		}
		if event.Message == nil && event.Missed.IsEmpty() {
			return nil // the first response only gives the starting position
		}
		return on(event)
	})
}

// Topics implements topics.Backend.
func (c topicBackend) Topics(ctx context.Context, prefix string) ([]topics.Topic, error) {
	var all []topics.Topic
	err := c.readAnyNode(ctx, nodeTimeout, func(ctx context.Context, l *link) error {
		resp, err := coorddv1.NewTopicsClient(l.cc).ListTopics(ctx, &coorddv1.ListTopicsRequest{Prefix: prefix})
		if err != nil {
			return wire.ReadError(err)
		}

		all, err = wire.FromTopics(resp)
		return err
	})
	return all, err
}
