package s3guard

import (
	"context"
	"errors"
	"io"
	"net/http"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/coordd/coordd/tokens/guard"
)

// A credential failure on a retry must not hide that the first attempt was applied.
func TestCredentialFailureOnRetryAppliesOnce(t *testing.T) {
	endpoint := &smithyhttp.ResponseError{
		Response: &smithyhttp.Response{Response: &http.Response{StatusCode: http.StatusForbidden}},
		Err:      &smithy.GenericAPIError{Code: "AccessDenied"},
	}
	_, session := newClient(serve(t), newTransport(t), false).HeadBucket(t.Context(),
		&s3.HeadBucketInput{Bucket: aws.String("none")})
	for name, credErr := range map[string]error{
		"an endpoint": endpoint,
		"STS":         &smithy.OperationError{ServiceID: "STS", OperationName: "AssumeRole", Err: endpoint},
		"S3 itself":   session,
	} {
		base, lost, expired := newTransport(t), false, false
		o := newClient(serve(t), roundTrip(func(r *http.Request) (*http.Response, error) {
			resp, err := base.RoundTrip(r)
			if err != nil || lost || !writesManifest(r) {
				return resp, err
			}
			lost, expired = true, true
			return nil, errors.Join(io.ErrUnexpectedEOF, resp.Body.Close())
		}), true).Options()
		valid := o.Credentials
		o.Credentials = aws.CredentialsProviderFunc(func(ctx context.Context) (aws.Credentials, error) {
			if expired {
				expired = false
				return aws.Credentials{}, credErr
			}
			return valid.Retrieve(ctx)
		})
		g, ctx := New(s3.New(o), bucket, "scope"), withToken(t, "scope", 7)
		err := g.Update(ctx, "k", func(old []byte) ([]byte, error) { return append(old, '+'), nil })
		if err != nil && !errors.Is(err, guard.ErrUnknown) {
			t.Errorf("%s: got %v, want nil or ErrUnknown", name, err)
		}
		if got, err := g.Get(ctx, "k"); string(got) != "+" || err != nil {
			t.Errorf("%s: got %q, %v, want it saved once", name, got, err)
		}
	}
}
