package gateway

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// client is the gRPC client that grpc-gateway calls. It overrides Acquire, Renew and Watch.
type client struct {
	coorddv1.CoorddClient
	cluster   coorddv1.CoorddServer
	intercept grpc.UnaryServerInterceptor
}

func newClient(conn *grpc.ClientConn, cfg Config) client {
	return client{coorddv1.NewCoorddClient(conn), cfg.Cluster, server.UnaryInterceptor(cfg.Log)}
}

// Acquire calls the service directly. The in-memory connection could lose a grant if the HTTP
// client disconnected at that moment, leaving an orphan. With a direct call, either the service
// sees the disconnect or the grant is written to the client.
func (c client) Acquire(
	ctx context.Context, r *coorddv1.AcquireRequest, _ ...grpc.CallOption,
) (*coorddv1.AcquireResponse, error) {
	return callDirect(ctx, c, coorddv1.Coordd_Acquire_FullMethodName, c.cluster.Acquire, r)
}

// Renew calls the service directly, because it is the most frequent call and that costs less.
func (c client) Renew(
	ctx context.Context, r *coorddv1.RenewRequest, _ ...grpc.CallOption,
) (*coorddv1.RenewResponse, error) {
	return callDirect(ctx, c, coorddv1.Coordd_Renew_FullMethodName, c.cluster.Renew, r)
}

// callDirect calls a method with the checks and error encoding of the in-memory connection.
func callDirect[Req, Resp any](
	ctx context.Context, c client, method string, call func(context.Context, Req) (*Resp, error), r Req,
) (*Resp, error) {
	handle := func(ctx context.Context, _ any) (any, error) {
		resp, err := call(ctx, r)
		if err != nil && err == ctx.Err() {
			err = status.FromContextError(err).Err() // as a gRPC connection would
		}
		return resp, err
	}

	info := &grpc.UnaryServerInfo{Server: c.cluster, FullMethod: method}
	resp, err := c.intercept(ctx, r, info, func(ctx context.Context, r any) (any, error) {
		return server.ServeDirect(ctx, method, r, handle)
	})
	if err != nil {
		return nil, err
	}
	return resp.(*Resp), nil
}

// Watch waits for the first response, so that a rejection gets an HTTP error status instead of 200.
func (c client) Watch(
	ctx context.Context, r *coorddv1.WatchRequest, opts ...grpc.CallOption,
) (grpc.ServerStreamingClient[coorddv1.WatchResponse], error) {
	return peek(c.CoorddClient.Watch(ctx, r, opts...))
}

// checkpointClient and topicClient do the same for their streams.
type checkpointClient struct{ coorddv1.CheckpointsClient }

func (c checkpointClient) WatchCheckpoints(
	ctx context.Context, r *coorddv1.WatchCheckpointsRequest, opts ...grpc.CallOption,
) (grpc.ServerStreamingClient[coorddv1.WatchCheckpointsResponse], error) {
	return peek(c.CheckpointsClient.WatchCheckpoints(ctx, r, opts...))
}

type topicClient struct{ coorddv1.TopicsClient }

func (c topicClient) Subscribe(
	ctx context.Context, r *coorddv1.SubscribeRequest, opts ...grpc.CallOption,
) (grpc.ServerStreamingClient[coorddv1.SubscribeResponse], error) {
	return peek(c.TopicsClient.Subscribe(ctx, r, opts...))
}

// peek reads a stream's first message, which the server sends immediately.
func peek[R any](stream grpc.ServerStreamingClient[R], err error) (grpc.ServerStreamingClient[R], error) {
	if err != nil {
		return nil, err
	}
	first, err := stream.Recv()
	if errors.Is(err, io.EOF) {
		return nil, wire.ToGRPC(&leases.UnavailableError{Reason: "stream ended without a response"})
	}
	if err != nil {
		return nil, err
	}
	return &peekedStream[R]{stream, first}, nil
}

// peekedStream replays the message that peek read.
type peekedStream[R any] struct {
	grpc.ServerStreamingClient[R]
	first *R // nil once returned
}

func (s *peekedStream[R]) Recv() (*R, error) {
	if m := s.first; m != nil {
		s.first = nil
		return m, nil
	}
	return s.ServerStreamingClient.Recv()
}
