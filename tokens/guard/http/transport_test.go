package httpguard_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
)

// spyServer records the headers of the last request.
type spyServer struct {
	*server
	header atomic.Pointer[http.Header]
	n      atomic.Int64
}

func newSpyServer(t *testing.T, h http.HandlerFunc) *spyServer {
	s := &spyServer{}
	s.server = serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.n.Add(1)
		header := r.Header.Clone()
		s.header.Store(&header)
		if h != nil {
			h(w, r)
		}
	}))
	return s
}

// saw returns the token and scope of the last request.
func (s *spyServer) saw() string {
	h := s.header.Load()
	return strings.Join(h.Values(httpguard.HeaderToken), "|") + " " + strings.Join(h.Values(httpguard.HeaderScope), "|")
}

func redirect(to **spyServer, status int) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) { http.Redirect(w, r, (*to).URL+"/there", status) }
}

func fenced(ctx context.Context, scope string, token tokens.Token) context.Context {
	return guard.With(ctx, guard.Fence{Scope: scope, Token: token})
}

func client(t *testing.T, origins httpguard.Origins) *http.Client {
	base := &http.Transport{}
	c := &http.Client{Transport: httpguard.NewTransport(base, origins)}
	t.Cleanup(c.CloseIdleConnections)
	return c
}

func send(t *testing.T, c *http.Client, ctx context.Context, method, url, body string, h http.Header) {
	t.Helper()
	r, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	for k, v := range h {
		r.Header[k] = v
	}
	before := len(r.Header)
	do(t, c, r)
	if len(r.Header) != before {
		t.Errorf("the caller's request was changed: %v", r.Header)
	}
}

func TestTransportAddsHeadersForListedOrigins(t *testing.T) {
	s, other := newSpyServer(t, nil), newSpyServer(t, nil)
	c := client(t, httpguard.Origins{s.URL: "nightly billing/é%"})
	ctx := fenced(fenced(t.Context(), "nightly billing/é%", 5), "another", 7)
	for _, tt := range []struct {
		name   string
		to     *spyServer
		ctx    context.Context
		header http.Header
		want   string
	}{
		{"listed origin", s, ctx, nil, "5 nightly%20billing/%C3%A9%25"},
		{"another port", other, ctx, nil, " "},
		{"no fence", s, t.Context(), nil, " "},
		{"the fence of another scope", s, fenced(t.Context(), "another", 7), nil, " "},
		{"no token", s, fenced(t.Context(), "nightly billing/é%", 0), nil, " "},
		{"manual header", s, ctx, http.Header{httpguard.HeaderToken: {"3"}}, "3 "},
		{"manual header to another port", other, ctx, http.Header{httpguard.HeaderToken: {"3"}}, "3 "},
	} {
		for _, method := range []string{"PUT", "GET"} {
			send(t, c, tt.ctx, method, tt.to.URL+"/here", "", tt.header)
			if got := tt.to.saw(); got != tt.want {
				t.Errorf("%s, %s: got %q, want %q", tt.name, method, got, tt.want)
			}
		}
	}
}

