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

// Check sees whether the bucket's store keeps the conditions that a guard rests on, with an
// object that it removes afterwards: some stores that are like S3 ignore them. One that does
// is an *guard.InvalidError. It is for whoever sets a store up; no call of a guard makes it.
func (g *Guard) Check(ctx context.Context) error {
	if g.Err != nil {
		return g.Err
	}
	s, object := g.store, objects.DataPrefix("coordd-check")+rand.Text()
	if err := s.create(ctx, object, strings.NewReader("check")); err != nil {
		return fmt.Errorf("check bucket %q: %w", s.bucket, err)
	}
	defer func() {
		_, _ = s.client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &s.bucket, Key: &object})
	}()
	wrong := strings.Repeat("0", 32) // no content has this sum
	for condition, in := range map[string]s3.PutObjectInput{
		"If-None-Match: *": {IfNoneMatch: aws.String("*")},
		"If-Match":         {IfMatch: aws.String(`"` + wrong + `"`)},
	} {
		in.Bucket, in.Key, in.Body = &s.bucket, &object, strings.NewReader("check again")
		switch _, err := s.client.PutObject(ctx, &in); {
		case err == nil:
			return &guard.InvalidError{Field: "bucket", Value: s.bucket, Want: "one whose store keeps the condition " + condition + " of PutObject"}
		case !there(err):
			return fmt.Errorf("check bucket %q for the condition %s: %w", s.bucket, condition, told(err))
		}
	}
	return nil
}
