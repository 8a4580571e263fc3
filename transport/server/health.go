package server

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/internal/wire"
)

// health implements grpc.health.v1. It reports SERVING until shutdown, on followers too. Unlike
// gRPC's implementation, it ends its watch streams at shutdown.
type health struct {
	healthv1.UnimplementedHealthServer
	closing context.Context // canceled when shutdown begins
}

var healthServices = map[string]bool{"": true, coorddv1.Coordd_ServiceDesc.ServiceName: true}

func (h health) response() *healthv1.HealthCheckResponse {
	if h.closing.Err() != nil {
		return &healthv1.HealthCheckResponse{Status: healthv1.HealthCheckResponse_NOT_SERVING}
	}
	return &healthv1.HealthCheckResponse{Status: healthv1.HealthCheckResponse_SERVING}
}

// Check implements grpc.health.v1.
func (h health) Check(_ context.Context, r *healthv1.HealthCheckRequest) (*healthv1.HealthCheckResponse, error) {
	if !healthServices[r.Service] {
		return nil, status.Errorf(codes.NotFound, "unknown service %q", wire.Truncate(r.Service, wire.MaxDetail))
	}
	return h.response(), nil
}

// List implements grpc.health.v1.
func (h health) List(context.Context, *healthv1.HealthListRequest) (*healthv1.HealthListResponse, error) {
	all := &healthv1.HealthListResponse{Statuses: make(map[string]*healthv1.HealthCheckResponse, len(healthServices))}
	for service := range healthServices {
		all.Statuses[service] = h.response()
	}
	return all, nil
}

// Watch implements grpc.health.v1.
func (h health) Watch(r *healthv1.HealthCheckRequest, stream grpc.ServerStreamingServer[healthv1.HealthCheckResponse]) error {
	if !healthServices[r.Service] { // the protocol requires the stream to stay open
		if err := stream.Send(&healthv1.HealthCheckResponse{Status: healthv1.HealthCheckResponse_SERVICE_UNKNOWN}); err != nil {
			return err
		}
	} else if err := stream.Send(h.response()); err != nil {
		return err
	}
	select {
	case <-stream.Context().Done():
		return wire.ToGRPC(stream.Context().Err())
	case <-h.closing.Done():
	}
	if healthServices[r.Service] {
		if err := stream.Send(h.response()); err != nil {
			return err
		}
	}
	return wire.ToGRPC(ErrClosing)
}