func TestRedirectDoesNotLeakToken(t *testing.T) {
	for _, status := range []int{301, 302, 303, 307, 308} {
		var to *spyServer
		from := newSpyServer(t, redirect(&to, status))
		named, other := newSpyServer(t, nil), newSpyServer(t, nil)
		c := client(t, httpguard.Origins{from.URL: "a", named.URL: "a"})
		apart := client(t, httpguard.Origins{from.URL: "b", named.URL: "a"})
		only := client(t, httpguard.Origins{named.URL: "a"})
		ctx := fenced(t.Context(), "a", 5)
		manual := http.Header{httpguard.HeaderToken: {"4"}, httpguard.HeaderScope: {"a"}}
		token := http.Header{httpguard.HeaderToken: {"4"}}
		for _, tt := range []struct {
			name   string
			client *http.Client
			to     *spyServer
			header http.Header
			want   string
		}{
			{"to a listed origin", c, named, nil, "5 a"},
			{"to an unlisted origin", c, other, nil, " "},
			{"from unlisted to listed", only, named, nil, "5 a"},
			{"to a listed origin, manual header", c, named, manual, "4 a"},
			{"to an unlisted origin, manual header", c, other, manual, " "},
			{"to another lease", apart, named, nil, "5 a"},
			{"to another lease, manual header", apart, named, token, "5 a"},
			{"from unlisted to listed, manual header", only, named, token, "5 a"},
		} {
			to = tt.to
			n := from.n.Load()
			send(t, tt.client, ctx, "POST", from.URL, "invoice", tt.header)
			if got := to.saw(); got != tt.want || from.n.Load() != n+1 {
				t.Errorf("%d %s: got %q, want %q", status, tt.name, got, tt.want)
			}
		}
	}
}

// http.Client copies the first request's headers into every redirect.
func TestRedirectChainDoesNotLeakToken(t *testing.T) {
	last := newSpyServer(t, nil)
	middle := newSpyServer(t, redirect(&last, 307))
	first := newSpyServer(t, redirect(&middle, 307))
	manual := http.Header{httpguard.HeaderToken: {"4"}}
	for _, tt := range []struct {
		name, first, middle, last string // lease of each hop
		wantMiddle, want          string
	}{
		{"one lease", "a", "a", "a", "4 ", "4 "},
		{"lease changes at the second hop", "b", "a", "a", "5 a", "5 a"},
		{"lease changes at the third hop", "b", "b", "a", "4 ", "5 a"},
		{"lease changes and returns", "a", "b", "a", " ", "5 a"},
		{"via an unlisted origin", "a", "", "a", " ", "5 a"},
	} {
		origins := httpguard.Origins{first.URL: tt.first, middle.URL: tt.middle, last.URL: tt.last}
		if tt.middle == "" {
			delete(origins, middle.URL)
		}
		send(t, client(t, origins), fenced(t.Context(), "a", 5), "PUT", first.URL, "x", manual)
		if got := []string{first.saw(), middle.saw(), last.saw()}; !slices.Equal(got,
			[]string{"4 ", tt.wantMiddle, tt.want}) {
			t.Errorf("%s: got %q, want %q", tt.name, got, []string{"4 ", tt.wantMiddle, tt.want})
		}
	}
}

func TestTransportRetriesNothing(t *testing.T) {
	for _, status := range []int{412, 428, 429, 503} {
		s := newSpyServer(t, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) })
		send(t, client(t, httpguard.Origins{s.URL: "a"}), fenced(t.Context(), "a", 5), "PUT", s.URL, "x", nil)
		if got := s.n.Load(); got != 1 {
			t.Errorf("%d: got %d requests, want 1", status, got)
		}
	}
	var calls int
	failing := roundTripper(func(*http.Request) (*http.Response, error) { calls++; return nil, io.ErrUnexpectedEOF })
	r := httptest.NewRequestWithContext(fenced(t.Context(), "a", 5), "PUT", "http://a/", nil)
	if _, err := httpguard.NewTransport(failing, httpguard.Origins{"http://a": "a"}).RoundTrip(r); !errors.Is(err,
		io.ErrUnexpectedEOF) || calls != 1 {
		t.Errorf("got %v after %d requests", err, calls)
	}
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

