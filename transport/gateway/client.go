package gateway

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/internal/wire"
	"github.com/coordd/coordd/transport/server"
)

// client is how grpc-gateway calls the cluster: over the connection in memory,
// but for what that would tell too little of.
type client struct {
	coorddv1.CoorddClient
	cluster coorddv1.CoorddServer
	around  grpc.UnaryServerInterceptor
}

func newClient(conn *grpc.ClientConn, cfg Config) client {
	return client{coorddv1.NewCoorddClient(conn), cfg.Cluster, server.UnaryInterceptor(cfg.Log)}
}

// Acquire is served in place. Over a connection a grant could get lost on its
// way when the HTTP client hangs up just then, and where the cluster has drawn
// the attempt nobody would ever know: so either the cluster sees that its caller
// is gone, or the grant is written to the client.
func (c client) Acquire(ctx context.Context, r *coorddv1.AcquireRequest, _ ...grpc.CallOption) (*coorddv1.AcquireResponse, error) {
	info := &grpc.UnaryServerInfo{Server: c.cluster, FullMethod: coorddv1.Coordd_Acquire_FullMethodName}
	resp, err := c.around(ctx, r, info, func(ctx context.Context, _ any) (any, error) {
		resp, err := c.cluster.Acquire(ctx, r)
		if err != nil && err == ctx.Err() {
			err = status.FromContextError(err).Err() // as a connection has it
		}
		return resp, err
	})
	if err != nil {
		return nil, err
	}
	return resp.(*coorddv1.AcquireResponse), nil
}

// Watch returns a watch once it has begun: one that is refused can then be
// answered with an HTTP status, instead of a line after 200.
func (c client) Watch(ctx context.Context, r *coorddv1.WatchRequest, opts ...grpc.CallOption) (grpc.ServerStreamingClient[coorddv1.WatchResponse], error) {
	return begin(c.CoorddClient.Watch(ctx, r, opts...))
}

// checkpointClient and topicClient are client for the other services.
type checkpointClient struct{ coorddv1.CheckpointsClient }

func (c checkpointClient) WatchCheckpoints(ctx context.Context, r *coorddv1.WatchCheckpointsRequest, opts ...grpc.CallOption) (grpc.ServerStreamingClient[coorddv1.WatchCheckpointsResponse], error) {
	return begin(c.CheckpointsClient.WatchCheckpoints(ctx, r, opts...))
}

type topicClient struct{ coorddv1.TopicsClient }

func (c topicClient) Subscribe(ctx context.Context, r *coorddv1.SubscribeRequest, opts ...grpc.CallOption) (grpc.ServerStreamingClient[coorddv1.SubscribeResponse], error) {
	return begin(c.TopicsClient.Subscribe(ctx, r, opts...))
}

// begin returns a stream once its first message, which comes at once, has been read.
func begin[R any](stream grpc.ServerStreamingClient[R], err error) (grpc.ServerStreamingClient[R], error) {
	if err != nil {
		return nil, err
	}
	first, err := stream.Recv()
	if errors.Is(err, io.EOF) {
		return nil, wire.ToGRPC(&leases.UnavailableError{Reason: "the watch ended before it began"})
	}
	if err != nil {
		return nil, err
	}
	return &begun[R]{stream, first}, nil
}

// begun is a stream whose first message has been read.
type begun[R any] struct {
	grpc.ServerStreamingClient[R]
	first *R // nil once it was passed on
}

func (s *begun[R]) Recv() (*R, error) {
	if m := s.first; m != nil {
		s.first = nil
		return m, nil
	}
	return s.ServerStreamingClient.Recv()
}
