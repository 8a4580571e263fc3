package transport_test

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
)

// plainConn returns a gRPC connection with default options.
func plainConn(t testing.TB, addr string) *grpc.ClientConn {
	t.Helper()
	cc, err := grpc.NewClient(addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { cc.Close() })
	return cc
}

func TestHealthReportsServingUntilShutdown(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	// Followers are healthy too.
	n := serve(t, follower("127.0.0.1:1"))
	c := healthv1.NewHealthClient(plainConn(t, n.addr))
	services := []string{"", "coordd.v1.Coordd"}
	var watches []healthv1.Health_WatchClient
	for _, service := range services {
		r, err := c.Check(ctx, &healthv1.HealthCheckRequest{Service: service})
		if err != nil || r.Status != healthv1.HealthCheckResponse_SERVING {
			t.Errorf("%q: got %v, %v, want it to be serving", service, r, err)
		}
		w, err := c.Watch(ctx, &healthv1.HealthCheckRequest{Service: service})
		if err != nil {
			t.Fatal(err)
		}
		if r, err := w.Recv(); err != nil || r.Status != healthv1.HealthCheckResponse_SERVING {
			t.Errorf("watching %q: got %v, %v, want it to be serving", service, r, err)
		}
		watches = append(watches, w)
	}
	if _, err := c.Check(ctx, &healthv1.HealthCheckRequest{Service: "other"}); grpcstatus.Code(err) != codes.NotFound {
		t.Errorf("another service: got %v, want NotFound", err)
	}
	w, err := c.Watch(ctx, &healthv1.HealthCheckRequest{Service: "other"})
	if err != nil {
		t.Fatal(err)
	}
	if r, err := w.Recv(); err != nil || r.Status != healthv1.HealthCheckResponse_SERVICE_UNKNOWN {
		t.Errorf("watching another service: got %v, %v, want SERVICE_UNKNOWN", r, err)
	}
	all, err := c.List(ctx, &healthv1.HealthListRequest{})
	if err != nil || len(all.Statuses) != len(services) {
		t.Errorf("List: got %v, %v, want %q", all, err, services)
	}
	n.stop()
	for i, w := range watches {
		if r, err := w.Recv(); err != nil || r.Status != healthv1.HealthCheckResponse_NOT_SERVING {
			t.Errorf("watching %q: got %v, %v after shutdown, want NOT_SERVING", services[i], r, err)
		}
		if _, err := w.Recv(); !errors.Is(wire.FromGRPC(err), leases.ErrUnavailable) {
			t.Errorf("watching %q: got %v at the end, want unavailable", services[i], err)
		}
	}
}

func TestReflectionIsOptIn(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	rpc := func(n *node) (*reflectionv1.ServerReflectionResponse, error) {
		stream, err := reflectionv1.NewServerReflectionClient(plainConn(t, n.addr)).ServerReflectionInfo(ctx)
		if err != nil {
			t.Fatal(err)
		}
		stream.Send(&reflectionv1.ServerReflectionRequest{
			MessageRequest: &reflectionv1.ServerReflectionRequest_ListServices{},
		})
		return stream.Recv()
	}
	if _, err := rpc(serve(t, &backend{})); grpcstatus.Code(err) != codes.Unimplemented {
		t.Errorf("disabled: got %v, want Unimplemented", err)
	}
	r, err := rpc(serve(t, &backend{}, func(cfg *server.Config) { cfg.Reflection = true }))
	if err != nil {
		t.Fatal(err)
	}
	var services []string
	for _, s := range r.GetListServicesResponse().GetService() {
		services = append(services, s.Name)
	}
	for _, want := range []string{"coordd.v1.Coordd", "grpc.health.v1.Health"} {
		if !slices.Contains(services, want) {
			t.Errorf("got the services %q, want %s among them", services, want)
		}
	}
}

func TestHealthWatchFollowsCheck(t *testing.T) {
	var passing atomic.Bool
	n := serve(t, &backend{}, func(cfg *server.Config) {
		cfg.Health = server.HealthChecks{"grant": func(context.Context) error {
			if passing.Load() {
				return nil
			}
			return leases.ErrNoQuorum
		}}
	})
	w, err := healthv1.NewHealthClient(plainConn(t, n.addr)).Watch(timeout(t, 20*time.Second),
		&healthv1.HealthCheckRequest{Service: "grant"})
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"NOT_SERVING", "SERVING"} {
		if r, err := w.Recv(); r.GetStatus().String() != want {
			t.Fatalf("got %v, %v, want %s", r, err, want)
		}
		passing.Store(true)
	}
}