func TestTransportMatchesExactOrigin(t *testing.T) {
	for _, tt := range []struct {
		origin, url string
		want        bool
	}{
		{"https://billing.example", "https://billing.example/a?b", true},
		{"https://billing.example:443", "https://BILLING.example/a", true},
		{"https://Billing.Example", "https://billing.example:443/", true},
		{"http://billing.example", "http://billing.example:80/", true},
		{"http://[::1]:8080", "http://[::1]:8080/", true},
		{"https://billing.example", "http://billing.example/", false},
		{"https://billing.example", "https://billing.example:8443/", false},
		{"https://billing.example", "https://billing.example.evil.example/", false},
		{"https://billing.example", "https://evil.billing.example/", false},
		{"https://billing.example", "https://billing.example@evil.example/", false},
		{"https://billing.example:8443", "https://evil.example/billing.example:8443", false},
	} {
		var got string
		base := roundTripper(func(r *http.Request) (*http.Response, error) {
			got = r.Header.Get(httpguard.HeaderToken)
			return &http.Response{Body: http.NoBody}, nil
		})
		r, err := http.NewRequestWithContext(fenced(t.Context(), "a", 5), "PUT", tt.url, nil)
		if err != nil {
			t.Fatal(err)
		}
		r.Host = "billing.example" // the Host header must not affect the origin
		if resp, err := httpguard.NewTransport(base, httpguard.Origins{tt.origin: "a"}).RoundTrip(r); err != nil {
			t.Errorf("%s: %v", tt.origin, err)
		} else {
			resp.Body.Close()
		}
		if (got == "5") != tt.want {
			t.Errorf("%s for %s: got %q", tt.origin, tt.url, got)
		}
	}
}

type closeSpy struct {
	io.Reader
	closed bool
}

func (c *closeSpy) Close() error { c.closed = true; return nil }

func TestTransportRejectsInvalidInput(t *testing.T) {
	for _, tt := range []struct {
		origins httpguard.Origins
		token   tokens.Token
		want    error
	}{
		{httpguard.Origins{"billing.example": "a"}, 5, guard.ErrInvalid},
		{httpguard.Origins{"ftp://a": "a"}, 5, guard.ErrInvalid},
		{httpguard.Origins{"http://a/": "a"}, 5, guard.ErrInvalid},
		{httpguard.Origins{"http://a?b": "a"}, 5, guard.ErrInvalid},
		{httpguard.Origins{"http://me@a": "a"}, 5, guard.ErrInvalid},
		{httpguard.Origins{"http://:80": "a"}, 5, guard.ErrInvalid},
		{httpguard.Origins{"": "a"}, 5, guard.ErrInvalid},
		{httpguard.Origins{"http://a": "a", "http://A:80": "b"}, 5, guard.ErrInvalid},
		{httpguard.Origins{"http://a": "a"}, tokens.Max + 1, guard.ErrNoToken},
	} {
		base := roundTripper(func(*http.Request) (*http.Response, error) {
			t.Error("the request was sent")
			return nil, nil
		})
		body := &closeSpy{Reader: strings.NewReader("x")}
		r := httptest.NewRequestWithContext(fenced(t.Context(), "a", tt.token), "PUT", "http://a/", body)
		if _, err := httpguard.NewTransport(base, tt.origins).RoundTrip(r); !errors.Is(err, tt.want) || !body.closed {
			t.Errorf("%v: got %v, body closed: %v", tt.origins, err, body.closed)
		}
	}
}

func TestTransportWorksWithMiddleware(t *testing.T) {
	s := serve(t, httpguard.New(httpguard.FixedScope("nightly billing/é%"), httpguard.InMemory())(ok))
	c := client(t, httpguard.Origins{s.URL: "nightly billing/é%"})
	for _, tt := range []struct {
		token tokens.Token
		want  error
	}{{5, nil}, {6, nil}, {5, guard.ErrStale}, {0, guard.ErrNoToken}, {tokens.Max, nil}} {
		r, err := http.NewRequestWithContext(fenced(t.Context(), "nightly billing/é%", tt.token), "PUT", s.URL, nil)
		if err != nil {
			t.Fatal(err)
		}
		if got := do(t, c, r); !errors.Is(got.err, tt.want) {
			t.Errorf("%v: got %d %v, want %v", tt.token, got.status, got.err, tt.want)
		}
	}
}
