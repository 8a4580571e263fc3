package transport

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// published is a Conn as a topics.Backend: any node will do.
type published struct{ *Conn }

var _ topics.Backend = published{}

// Topics returns what publishes and subscribes over c, and ends with c.
func (c *Conn) Topics() topics.Backend { return published{c} }

// Publish is described at topics.Backend. A message with an ID whose answer is lost is
// repeated at the next node; one without would be another message there.
func (c published) Publish(ctx context.Context, p topics.Publish, want peers.Confirmation) (peers.Receipt, error) {
	request, final := toPublishRequest(p, want), decided
	if p.ID.IsZero() {
		final = func(err error) bool { return decided(err) || errors.Is(err, leases.ErrUnknownOutcome) }
	}
	r, err := c.change(ctx, final, func(ctx context.Context, l *link) (peers.Receipt, error) {
		resp, err := coorddv1.NewTopicsClient(l.cc).Publish(ctx, request)
		if err != nil {
			return peers.Receipt{}, err
		}
		return fromReceipt(&coorddv1.Receipt{Dot: resp.Id, Context: resp.Position, Confirmed: resp.Confirmed, Missing: resp.Missing})
	})
	return r, withContext(err, func(d vclock.Dot) vclock.Context { return p.After.Union(vclock.Dots(d)) })
}

// Subscribe is described at topics.Backend.
func (c published) Subscribe(ctx context.Context, topic string, from vclock.Context, follow bool, on func(topics.Event) error) error {
	open := func(ctx context.Context, cc grpc.ClientConnInterface) (grpc.ServerStreamingClient[coorddv1.SubscribeResponse], error) {
		return coorddv1.NewTopicsClient(cc).Subscribe(ctx, &coorddv1.SubscribeRequest{Topic: topic, From: toContext(from), Follow: follow})
	}
	return tail(ctx, c.Conn, c.anywhere, open, func(r *coorddv1.SubscribeResponse) error {
		e, err := fromSubscribeResponse(topic, r)
		switch {
		case err != nil:
			return badAnswer(err)
		case e.Message == nil && e.Missed.IsEmpty():
			return nil // where it begins
		}
		return on(e)
	})
}

// Topics is described at topics.Backend.
func (c published) Topics(ctx context.Context, prefix string) (all []topics.Topic, err error) {
	err = c.anyone(ctx, question{patience: changeTime, final: refused, ask: func(ctx context.Context, l *link) error {
		resp, err := coorddv1.NewTopicsClient(l.cc).ListTopics(ctx, &coorddv1.ListTopicsRequest{Prefix: prefix})
		if err != nil {
			return nothingTold(err)
		}
		all, err = fromTopics(resp)
		return err
	}})
	return all, err
}
