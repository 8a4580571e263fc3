package e2e

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func TestGeneratedClientWorksAtEveryDevMember(t *testing.T) {
	integration(t, light)
	first := freePorts(t, devSize)
	launch(t, "dev", "--listen", ports.Loopback(first)).waitOutput("curl ", 30*time.Second)

	for i := range devSize {
		addr := ports.Loopback(first + i*portStep)
		conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })

		testGeneratedClient(t, coorddv1.NewCoorddClient(conn), fmt.Sprint("job", i))
		testGeneratedClient(t, coorddv1.NewCoorddClient(conn), fmt.Sprint("@jobs/", i))
		wantGRPCCode(t, codes.OK, describeService(conn), "coordd.v1.Coordd")
	}
}

func testGeneratedClient(t *testing.T, api coorddv1.CoorddClient, name string) {
	session := leases.NewID().String()
	request := &coorddv1.AcquireRequest{Name: name, Session: session, Attempt: leases.NewID().String()}
	token := wantGRPCCode(t, codes.OK, api.Acquire, request).Token
	wantGRPCCode(t, codes.FailedPrecondition, api.Acquire, &coorddv1.AcquireRequest{Name: name})

	if got := wantGRPCCode(t, codes.OK, api.Get, &coorddv1.GetRequest{Name: name}); got.Lease.GetToken() != token {
		t.Errorf("Get: got %v, want token %d", got, token)
	}
	got := wantGRPCCode(t, codes.OK, api.Status, &coorddv1.StatusRequest{Name: name})
	if got.Lease.GetToken() != token {
		t.Errorf("Status: got %v, want token %d", got.Lease, token)
	}

	wantGRPCCode(t, codes.OK, api.Renew, &coorddv1.RenewRequest{Name: name, Session: session, Token: token})
	wantGRPCCode(t, codes.NotFound, api.Renew, &coorddv1.RenewRequest{Name: name, Session: session, Token: token + 1})
}

type grpcMethod[Request, Response any] = func(context.Context, Request, ...grpc.CallOption) (Response, error)

// wantGRPCCode repeats a call at the same member until it is decided, and checks its code.
func wantGRPCCode[Request, Response any](
	t *testing.T, want codes.Code, call grpcMethod[Request, Response], request Request,
) (response Response) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	var err error
	eventually(t, time.Minute, fmt.Sprintf("%T %[1]v is decided", request), func() bool {
		response, err = call(ctx, request)
		return status.Code(err) != codes.Unavailable && status.Code(err) != codes.DeadlineExceeded
	})
	if status.Code(err) != want {
		t.Fatalf("%T %[1]v: got %v, want %v", request, err, want)
	}
	return response
}

// describeService returns a method that looks up a service by reflection.
func describeService(conn *grpc.ClientConn) grpcMethod[string, any] {
	return func(ctx context.Context, name string, _ ...grpc.CallOption) (any, error) {
		stream, err := reflectionv1.NewServerReflectionClient(conn).ServerReflectionInfo(ctx)
		if err != nil {
			return nil, err
		}

		_ = stream.Send(&reflectionv1.ServerReflectionRequest{ // Recv returns the error
			MessageRequest: &reflectionv1.ServerReflectionRequest_FileContainingSymbol{FileContainingSymbol: name},
		})
		response, err := stream.Recv()
		if failure := response.GetErrorResponse(); failure != nil {
			return nil, fmt.Errorf("reflection: %v", failure)
		}
		return response, err
	}
}
