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

// plant writes a blob as another program does.
func (s *store) plant(t testing.TB, key, data string, m metadata) {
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

// A claim leaves content, its type and other metadata; what stands where a token should is
// told, and left.
func TestAdoption(t *testing.T) {
	scope, author := fresh("scope"), "somebody"
	g := New(connect(t, someRepeats, nil), scope)
	for token, wanted := range map[string]error{
		"": nil, "6": nil, "7": nil, "8": guard.ErrStale,
		"x": guard.ErrCorruptToken, "06": guard.ErrCorruptToken, "6 ": nil, "+6": guard.ErrCorruptToken, "6.5": guard.ErrCorruptToken, "0": guard.ErrCorruptToken, "9007199254740992": guard.ErrCorruptToken,
	} {
		key := fresh("document")
		m := metadata{"author": &author}
		m.set("Last_Fencing_Token", token)
		g.store.plant(t, key, "wild", m)
		before := g.store.properties(t, key)
		got, err := g.Get(under(t, scope, 7), key)
		after := g.store.properties(t, key)
		if !errors.Is(err, wanted) || wanted == nil && string(got) != "wild" {
			t.Errorf("token %q: got %q, %v, want %v", token, got, err, wanted)
		}
		if wanted != nil && *before.ETag != *after.ETag {
			t.Errorf("token %q: the blob was changed", token)
		}
		now, err := g.store.fields.item(key, after.Metadata)
		if wanted == nil && (metadata(after.Metadata).get("author") != author || *after.ContentType != "text/plain" || now.Token != 7 || err != nil) {
			t.Errorf("token %q: got metadata %v of type %s after a claim", token, after.Metadata, *after.ContentType)
		}
	}
	scopes := metadata{}
	scopes.set("last_fencing_scope", "%zz")
	g.store.plant(t, "bad-scope", "wild", scopes)
	if err := g.Put(under(t, scope, 7), "bad-scope", nil); !errors.Is(err, guard.ErrCorruptToken) {
		t.Errorf("got %v, want ErrCorruptToken", err)
	}
}

func TestPlainNames(t *testing.T) {
	scope := fresh("scope")
	g := New(connect(t, someRepeats, nil), scope)
	key := "2026-11/" + fresh("invoices") + ".csv"
	if err := g.Put(under(t, scope, 7), key, []byte("a")); err != nil {
		t.Fatal(err)
	}
	r, err := g.store.client.NewBlobClient(key).GetProperties(t.Context(), nil)
	if err != nil || metadata(r.Metadata).get("last_fencing_token") != "7" || metadata(r.Metadata).get("last_fencing_scope") != scope {
		t.Errorf("got %v, %v", r.Metadata, err)
	}
	if err := g.Delete(under(t, scope, 7), key); err != nil {
		t.Fatal(err)
	}
	if p := g.store.properties(t, key); *p.ContentLength != 0 || metadata(p.Metadata).get("last_fencing_deleted") != "true" {
		t.Errorf("got %d bytes, %v, want a tombstone", *p.ContentLength, p.Metadata)
	}
	if err := g.Put(under(t, scope, 7), key, make([]byte, maxData+1)); !errors.Is(err, guard.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

// behind answers the first PUTs under If-Match in the service's place, and returns the
// container's URL.
func behind(t testing.TB, status int, code string, times int64) string {
	t.Helper()
	connect(t, noRepeats, nil)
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

// What the service answers and the store of these tests does not.
func TestAnswers(t *testing.T) {
	scope := fresh("scope")
	for _, tt := range []struct {
		status   int
		code     string
		times    int64
		wanted   error // nil: saved after all
		unwanted error
	}{
		{http.StatusTooManyRequests, "OperationThrottled", 3, nil, nil},
		{http.StatusServiceUnavailable, "ServerBusy", 3, nil, nil},
		{http.StatusServiceUnavailable, "ServerBusy", 1000, guard.ErrUnknown, guard.ErrBusy},
		{http.StatusInternalServerError, "OperationTimedOut", 3, nil, nil},
		{http.StatusNotFound, "BlobNotFound", 2, nil, nil}, // somebody has removed it and written it again
		{http.StatusForbidden, "AuthorizationFailure", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusNotFound, "ContainerNotFound", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusPreconditionFailed, "LeaseIdMissing", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusConflict, "BlobImmutableDueToPolicy", 1, items.ErrRejected, guard.ErrUnknown},
		{http.StatusRequestTimeout, "", 1000, guard.ErrUnknown, nil},
		{http.StatusBadGateway, "", 1000, guard.ErrUnknown, nil},
	} {
		t.Run(fmt.Sprint(tt.status, tt.code), func(t *testing.T) {
			key := fresh("document")
			client := dial(t, behind(t, tt.status, tt.code, tt.times), noRepeats, nil)
			g, ctx := New(client, scope), under(t, scope, 7)
			if err := g.Put(ctx, key, []byte("a")); err != nil {
				t.Fatal(err)
			}
			err := g.Put(ctx, key, []byte("b"))
			if tt.wanted == nil && err != nil || !errors.Is(err, tt.wanted) || tt.unwanted != nil && errors.Is(err, tt.unwanted) {
				t.Errorf("got %v, want %v", err, tt.wanted)
			}
			want := "a"
			if tt.wanted == nil {
				want = "b"
			}
			if got, err := New(client, scope).Get(ctx, key); string(got) != want || err != nil {
				t.Errorf("got %q, %v, want %q", got, err, want)
			}
		})
	}
}

func TestFaultyOptions(t *testing.T) {
	client := dial(t, "http://127.0.0.1:1/account/container", noRepeats, nil)
	for name, g := range map[string]*Guard{
		"client": New(nil, "scope"), "field": New(client, "scope", Field("a-b")), "scope": New(client, ""),
	} {
		ctx := under(t, "scope", 7)
		_, published := g.Published(ctx, "k")
		for call, err := range map[string]error{"Put": g.Put(ctx, "k", nil), "Publish": g.Publish(ctx, "k", nil), "Published": published} {
			if !errors.Is(err, guard.ErrInvalid) {
				t.Errorf("%s: %s: got %v, want ErrInvalid", name, call, err)
			}
		}
	}
}

// What is too large to be kept in memory is refused, also where the service does not tell a size.
func TestLargeBlobs(t *testing.T) {
	scope, key := fresh("scope"), fresh("document")
	for name, wrap := range map[string]func(http.RoundTripper) http.RoundTripper{"told": nil, "untold": untold} {
		g := New(connect(t, someRepeats, wrap), scope)
		if g.store.most != maxData {
			t.Fatalf("got a bound of %d bytes, want %d", g.store.most, maxData)
		}
		g.store.plant(t, key, strings.Repeat("x", 1000), nil)
		ctx := under(t, scope, 7)
		g.store.most = 999
		_, published := g.Published(ctx, key)
		_, got := g.Get(ctx, key)
		for call, err := range map[string]error{"Published": published, "Get": got, "Put": g.Put(ctx, key, nil)} {
			if !errors.Is(err, guard.ErrInvalid) {
				t.Errorf("%s, %s: got %v, want ErrInvalid", name, call, err)
			}
		}
		g.store.most = 1000
		if got, err := g.Get(ctx, key); len(got) != 1000 || err != nil {
			t.Errorf("%s: got %d bytes, %v, want 1000", name, len(got), err)
		}
	}
}

// untold takes the sizes of what is read out of the answers.
func untold(base http.RoundTripper) http.RoundTripper {
	return roundTrip(func(r *http.Request) (*http.Response, error) {
		answer, err := base.RoundTrip(r)
		if err == nil && r.Method == http.MethodGet {
			answer.ContentLength = -1
			answer.Header.Del("Content-Length")
		}
		return answer, err
	})
}

type roundTrip func(*http.Request) (*http.Response, error)

func (f roundTrip) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }
