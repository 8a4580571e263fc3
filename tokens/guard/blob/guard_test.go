package blobguard

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// seed writes a blob without a guard.
func (s *store) seed(t testing.TB, key, data string, m metadata) {
	t.Helper()
	kind := "text/plain"
	_, err := s.blob(key).Upload(t.Context(), content(strings.NewReader(data)), &blockblob.UploadOptions{
		Metadata: m, HTTPHeaders: &blob.HTTPHeaders{BlobContentType: &kind},
	})
	if err != nil {
		t.Fatal(err)
	}
}

func (s *store) properties(t testing.TB, key string) blob.GetPropertiesResponse {
	t.Helper()
	p, err := s.blob(key).GetProperties(t.Context(), nil)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func TestClaimPreservesLegacyBlob(t *testing.T) {
	scope, author := uniqueName("scope"), "somebody"
	g := New(connect(t, someRetries, nil), scope)
	for token, wantErr := range map[string]error{
		"": nil, "6": nil, "7": nil, "8": guard.ErrStale,
		"x": guard.ErrCorruptToken, "06": guard.ErrCorruptToken, "6 ": nil, "+6": guard.ErrCorruptToken,
		"6.5": guard.ErrCorruptToken, "0": guard.ErrCorruptToken, "9007199254740992": guard.ErrCorruptToken,
	} {
		key := uniqueName("document")
		m := metadata{"author": &author}
		m.set("Last_Fencing_Token", token)
		g.store.seed(t, key, "legacy", m)
		before := g.store.properties(t, key)
		got, err := g.Get(withToken(t, scope, 7), key)
		after := g.store.properties(t, key)
		if !errors.Is(err, wantErr) || wantErr == nil && string(got) != "legacy" {
			t.Errorf("token %q: got %q, %v, want %v", token, got, err, wantErr)
		}
		if wantErr != nil && *before.ETag != *after.ETag {
			t.Errorf("token %q: the blob was changed", token)
		}
		current, err := g.store.fields.item(key, after.Metadata)
		if wantErr == nil && (metadata(after.Metadata).get("author") != author || *after.ContentType != "text/plain" ||
			current.Token != 7 || err != nil) {
			t.Errorf("token %q: got metadata %v of type %s after a claim", token, after.Metadata, *after.ContentType)
		}
	}
	scopes := metadata{}
	scopes.set("last_fencing_scope", "%zz")
	g.store.seed(t, "bad-scope", "legacy", scopes)
	if err := g.Put(withToken(t, scope, 7), "bad-scope", nil); !errors.Is(err, guard.ErrCorruptToken) {
		t.Errorf("got %v, want ErrCorruptToken", err)
	}
}

func TestBlobNameAndMetadataFormat(t *testing.T) {
	scope := uniqueName("scope")
	g := New(connect(t, someRetries, nil), scope)
	key := "2026-11/" + uniqueName("invoices") + ".csv"
	if err := g.Put(withToken(t, scope, 7), key, []byte("a")); err != nil {
		t.Fatal(err)
	}
	r, err := g.store.client.NewBlobClient(key).GetProperties(t.Context(), nil)
	if err != nil || metadata(r.Metadata).get("last_fencing_token") != "7" ||
		metadata(r.Metadata).get("last_fencing_scope") != scope {
		t.Errorf("got %v, %v", r.Metadata, err)
	}
	if err := g.Delete(withToken(t, scope, 7), key); err != nil {
		t.Fatal(err)
	}
	if p := g.store.properties(t, key); *p.ContentLength != 0 ||
		metadata(p.Metadata).get("last_fencing_deleted") != "true" {
		t.Errorf("got %d bytes, %v, want a tombstone", *p.ContentLength, p.Metadata)
	}
	if err := g.Put(withToken(t, scope, 7), key, make([]byte, maxData+1)); !errors.Is(err, guard.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

// failingProxy returns the URL of a proxy that fails the first PUTs with If-Match.
func failingProxy(t testing.TB, status int, code string, times int64) string {
	t.Helper()
	connect(t, noRetries, nil)
	target, err := url.Parse(created.url)
	if err != nil {
		t.Fatal(err)
	}
	base := &http.Transport{}
	t.Cleanup(base.CloseIdleConnections)
	proxy := &httputil.ReverseProxy{Transport: base, Rewrite: func(r *httputil.ProxyRequest) {
		r.Out.URL.Scheme, r.Out.URL.Host = target.Scheme, target.Host
	}}
	n := new(atomic.Int64)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if writes(r) && r.Header.Get("If-Match") != "" && n.Add(1) <= times {
			if code != "" {
				w.Header().Set("X-Ms-Error-Code", code)
			}
			w.WriteHeader(status)
			return
		}
		proxy.ServeHTTP(w, r)
	}))
	t.Cleanup(s.Close)
	return s.URL + target.Path + "?" + target.RawQuery
}

