package transport_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// embed serves b on an in-memory gRPC server, as the gateway does.
func embed(t *testing.T, b *backend) (*server.Service, coorddv1.CoorddClient) {
	t.Helper()
	service := server.NewService(server.ServiceConfig{Backend: b, Status: func(
		context.Context, *coorddv1.StatusRequest,
	) (*coorddv1.StatusResponse, error) {
		return &coorddv1.StatusResponse{}, nil
	}})
	log := slog.New(slog.DiscardHandler)
	s := server.NewGRPC(log)
	coorddv1.RegisterCoorddServer(s, service)
	l := bufconn.Listen(1 << 16)
	var serving sync.WaitGroup
	serving.Go(func() { s.Serve(l) })
	cc, err := grpc.NewClient("passthrough:///embedded", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cc.Close()
		s.Stop()
		serving.Wait()
		if err := service.Close(context.Background()); err != nil {
			t.Errorf("the last Close: %v", err)
		}
	})
	return service, coorddv1.NewCoorddClient(cc)
}

func TestServiceCloseEndsCallsWithoutStoppingGRPC(t *testing.T) {
	t.Parallel()
	ctx := timeout(t, 30*time.Second)
	id := leases.NewID().String()
	waitingThere, slow := make(chan struct{}), make(chan struct{})
	b := &backend{
		acquire: func(ctx context.Context, c leases.AcquireRequest) (leases.Grant, error) {
			waitingThere <- struct{}{}
			return waiting(ctx, c)
		},
		release: func(context.Context, leases.Ref) error { // is allowed to finish
			slow <- struct{}{}
			slow <- struct{}{}
			return nil
		},
		watch: func(ctx context.Context, _ string, _ leases.Position, on func(leases.Batch) error) error {
			for { // the client does not read
				if err := on(leases.Batch{
					Changes: []leases.Change{
						{Kind: leases.ChangeGranted, Name: "a", Token: 1, Attributes: make([]byte, 512)},
					},
				}); err != nil {
					return err
				}
			}
		},
	}
	service, c := embed(t, b)
	watch, err := c.Watch(ctx, &coorddv1.WatchRequest{})
	if err == nil {
		_, err = watch.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	unopened, err := c.Session(ctx) // never opens its session
	if err != nil {
		t.Fatal(err)
	}
	acquired, released := make(chan error, 1), make(chan error, 1)
	go func() {
		_, err := c.Acquire(ctx, &coorddv1.AcquireRequest{Name: "a", Session: id, Attempt: id, TtlMs: 5000})
		acquired <- wire.FromGRPC(err)
	}()
	go func() {
		_, err := c.Release(ctx, &coorddv1.ReleaseRequest{Name: "a", Session: id, Token: 1})
		released <- wire.FromGRPC(err)
	}()
	within(t, "the acquire", waitingThere)
	within(t, "the release", slow)
	closed := make(chan error, 1)
	go func() { closed <- service.Close(ctx) }()
	if err := within(t, "the end of the acquire", acquired); !errors.Is(err, leases.ErrUnknownOutcome) {
		t.Errorf("the acquire: got %v, want an unknown outcome", err)
	}
	within(t, "the release", slow)
	if err := within(t, "the end of the release", released); err != nil {
		t.Errorf("a release that takes a moment: %v", err)
	}
	if err := within(t, "the end of Close", closed); err != nil {
		t.Errorf("Close: %v", err)
	}
	if err := finalStatus(t, unopened); !errors.Is(err, leases.ErrUnavailable) ||
		!strings.Contains(err.Error(), "node is shutting down") {
		t.Errorf("the session: got %v, want a shutdown error", err)
	}
	_, err = c.Get(ctx, &coorddv1.GetRequest{Name: "a"})
	if err := wire.FromGRPC(err); !errors.Is(err, leases.ErrUnavailable) ||
		!strings.Contains(err.Error(), "node is shutting down") {
		t.Errorf("a call afterwards: got %v, want a shutdown error", err)
	}
	late, err := c.Session(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if err := finalStatus(t, late); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("a session afterwards: got %v, want unavailable", err)
	}
}

func TestServiceCloseHonorsItsDeadline(t *testing.T) {
	entered, stuck := make(chan struct{}), make(chan struct{})
	service, c := embed(t, &backend{get: func(context.Context, string) (leases.State, error) {
		close(entered)
		<-stuck // ignores its context
		return leases.State{Name: "a"}, nil
	}})
	responded := make(chan error, 1)
	go func() {
		_, err := c.Get(context.Background(), &coorddv1.GetRequest{Name: "a"})
		responded <- err
	}()
	within(t, "the call's arrival", entered)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if err := service.Close(ctx); !errors.Is(err, context.DeadlineExceeded) ||
		!strings.Contains(err.Error(), "to finish") {
		t.Errorf("got %v, want an error about the unfinished calls", err)
	}
	close(stuck)
	if err := within(t, "the response", responded); err != nil {
		t.Errorf("the call that was stuck: %v", err)
	}
}
