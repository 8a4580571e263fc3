package httpguard_test

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
)

// statusCase is a request and its expected response, with the fence initially at 100.
type statusCase struct {
	name      string
	method    string // default PUT
	token     []string
	scope     []string
	before    func(*store)
	options   []httpguard.Option
	scopeFunc httpguard.Scope
	state     httpguard.State
	status    int
	kind      string // problem type; empty if the handler responds
	offered   string
	seen      string
}

func statusCases() (rows []statusCase) {
	malformed := func(name string, lines ...string) {
		rows = append(rows, statusCase{name: name, token: lines, status: 400, kind: httpguard.TypeMalformed})
	}
	malformed("two headers", "100", "101")
	malformed("two equal headers", "100", "100")
	malformed("a list", "100, 101")
	malformed("two numbers", "100 101")
	malformed("empty", "")
	malformed("leading zeros", "007")
	malformed("zero", "0")
	malformed("17 digits", "10000000000000000")
	malformed("16 digits, too large", "9999999999999999")
	malformed("2^53", "9007199254740992")
	malformed("plus", "+5")
	malformed("minus", "-1")
	malformed("fraction", "100.0")
	malformed("exponent", "1e3")
	malformed("hexadecimal", "0x64")
	malformed("underscore", "1_000")
	malformed("quoted", `"100"`)
	malformed("non-ASCII digits", "١٠٠")
	malformed("a parameter", "100;a=1")
	malformed("long", strings.Repeat("1", 4096))

	down := func(s *store) { s.set(true, 100) }
	is := func(name string, err error) httpguard.Scope {
		return func(*http.Request) (string, error) { return name, err }
	}
	at := func(token string) []string { return []string{token} }
	all := []httpguard.Option{httpguard.AllMethods()}
	soon := []httpguard.Option{httpguard.StateTimeout(50 * time.Millisecond)} // the guard retries until the timeout
	return append(rows, []statusCase{
		{name: "missing", status: 428, kind: httpguard.TypeMissing},
		{name: "missing, POST", method: "POST", status: 428, kind: httpguard.TypeMissing},
		{name: "missing, DELETE", method: "DELETE", status: 428, kind: httpguard.TypeMissing},
		{name: "missing, custom method", method: "PURGE", status: 428, kind: httpguard.TypeMissing},
		{name: "missing, GET", method: "GET", status: 200},
		{name: "missing, OPTIONS", method: "OPTIONS", status: 200},
		{name: "lower, GET", method: "GET", token: at("99"), status: 200},
		{name: "missing, GET, all methods", method: "GET", options: all, status: 428, kind: httpguard.TypeMissing},
		{
			name: "lower, GET, all methods", method: "GET", options: all, token: at("99"), status: 412,
			kind: httpguard.TypeStale, offered: "99", seen: "100",
		},
		{name: "lower", token: at("99"), status: 412, kind: httpguard.TypeStale, offered: "99", seen: "100"},
		{
			name: "lower, draining", options: []httpguard.Option{httpguard.Drain()}, token: at("99"), status: 412,
			kind: httpguard.TypeStale, offered: "99", seen: "100",
		},
		{name: "one", token: at("1"), status: 412, kind: httpguard.TypeStale, offered: "1", seen: "100"},
		{name: "equal", token: at("100"), status: 200},
		{name: "higher", token: at("101"), status: 200},
		{name: "higher, draining", options: []httpguard.Option{httpguard.Drain()}, token: at("101"), status: 200},
		{name: "maximum", token: at("9007199254740991"), status: 200},
		{name: "matching scope", token: at("100"), scope: at(scope), status: 200},
		{name: "escaped scope", token: at("100"), scope: at("%6eightly%2Dbilling"), status: 200},
		{
			name: "another scope", token: at("101"), scope: at("nightly"), status: 400, kind: httpguard.TypeScope,
			offered: "101",
		},
		{
			name: "scope in different case", token: at("101"), scope: at("Nightly-billing"), status: 400,
			kind: httpguard.TypeScope, offered: "101",
		},
		{
			name: "empty scope", token: at("101"), scope: at(""), status: 400, kind: httpguard.TypeMalformed,
			offered: "101",
		},
		{
			name: "a malformed scope", token: at("101"), scope: at("%zz"), status: 400, kind: httpguard.TypeMalformed,
			offered: "101",
		},
		{
			name: "two scopes", token: at("101"), scope: []string{scope, scope}, status: 400,
			kind: httpguard.TypeMalformed, offered: "101",
		},
		{
			name: "the state is down", options: soon, token: at("101"), before: down, status: 503,
			kind: httpguard.TypeState, offered: "101",
		},
		{
			name: "the state is down, lower", options: soon, token: at("99"), before: down, status: 503,
			kind: httpguard.TypeState, offered: "99",
		},
		{name: "the state is down, GET", method: "GET", before: down, status: 200},
		{
			name: "State returns nil", token: at("101"), state: func(string) guard.Guard { return nil }, status: 503,
			kind: httpguard.TypeState, offered: "101",
		},
		{
			name: "guard has another scope", token: at("101"), scopeFunc: is("other", nil), status: 503,
			kind: httpguard.TypeState, offered: "101",
		},
		{
			name: "Scope returns no name", token: at("101"), scopeFunc: is("", nil), status: 503,
			kind: httpguard.TypeState,
		},
		{name: "Scope fails", token: at("101"), scopeFunc: is("", errDown), status: 503, kind: httpguard.TypeState},
		{
			name: "a path without a lease", token: at("101"), scopeFunc: is("", &guard.InvalidError{
				Field: "path", Value: "/x", Want: "an invoice",
			}), status: 400, kind: httpguard.TypeScope,
		},
	}...)
}

func TestMiddlewareStatusCodes(t *testing.T) {
	for _, tt := range statusCases() {
		t.Run(tt.name, func(t *testing.T) { tt.check(t) })
	}
}

func (tt *statusCase) check(t *testing.T) {
	shared := &store{fence: 100}
	if tt.before != nil {
		tt.before(shared)
	}
	if tt.state == nil {
		tt.state = fixedState(shared.replica())
	}
	if tt.scopeFunc == nil {
		tt.scopeFunc = fixed()
	}
	var rejections []error
	called := false
	options := append(tt.options, httpguard.OnReject(func(_ *http.Request, err error) {
		rejections = append(rejections, err)
	}))
	s := serve(t,
		httpguard.New(tt.scopeFunc, tt.state,
			options...)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			called = true
			ok(w, r)
		})))
	h := http.Header{httpguard.HeaderToken: tt.token, httpguard.HeaderScope: tt.scope}
	if tt.method == "" {
		tt.method = "PUT"
	}
	got := do(t, s.Client(), request(t, tt.method, s.URL, h))
	if got.status != tt.status {
		t.Errorf("got %d %s, want %d", got.status, got.body, tt.status)
	}
	if accepted := tt.kind == ""; called != accepted || (len(rejections) == 0) != accepted ||
		(got.err == nil) != accepted {
		t.Errorf("handler called: %v; OnReject: %v; ErrorFromResponse: %v", called, rejections, got.err)
	}
	if tt.kind != "" {
		tt.checkProblem(t, got)
	}
}

func (tt *statusCase) checkProblem(t *testing.T, got result) {
	var p httpguard.Problem
	if err := json.Unmarshal([]byte(got.body), &p); err != nil {
		t.Fatalf("the body %q: %v", got.body, err)
	}
	if p.Type != tt.kind || p.Status != tt.status || p.Offered != tt.offered || p.Seen != tt.seen || p.Title == "" ||
		p.Detail == "" {
		t.Errorf("got %+v, want type %s, status %d, offered %q, seen %q", p, tt.kind, tt.status, tt.offered, tt.seen)
	}
	if named, _ := tt.scopeFunc(nil); p.Scope != named {
		t.Errorf("got the scope %q, want %q", p.Scope, named)
	}
	if strings.Contains(got.body, errDown.Error()) {
		t.Errorf("the response leaks the internal error: %s", got.body)
	}
}

// See RFC 9110, section 5.5.
func TestHeaderWhitespaceIsIgnored(t *testing.T) {
	s := serve(t, httpguard.New(fixed(), httpguard.InMemory())(ok))
	for _, tt := range []struct {
		line string
		want int
	}{
		{"Fencing-Token:5", 200},
		{"fencing-token: \t 5 \t", 200},
		{"Fencing-Token: 5\r\nfencing-token: 5", 400},
		{"Fencing-Token: 5\t6", 400},
		{"Fencing-Token: ", 400},
		{"X: 5", 428},
	} {
		conn, err := net.Dial("tcp", s.Listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(conn, "PUT / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n%s\r\n\r\n", tt.line)
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		conn.Close()
		if resp.StatusCode != tt.want {
			t.Errorf("%q: got %d, want %d", tt.line, resp.StatusCode, tt.want)
		}
	}
}

func TestHandlerContextCarriesFence(t *testing.T) {
	s := serve(t,
		httpguard.New(fixed(), httpguard.InMemory())(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			f, err := guard.From(r.Context(), scope)
			fmt.Fprint(w, f.Token, err)
		})))
	if got := s.put("38654705665"); got.body != "38654705665 <nil>" {
		t.Errorf("got %q", got.body)
	}
}