// The real service returns these errors, but Azurite does not.
func TestServiceErrorsAreClassified(t *testing.T) {
	scope := uniqueName("scope")
	for _, tt := range []struct {
		status  int
		code    string
		times   int64
		wantErr error // nil: a retry succeeds
		notErr  error
	}{
		{http.StatusTooManyRequests, "OperationThrottled", 3, nil, nil},
		{http.StatusServiceUnavailable, "ServerBusy", 3, nil, nil},
		{http.StatusServiceUnavailable, "ServerBusy", 1000, guard.ErrUnknown, guard.ErrBusy},
		{http.StatusInternalServerError, "OperationTimedOut", 3, nil, nil},
		{http.StatusNotFound, "BlobNotFound", 2, nil, nil}, // deleted and re-created
		{http.StatusForbidden, "AuthorizationFailure", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusNotFound, "ContainerNotFound", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusPreconditionFailed, "LeaseIdMissing", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusConflict, "BlobImmutableDueToPolicy", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusRequestTimeout, "", 1000, guard.ErrUnknown, nil},
		{http.StatusBadGateway, "", 1000, guard.ErrUnknown, nil},
	} {
		t.Run(fmt.Sprint(tt.status, tt.code), func(t *testing.T) {
			t.Parallel()
			key := uniqueName("document")
			client := dial(t, failingProxy(t, tt.status, tt.code, tt.times), noRetries, nil)
			g, ctx := New(client, scope), withToken(t, scope, 7)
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
			if got, err := New(client, scope).Get(ctx, key); string(got) != want || err != nil {
				t.Errorf("got %q, %v, want %q", got, err, want)
			}
		})
	}
}

func TestInvalidOptionsFailEveryCall(t *testing.T) {
	client := dial(t, "http://127.0.0.1:1/account/container", noRetries, nil)
	for name, g := range map[string]*Guard{
		"client": New(nil, "scope"), "field": New(client, "scope", Field("a-b")), "scope": New(client, ""),
	} {
		ctx := withToken(t, "scope", 7)
		_, published := g.Published(ctx, "k")
		for call, err := range map[string]error{
			"Put": g.Put(ctx, "k", nil), "Publish": g.Publish(ctx, "k", nil), "Published": published,
		} {
			if !errors.Is(err, guard.ErrInvalid) {
				t.Errorf("%s: %s: got %v, want ErrInvalid", name, call, err)
			}
		}
	}
}

// The limit also applies to responses without a Content-Length.
func TestOversizedBlobsAreRejected(t *testing.T) {
	scope, key := uniqueName("scope"), uniqueName("document")
	for name, wrap := range map[string]func(http.RoundTripper) http.RoundTripper{
		"with length": nil, "without length": withoutLength,
	} {
		g := New(connect(t, someRetries, wrap), scope)
		if g.store.maxSize != maxData {
			t.Fatalf("got a limit of %d bytes, want %d", g.store.maxSize, maxData)
		}
		g.store.seed(t, key, strings.Repeat("x", 1000), nil)
		ctx := withToken(t, scope, 7)
		g.store.maxSize = 999
		_, published := g.Published(ctx, key)
		_, got := g.Get(ctx, key)
		for call, err := range map[string]error{"Published": published, "Get": got, "Put": g.Put(ctx, key, nil)} {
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

func withoutLength(base http.RoundTripper) http.RoundTripper {
	return roundTrip(func(r *http.Request) (*http.Response, error) {
		resp, err := base.RoundTrip(r)
		if err == nil && r.Method == http.MethodGet {
			resp.ContentLength = -1
			resp.Header.Del("Content-Length")
		}
		return resp, err
	})
}

type roundTrip func(*http.Request) (*http.Response, error)

func (f roundTrip) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

func TestOnlyTrueIsTombstone(t *testing.T) {
	g := New(connect(t, someRetries, nil), "scope")
	ctx := withToken(t, "scope", 7)
	for deleted, want := range map[string]string{
		"false": "data!", "False": "data!", "null": "data!", "0": "data!", "true": "!", "True": "!",
	} {
		key := uniqueName("document")
		g.store.seed(t, key, "data", metadata{"last_fencing_deleted": &deleted})
		err := g.Update(ctx, key, func(old []byte) ([]byte, error) { return append(old, '!'), nil })
		if got, _ := g.Get(ctx, key); string(got) != want || err != nil {
			t.Errorf("deleted = %s: got %q, %v, want %q", deleted, got, err, want)
		}
	}
}
