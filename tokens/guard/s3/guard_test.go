package s3guard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/objects"
	"github.com/coordd/coordd/tokens/guard/items"
)

func (s *store) dataObjects(t testing.TB, key string) (all []string) {
	t.Helper()
	out, err := s.client.ListObjectsV2(t.Context(),
		&s3.ListObjectsV2Input{Bucket: &s.bucket, Prefix: aws.String(objects.DataPrefix(key))})
	if err != nil {
		t.Fatal(err)
	}
	for _, o := range out.Contents {
		all = append(all, *o.Key)
	}
	return all
}

func TestReplacedDataIsRemoved(t *testing.T) {
	scope := uniqueName("scope")
	g := New(newClient(serve(t), newTransport(t), true), bucket, scope)
	for n := range 3 {
		ctx := withToken(t, scope, 7)
		if err := g.Put(ctx, "k", fmt.Append(nil, n)); err != nil {
			t.Fatal(err)
		}
		if err := g.Update(ctx, "k", func(old []byte) ([]byte, error) { return append(old, 'x'), nil }); err != nil {
			t.Fatal(err)
		}
		if all := g.store.dataObjects(t, "k"); len(all) != 1 {
			t.Errorf("got %v, want one object", all)
		}
	}
	other := New(g.store.client, bucket, scope)
	if _, err := other.Get(withToken(t, scope, 8), "k"); err != nil {
		t.Fatal(err)
	}
	if err := other.Delete(withToken(t, scope, 8), "k"); err != nil {
		t.Fatal(err)
	}
	if all := g.store.dataObjects(t, "k"); len(all) != 0 {
		t.Errorf("got %v after Delete, want none", all)
	}
}

func TestDataOutsidePrefixIsKept(t *testing.T) {
	scope := uniqueName("scope")
	g := New(newClient(serve(t), newTransport(t), true), bucket, scope)
	r := &raw{g.store}
	r.put(t, "shared", []byte("legacy"))
	m := manifest{}
	m.set("last_fencing_data", newDataRef("shared", []byte("legacy")))
	r.putManifest(t, "k", m)
	ctx := withToken(t, scope, 7)
	if got, err := g.Get(ctx, "k"); string(got) != "legacy" || err != nil {
		t.Errorf("got %q, %v", got, err)
	}
	if err := g.Put(ctx, "k", nil); err != nil {
		t.Fatal(err)
	}
	if content, _, err := g.store.get(ctx, "shared"); string(content) != "legacy" || err != nil {
		t.Errorf("got %q, %v, want the object unchanged", content, err)
	}
}

func TestReadsSucceedDuringWrites(t *testing.T) {
	scope := uniqueName("scope")
	g := New(newClient(serve(t), newTransport(t), true), bucket, scope)
	ctx := withToken(t, scope, 7)
	if err := g.Put(ctx, "k", []byte("0")); err != nil {
		t.Fatal(err)
	}
	var all sync.WaitGroup
	for range 4 {
		all.Go(func() {
			for range 25 {
				if got, err := g.Get(ctx, "k"); err != nil || len(got) == 0 {
					t.Errorf("got %q, %v", got, err)
				}
			}
		})
	}
	for n := range 50 {
		if err := g.Put(ctx, "k", fmt.Append(nil, n)); err != nil {
			t.Error(err)
		}
	}
	all.Wait()
}

func TestMissingOrModifiedDataIsReported(t *testing.T) {
	scope := uniqueName("scope")
	g := New(newClient(serve(t), newTransport(t), true), bucket, scope)
	r := &raw{g.store}
	ctx := withToken(t, scope, 7)
	for name, damage := range map[string]func(object string){
		"changed": func(object string) { r.put(t, object, []byte("other")) },
		"gone": func(object string) {
			if _, err := g.store.client.DeleteObject(ctx,
				&s3.DeleteObjectInput{Bucket: aws.String(bucket), Key: &object}); err != nil {
				t.Fatal(err)
			}
		},
	} {
		if err := g.Put(ctx, name, []byte("data")); err != nil {
			t.Fatal(err)
		}
		object := g.store.dataObjects(t, name)[0]
		damage(object)
		if _, err := g.Get(ctx, name); err == nil || !strings.Contains(err.Error(), object) ||
			errors.Is(err, guard.ErrNotFound) || !errors.Is(err, items.ErrRejected) {
			t.Errorf("%s: got %v, want an error that names %s", name, err, object)
		}
	}
}

