package cli

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

func TestAdminReportsARejectedCertificateDespiteAMemberThatIsDown(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := AdminFlags{Timeout: time.Minute, RetryUnavailable: true, socket: "unused"}
		next := errs.Errorf(errors.Join(leases.ErrUnavailable, transport.ErrTLS), "revoked")
		err := f.Run(t.Context(), func(context.Context, adminv1.AdminClient) (err error) {
			err, next = next, errs.Errorf(leases.ErrUnavailable, "connection refused")
			return err
		})
		want := "revoked, gave up after 1m0s (--timeout); check the certificate, key and CA on both sides"
		if got := explain(err); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}