func TestIfMatchFailureIsNotStale(t *testing.T) {
	s := serve(t,
		httpguard.New(fixed(), httpguard.InMemory())(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("If-Match") != `"b"` {
				w.Header().Set("Content-Type", "application/problem+json")
				w.WriteHeader(http.StatusPreconditionFailed)
				fmt.Fprint(w, `{"type":"about:blank","status":412}`)
			}
		})))
	for _, tt := range []struct {
		token, etag string
		status      int
		stale       bool
	}{{"5", `"a"`, 412, false}, {"5", `"b"`, 200, false}, {"4", `"b"`, 412, true}, {"4", `"a"`, 412, true}} {
		got := do(t, s.Client(),
			request(t, "PUT", s.URL, http.Header{httpguard.HeaderToken: {tt.token}, "If-Match": {tt.etag}}))
		if got.status != tt.status || errors.Is(got.err, guard.ErrStale) != tt.stale {
			t.Errorf("token %s, If-Match %s: got %d %v, want %d, stale: %v", tt.token, tt.etag, got.status, got.err,
				tt.status, tt.stale)
		}
	}
}

func TestLostFenceRejectsAllTokens(t *testing.T) {
	for _, left := range []tokens.Token{0, 4} {
		shared := &store{}
		var cause error
		s := serve(t,
			httpguard.New(fixed(), fixedState(shared.replica()),
				httpguard.OnReject(func(_ *http.Request, err error) { cause = err }))(ok))
		if got := s.put("5"); got.status != 200 {
			t.Fatalf("got %d", got.status)
		}
		shared.set(false, left)
		for _, token := range []string{"5", "6"} {
			if got := s.put(token); got.status != 503 || !errors.Is(cause, guard.ErrFenceLost) ||
				!strings.Contains(got.body, "needs repair") {
				t.Errorf("%s, fence lowered to %d: got %d %s (%v), want 503, ErrFenceLost and a repair hint",
					token, left, got.status, got.body, cause)
			}
		}
	}
}

// A third-party guard may not detect a lost fence itself.
func TestMiddlewareDetectsFenceLostAfterClaim(t *testing.T) {
	g := &hooked{Guard: (&store{}).replica(), highest: func(context.Context) (tokens.Token, error) { return 4, nil }}
	var cause error
	s := serve(t,
		httpguard.New(fixed(), fixedState(g), httpguard.OnReject(func(_ *http.Request, err error) { cause = err }))(ok))
	if got := s.put("5"); got.status != 503 || !errors.Is(cause, guard.ErrFenceLost) {
		t.Errorf("got %d %s (%v), want 503 and ErrFenceLost", got.status, got.body, cause)
	}
}

func TestSlowStateTimesOut(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		for _, hang := range []*hooked{
			{Guard: (&store{}).replica(), claim: func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }},
			{
				Guard: (&store{}).replica(), highest: func(ctx context.Context) (tokens.Token, error) {
					<-ctx.Done()
					return 0, ctx.Err()
				},
			},
		} {
			var cause error
			h := httpguard.New(fixed(), fixedState(hang), httpguard.StateTimeout(2*time.Second),
				httpguard.OnReject(func(_ *http.Request, err error) { cause = err }))(ok)
			w := httptest.NewRecorder()
			r := httptest.NewRequestWithContext(t.Context(), "PUT", "/", nil)
			r.Header.Set(httpguard.HeaderToken, "5")
			begun := time.Now()
			h.ServeHTTP(w, r)
			if took := time.Since(begun); w.Code != 503 || took != 2*time.Second ||
				!strings.Contains(cause.Error(), "timed out after 2s") {
				t.Errorf("got %d after %v: %v", w.Code, took, cause)
			}
		}
	})
}

func TestScopesAreIndependent(t *testing.T) {
	byPath := func(r *http.Request) (string, error) { return strings.TrimPrefix(r.URL.Path, "/"), nil }
	guarded := httpguard.New(byPath, httpguard.InMemory())
	mux := http.NewServeMux()
	mux.Handle("/a", guarded(ok))
	mux.Handle("/b", guarded(ok))
	mux.Handle("/", guarded(ok))
	s := serve(t, mux)
	for _, tt := range []struct {
		path, token string
		want        int
	}{
		{"/a", "9", 200},
		{"/b", "5", 200},
		{"/a", "8", 412},
		{"/b", "5", 200},
		{"/c", "1", 200},
		{"/b", "4", 412},
		{"/a", "9", 200},
	} {
		if got := do(t, s.Client(),
			request(t, "PUT", s.URL+tt.path, http.Header{httpguard.HeaderToken: {tt.token}})); got.status != tt.want {
			t.Errorf("%s %s: got %d, want %d", tt.path, tt.token, got.status, tt.want)
		}
	}
}

func TestNewPanicsWithoutState(t *testing.T) {
	defer func() {
		if recover() == nil {
			t.Error("New accepted a nil State")
		}
	}()
	httpguard.New(fixed(), nil)
}