func TestTokenInLegacyJSONIsHonored(t *testing.T) {
	scope := uniqueName("scope")
	g := New(newClient(serve(t), newTransport(t), true), bucket, scope)
	r := &raw{g.store}
	for text, wantErr := range map[string]error{
		`{"total": 3, "last_fencing_token": 6}`:    nil,
		`{"total": 3, "last_fencing_token": null}`: nil,
		`{"total": 3}`:                          nil,
		`[{"last_fencing_token": 9}]`:           nil,
		``:                                      nil,
		`{"total": 3, "last_fencing_token": 8}`: guard.ErrStale,
		`{"total": 3, "last_fencing_token": "6"}`:   guard.ErrCorruptToken,
		`{"total": 3, "last_fencing_token": 6.5}`:   guard.ErrCorruptToken,
		`{"last_fencing_scope": 3}`:                 guard.ErrCorruptToken,
		`{"last_fencing_data": "x"}`:                guard.ErrCorruptToken,
		`{"last_fencing_data": {"sha256": "x"}}`:    guard.ErrCorruptToken,
		`{"x": 1, "last_fencing_scope": "another"}`: guard.ErrScope,
	} {
		key := uniqueName("key")
		r.put(t, key, []byte(text))
		got, err := g.Get(withToken(t, scope, 7), key)
		if !errors.Is(err, wantErr) || wantErr == nil && string(got) != text {
			t.Errorf("%s: got %q, %v, want %v", text, got, err, wantErr)
		}
		current, _, _ := g.store.get(t.Context(), key)
		if wantErr != nil && string(current) != text {
			t.Errorf("%s was changed to %s", text, current)
		}
	}
}

func TestCheckDetectsIgnoredConditions(t *testing.T) {
	endpoint := serve(t)
	g := New(newClient(endpoint, newTransport(t), true), bucket, "scope")
	if err := g.Check(t.Context()); err != nil {
		t.Error(err)
	}
	if all := g.store.dataObjects(t, "coordd-check"); len(all) != 0 {
		t.Errorf("Check left %v behind", all)
	}
	for _, header := range []string{"If-Match", "If-None-Match"} {
		ignoring := roundTrip(func(r *http.Request) (*http.Response, error) {
			r.Header.Del(header)
			return newTransport(t).RoundTrip(r)
		})
		g := New(newClient(endpoint, ignoring, true), bucket, "scope")
		if err := g.Check(t.Context()); !errors.Is(err, guard.ErrInvalid) || !strings.Contains(err.Error(), header) {
			t.Errorf("a store that ignores %s: got %v, want ErrInvalid", header, err)
		}
	}
	if err := New(g.store.client, "none", "scope").Check(t.Context()); err == nil || errors.Is(err, guard.ErrInvalid) {
		t.Errorf("got %v, want a missing-bucket error", err)
	}
}

type roundTrip func(*http.Request) (*http.Response, error)

func (f roundTrip) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

