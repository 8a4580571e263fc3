package server

import (
	"context"
	"maps"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/rpc/wire"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// HealthChecks maps names to checks, which return nil if they pass. They are called concurrently.
type HealthChecks map[string]func(context.Context) error

// healthPoll is how often a health watch repeats its check.
const healthPoll = 250 * time.Millisecond

// health implements grpc.health.v1. Each check is a service. The default services report SERVING
// until shutdown. Unlike gRPC's implementation, it ends its watch streams at shutdown.
type health struct {
	healthv1.UnimplementedHealthServer
	closing context.Context // canceled when shutdown begins
	checks  HealthChecks
}

func newHealth(closing context.Context, checks HealthChecks) health {
	pass := func(context.Context) error { return nil }
	h := health{closing: closing, checks: HealthChecks{"": pass, coorddv1.Coordd_ServiceDesc.ServiceName: pass}}
	maps.Copy(h.checks, checks)
	return h
}

func (h health) response(ctx context.Context, service string) *healthv1.HealthCheckResponse {
	switch check := h.checks[service]; {
	case check == nil:
		return &healthv1.HealthCheckResponse{Status: healthv1.HealthCheckResponse_SERVICE_UNKNOWN}
	case h.closing.Err() != nil || check(ctx) != nil:
		return &healthv1.HealthCheckResponse{Status: healthv1.HealthCheckResponse_NOT_SERVING}
	}
	return &healthv1.HealthCheckResponse{Status: healthv1.HealthCheckResponse_SERVING}
}

// Check implements grpc.health.v1.
func (h health) Check(ctx context.Context, r *healthv1.HealthCheckRequest) (*healthv1.HealthCheckResponse, error) {
	if h.checks[r.Service] == nil {
		return nil, status.Errorf(codes.NotFound, "unknown service %q", wire.Truncate(r.Service, wire.MaxDetail))
	}
	return h.response(ctx, r.Service), nil
}

// List implements grpc.health.v1.
func (h health) List(ctx context.Context, _ *healthv1.HealthListRequest) (*healthv1.HealthListResponse, error) {
	all := &healthv1.HealthListResponse{Statuses: make(map[string]*healthv1.HealthCheckResponse, len(h.checks))}
	for service := range h.checks {
		all.Statuses[service] = h.response(ctx, service)
	}
	return all, nil
}

// Watch implements grpc.health.v1. The stream stays open even for an unknown service.
func (h health) Watch(
	r *healthv1.HealthCheckRequest, stream grpc.ServerStreamingServer[healthv1.HealthCheckResponse],
) error {
	poll := time.NewTicker(healthPoll)
	defer poll.Stop()
	for last := healthv1.HealthCheckResponse_UNKNOWN; ; {
		closing := h.closing.Err() != nil
		if resp := h.response(stream.Context(), r.Service); resp.Status != last {
			last = resp.Status
			if err := stream.Send(resp); err != nil {
				return err
			}
		}
		if closing {
			return wire.ToGRPC(ErrClosing)
		}
		select {
		case <-stream.Context().Done():
			return wire.ToGRPC(stream.Context().Err())
		case <-h.closing.Done():
		case <-poll.C:
		}
	}
}
