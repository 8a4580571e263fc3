package server

import (
	"context"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/rpc/wire"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

type topicService struct {
	coorddv1.UnimplementedTopicsServer
	*Service
	backend topics.Backend
}

// Topics returns the coordd.v1.Topics service for b. Closing s also ends its calls.
func (s *Service) Topics(b topics.Backend) coorddv1.TopicsServer {
	return &topicService{Service: s, backend: b}
}

func (s *topicService) Publish(ctx context.Context, r *coorddv1.PublishRequest) (*coorddv1.PublishResponse, error) {
	resp := &coorddv1.PublishResponse{}
	p, want, err := wire.FromPublishRequest(r)
	if err == nil {
		err = s.write(ctx, func(ctx context.Context) error {
			receipt, err := s.backend.Publish(ctx, p, want)
			if err == nil {
				resp.Id, resp.Position = receipt.Dot.String(), wire.ToContext(receipt.Context)
				resp.Confirmed = wire.ToConfirmation(receipt.Confirmed)
				resp.Missing = receipt.Missing
			}
			return err
		})
	}
	return respond(resp, err)
}

// Subscribe first sends the starting position, so that the client knows the stream is open.
func (s *topicService) Subscribe(
	r *coorddv1.SubscribeRequest, stream grpc.ServerStreamingServer[coorddv1.SubscribeResponse],
) error {
	from, err := s.subscription(r)
	if err != nil {
		return wire.ToGRPC(err)
	}
	return s.stream(stream.Context(), "Subscribe", func(ctx context.Context) error {
		if err := stream.Send(&coorddv1.SubscribeResponse{Position: r.From}); err != nil {
			return err
		}
		return s.backend.Subscribe(ctx, r.Topic, from, r.Follow, func(e topics.Event) error {
			return stream.Send(wire.ToSubscribeResponse(e))
		})
	})
}

func (s *topicService) subscription(r *coorddv1.SubscribeRequest) (vclock.Context, error) {
	if r.Topic != topics.Journal {
		if err := topics.ValidateTopic(r.Topic); err != nil {
			return vclock.Context{}, err
		}
	}
	return wire.FromContext("from", r.From)
}

func (s *topicService) ListTopics(
	ctx context.Context, r *coorddv1.ListTopicsRequest,
) (*coorddv1.ListTopicsResponse, error) {
	resp := &coorddv1.ListTopicsResponse{}
	err := wire.ValidateTopicPrefix(r.Prefix)
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			all, err := s.backend.Topics(ctx, r.Prefix)
			for _, t := range all {
				resp.Topics = append(resp.Topics, wire.ToTopic(t))
			}
			return err
		})
	}
	return respond(resp, err)
}