// The real service returns these errors, but the fake does not.
func TestServiceErrorsAreClassified(t *testing.T) {
	scope := uniqueName("scope")
	for _, tt := range []struct {
		status  int
		code    string
		times   int64
		wantErr error // nil: a retry succeeds
		notErr  error
	}{
		{http.StatusConflict, "ConditionalRequestConflict", 3, nil, nil},
		{http.StatusServiceUnavailable, "SlowDown", 3, nil, nil},
		{http.StatusInternalServerError, "InternalError", 3, nil, nil},
		{http.StatusInternalServerError, "InternalError", 1000, guard.ErrUnknown, guard.ErrBusy},
		{http.StatusNotFound, "NoSuchKey", 2, nil, nil}, // If-Match on a deleted object
		{http.StatusForbidden, "AccessDenied", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusNotFound, "NoSuchBucket", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusNotImplemented, "NotImplemented", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusBadGateway, "", 1000, guard.ErrUnknown, nil},
		{http.StatusRequestTimeout, "", 1000, guard.ErrUnknown, nil},
	} {
		t.Run(fmt.Sprint(tt.status, tt.code), func(t *testing.T) {
			t.Parallel()
			key, n := uniqueName("key"), new(atomic.Int64)
			endpoint := serveBehind(t, func(store http.Handler) http.Handler {
				return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					if writesManifest(r) && r.Header.Get("If-Match") != "" {
						if n.Add(1) <= tt.times {
							w.WriteHeader(tt.status)
							if tt.code != "" {
								fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", tt.code)
							}
							return
						}
					}
					store.ServeHTTP(w, r)
				})
			})
			client := newClient(endpoint, newTransport(t), false)
			g, ctx := New(client, bucket, scope), withToken(t, scope, 7)
			if err := g.Put(ctx, key, []byte("a")); err != nil {
				t.Fatal(err)
			}
			err := g.Put(ctx, key, []byte("b"))
			if tt.wantErr == nil && err != nil || !errors.Is(err, tt.wantErr) ||
				tt.notErr != nil && errors.Is(err, tt.notErr) {
				t.Errorf("got %v, want %v", err, tt.wantErr)
			}
			want := "a"
			if tt.wantErr == nil {
				want = "b"
			}
			if got, err := New(client, bucket, scope).Get(ctx, key); string(got) != want || err != nil {
				t.Errorf("got %q, %v, want %q", got, err, want)
			}
		})
	}
}

func TestInvalidOptionsFailEveryCall(t *testing.T) {
	client := newClient("http://127.0.0.1:1", newTransport(t), false)
	for name, g := range map[string]*Guard{
		"client": New(nil, bucket, "scope"), "bucket": New(client, "", "scope"),
		"field": New(client, bucket, "scope", Field("a-b")), "scope": New(client, bucket, ""),
	} {
		ctx := withToken(t, "scope", 7)
		_, published := g.Published(ctx, "k")
		for call, err := range map[string]error{
			"Put": g.Put(ctx, "k", nil), "Publish": g.Publish(ctx, "k", nil), "Published": published,
			"Check": g.Check(ctx),
		} {
			if !errors.Is(err, guard.ErrInvalid) {
				t.Errorf("%s: %s: got %v, want ErrInvalid", name, call, err)
			}
		}
	}
}

// The limit applies to legacy and data objects, with or without a Content-Length.
func TestOversizedObjectsAreRejected(t *testing.T) {
	endpoint, scope := serve(t), uniqueName("scope")
	rt := newTransport(t)
	for name, transport := range map[string]http.RoundTripper{
		"with length": rt,
		"without length": roundTrip(func(r *http.Request) (*http.Response, error) {
			resp, err := rt.RoundTrip(r)
			if err == nil && r.Method == http.MethodGet {
				resp.ContentLength = -1
				resp.Header.Del("Content-Length")
			}
			return resp, err
		}),
	} {
		g := New(newClient(endpoint, transport, true), bucket, scope)
		if g.store.maxSize != maxObject || maxObject <= maxData {
			t.Fatalf("got a limit of %d bytes, want %d", g.store.maxSize, maxObject)
		}
		r, ctx, key := &raw{g.store}, withToken(t, scope, 7), uniqueName("key")
		r.put(t, key, bytes.Repeat([]byte("x"), 1000))
		if err := g.Put(ctx, name, bytes.Repeat([]byte("x"), 1000)); err != nil {
			t.Fatal(err)
		}
		g.store.maxSize = 999 // still larger than the manifest
		_, published := g.Published(ctx, key)
		_, foreign := g.Get(ctx, key)
		_, data := g.Get(ctx, name)
		for call, err := range map[string]error{
			"Published": published, "Get of a legacy object": foreign, "Get of data": data, "Put": g.Put(ctx, key, nil),
		} {
			if !errors.Is(err, guard.ErrInvalid) {
				t.Errorf("%s, %s: got %v, want ErrInvalid", name, call, err)
			}
		}
		g.store.maxSize = 1000
		if got, err := g.Get(ctx, key); len(got) != 1000 || err != nil {
			t.Errorf("%s: got %d bytes, %v, want 1000", name, len(got), err)
		}
	}
}

