package cli

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/errs"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

func TestAdminReportsARejectedCertificate(t *testing.T) {
	f := AdminFlags{Timeout: time.Minute, RetryUnavailable: true}
	conn, err := transport.NewClientConn("unused", nil, unixSocket("unused"))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	conns := []*grpc.ClientConn{conn, conn}
	next := errs.Errorf(errors.Join(leases.ErrUnavailable, transport.ErrTLS), "revoked")
	err = f.retry(t.Context(), conns, func(context.Context, adminv1.AdminClient) error { return next })
	if ExitCode(err) != ExitUsage {
		t.Errorf("at every member: got %v with exit code %d, want %d", err, ExitCode(err), ExitUsage)
	}
	ctx, expire := context.WithCancel(t.Context())
	defer expire()
	err = f.retry(ctx, conns, func(context.Context, adminv1.AdminClient) (err error) {
		if !errors.Is(next, transport.ErrTLS) {
			expire()
		}
		err, next = next, errs.Errorf(leases.ErrUnavailable, "connection refused")
		return err
	})
	want := "revoked, gave up after 1m0s (--timeout); check the certificate, key and CA on both sides"
	if got := explain(err); got != want {
		t.Errorf("with a member down: got %q, want %q", got, want)
	}
}
