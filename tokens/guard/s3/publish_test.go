package s3guard

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/coordd/coordd/internal/testing/objectstest"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
)

func TestPublishIsAtomic(t *testing.T) {
	endpoint := serve(t)
	raw := New(newClient(endpoint, newTransport(t), true), bucket, "raw").store
	objectstest.Run(t, objectstest.Store{
		Open: func(t testing.TB, o guardtest.Options) objectstest.Guard { return open(t, endpoint, puts, o) },
		Read: func(t testing.TB, object string) []byte {
			content, _, err := raw.get(t.Context(), object)
			if err != nil {
				t.Error(err)
			}
			return content
		},
	})
}

func puts(r *http.Request) bool { return r.Method == http.MethodPut }

func TestPutAndPublishBothDetectLostFence(t *testing.T) {
	endpoint := serve(t)
	claim := func(g *Guard, ctx context.Context, key string) error { return g.Claim(ctx, key) }
	put := func(g *Guard, ctx context.Context, key string) error { return g.Put(ctx, key, nil) }
	publish := func(g *Guard, ctx context.Context, key string) error {
		return g.Publish(ctx, key, map[string]io.ReadSeeker{"a": strings.NewReader("a")})
	}
	highest := func(g *Guard, ctx context.Context, key string) error { _, err := g.HighestToken(ctx, key); return err }
	type call func(*Guard, context.Context, string) error
	for name, tt := range map[string]struct {
		first, second call
		token         tokens.Token // for the second call
	}{
		"Claim, Publish":                     {claim, publish, 9},
		"Claim, Publish with a higher token": {claim, publish, 10},
		"Claim, Publish with a lower token":  {claim, publish, 8},
		"Publish, Put":                       {publish, put, 9},
		"Publish, Put with a higher token":   {publish, put, 10},
		"Publish, HighestToken":              {publish, highest, 9},
	} {
		key, scope := uniqueName("key"), uniqueName("scope")
		g := New(newClient(endpoint, newTransport(t), true), bucket, scope)
		if err := tt.first(g, withToken(t, scope, 9), key); err != nil {
			t.Fatal(err)
		}
		if _, err := g.store.client.DeleteObject(t.Context(),
			&s3.DeleteObjectInput{Bucket: aws.String(bucket), Key: &key}); err != nil {
			t.Fatal(err)
		}
		if err := tt.second(g, withToken(t, scope, tt.token), key); !errors.Is(err, guard.ErrFenceLost) {
			t.Errorf("%s: got %v, want ErrFenceLost", name, err)
		}
		if _, etag, err := g.store.get(t.Context(), key); etag != "" || err != nil {
			t.Errorf("%s: got %q, %v, want no object", name, etag, err)
		}
	}
}