func TestOnlyTrueIsTombstone(t *testing.T) {
	g := New(newClient(serve(t), newTransport(t), true), bucket, "scope")
	r, ctx := &raw{g.store}, withToken(t, "scope", 7)
	r.put(t, "content", []byte("data"))
	for _, deleted := range []string{"false", "null", "0", `"true"`} {
		plain, withData := uniqueName("plain"), uniqueName("manifest")
		text := `{"last_fencing_deleted": ` + deleted + `, "day": 2}`
		r.put(t, plain, []byte(text))
		m := manifest{"last_fencing_deleted": []byte(deleted), "last_fencing_files": []byte("null")}
		m.set("last_fencing_data", newDataRef("content", []byte("data")))
		r.putManifest(t, withData, m)
		for key, want := range map[string]string{plain: text, withData: "data"} {
			if got, err := g.Get(ctx, key); string(got) != want || err != nil {
				t.Errorf("deleted = %s: Get: got %q, %v, want %q", deleted, got, err, want)
			}
			err := g.Update(ctx, key, func(old []byte) ([]byte, error) { return append(old, '!'), nil })
			if got, _ := g.Get(ctx, key); string(got) != want+"!" || err != nil {
				t.Errorf("deleted = %s: Update: got %q, %v, want %q", deleted, got, err, want+"!")
			}
		}
	}
}

// The first attempt is applied but its response is lost. The SDK's retries then fail before they
// send anything, and httptrace sees none of this.
func TestLostResponseIsUnknownWithoutTrace(t *testing.T) {
	endpoint := serve(t)
	for _, credentialsFail := range []bool{false, true} {
		base := newTransport(t)
		var lost atomic.Bool
		o := newClient(endpoint, roundTripFunc(func(r *http.Request) (*http.Response, error) {
			if lost.Load() {
				return nil, &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
			}
			resp, err := base.RoundTrip(r.WithContext(t.Context()))
			if err != nil || !writesManifest(r) {
				return resp, err
			}
			lost.Store(true)
			return nil, errors.Join(resp.Body.Close(), &net.OpError{Op: "read", Err: syscall.ECONNRESET})
		}), true).Options()
		valid := o.Credentials
		o.Credentials = aws.CredentialsProviderFunc(func(ctx context.Context) (aws.Credentials, error) {
			if credentialsFail && lost.Load() {
				return aws.Credentials{}, &smithyhttp.ResponseError{
					Response: &smithyhttp.Response{Response: &http.Response{StatusCode: http.StatusForbidden}},
					Err:      errors.New("expired"),
				}
			}
			return valid.Retrieve(ctx)
		})
		err := New(s3.New(o), bucket, "scope").Delete(withToken(t, "scope", 7), uniqueName("key"))
		if !lost.Load() || !errors.Is(err, guard.ErrUnknown) {
			t.Errorf("credentialsFail = %v: got %v, want ErrUnknown", credentialsFail, err)
		}
	}
}

type roundTripFunc func(*http.Request) (*http.Response, error)

func (f roundTripFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }
