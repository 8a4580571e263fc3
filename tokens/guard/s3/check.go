package s3guard

import (
	"context"
	"crypto/rand"
	"fmt"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/objects"
)

// Check verifies that the store enforces conditional writes, which some S3-compatible stores
// ignore. It returns a *guard.InvalidError if not. It creates and deletes a temporary object. The
// guard never calls Check itself, so run it when you set up a bucket.
func (g *Guard) Check(ctx context.Context) error {
	if g.Err != nil {
		return g.Err
	}

	s := g.store
	object := objects.DataPrefix("coordd-check") + rand.Text()
	if err := s.create(ctx, object, strings.NewReader("check")); err != nil {
		return fmt.Errorf("check bucket %q: %w", s.bucket, err)
	}
	defer func() {
		_, _ = s.client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &s.bucket, Key: &object})
	}()

	wrong := strings.Repeat("0", 32) // matches no ETag
	for condition, in := range map[string]s3.PutObjectInput{
		"If-None-Match: *": {IfNoneMatch: aws.String("*")},
		"If-Match":         {IfMatch: aws.String(`"` + wrong + `"`)},
	} {
		in.Bucket, in.Key, in.Body = &s.bucket, &object, strings.NewReader("check again")
		switch _, err := s.client.PutObject(ctx, &in); {
		case err == nil:
			return guard.Invalidf("bucket", s.bucket, "a store that enforces %s on PutObject", condition)
		case !isPreconditionFailed(err):
			return fmt.Errorf("check bucket %q for the condition %s: %w", s.bucket, condition, classify(err))
		}
	}
	return nil
}
