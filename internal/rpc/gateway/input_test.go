package gateway_test

import (
	"bufio"
	"context"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/internal/rpc/gateway"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// unusedCluster fails the test if it is called.
func unusedCluster(t *testing.T) *cluster {
	return failing(func() error {
		t.Error("the cluster was called")
		return nil
	})
}

func TestMalformedBodiesAreRejected(t *testing.T) {
	s := serve(t, unusedCluster(t))
	for _, tt := range []struct{ name, body, want string }{
		{"empty", ``, "unexpected token"},
		{"null", `null`, "unexpected token"},
		{"a list", `[]`, "unexpected token"},
		{"a string", `"name"`, "unexpected token"},
		{"not JSON", `name=a`, "invalid value name"},
		{"cut off", `{"name": "a"`, "unexpected EOF"},
		{"a comma too many", `{"name": "a",}`, "unexpected token"},
		{"no quotes", `{name: "a"}`, "invalid value name"},
		{"single quotes", `{'name': 'a'}`, "syntax error"},
		{"something after it", `{"name": "a"} {"name": "b"}`, "unexpected token"},
		{"NUL", "{\"name\": \"a\x00\"}", "invalid character"},
		{"an unknown field", `{"name": "a", "ttl": 1000}`, `unknown field "ttl"`},
		{"an unknown field within", `{"owner": {"name": "a"}}`, `unknown field "name"`},
		{"wrong case", `{"Name": "a"}`, `unknown field "Name"`},
		{"an extension", `{"[coordd.x]": 1}`, `coordd.x`},
		{"a field twice", `{"name": "a", "name": "b"}`, `duplicate field "name"`},
		{"a field under both names", `{"ttl_ms": 1000, "ttlMs": 1000}`, `duplicate field "ttlMs"`},
		{"a field twice within", `{"owner": {"pid": 1, "pid": 2}}`, `duplicate field "pid"`},
		{"a number for a string", `{"name": 1}`, "string field name"},
		{"an object for a string", `{"name": {}}`, "string field name"},
		{"a word for a number", `{"ttl_ms": "soon"}`, "field ttlMs"},
		{"a boolean for a number", `{"ttl_ms": true}`, "field ttlMs"},
		{"a duration", `{"ttl_ms": "15s"}`, "field ttlMs"},
		{"negative", `{"ttl_ms": -1}`, "field ttlMs"},
		{"above 32 bits", `{"ttl_ms": 4294967296}`, "field ttlMs"},
		{"a fraction", `{"ttl_ms": 1000.5}`, "field ttlMs"},
		{"infinite", `{"ttl_ms": 1e400}`, "field ttlMs"},
		{"a number with a space", `{"ttl_ms": " 1000"}`, "field ttlMs"},
		{"a string for an object", `{"owner": "billing"}`, `unexpected token "billing"`},
		{"no base64", `{"attributes": "!"}`, "bytes field attributes"},
		{"bad UTF-8", "{\"name\": \"\xff\"}", "UTF-8"},
		{"half a pair", `{"name": "\ud800"}`, "unexpected EOF"},
		{"a bad escape", `{"name": "\x41"}`, "invalid escape"},
		{"UTF-16", "\xff\xfe{\x00}\x00", "syntax error"},
		{"a byte order mark", "\xef\xbb\xbf{}", "syntax error"},
		{"deep", strings.Repeat(`{"owner":`, 5000) + "1" + strings.Repeat("}", 5000), `unknown field "owner"`},
	} {
		code, body := s.post(t, "/v1/acquire", tt.body)
		f := parseError(t, body)
		if code != http.StatusBadRequest || f.Code != "INVALID" || !strings.Contains(f.Message, tt.want) ||
			!strings.HasPrefix(f.Message, "invalid body: ") || f.Details["field"] != "body" {
			t.Errorf("%s: got %d %+v, want 400 INVALID containing %q", tt.name, code, f, tt.want)
		}
	}
	for _, tt := range []struct{ name, body, want string }{
		{"a token above 64 bits", `{"token": "18446744073709551616"}`, "field token"},
		{"a token in hexadecimal", `{"token": "0x10"}`, "field token"},
		{"a token with a sign", `{"token": "+1"}`, "field token"},
		{"an empty token", `{"token": ""}`, "field token"},
		{"a list of tokens", `{"token": [1]}`, "field token"},
	} {
		for _, path := range []string{"/v1/renew", "/v1/reclaim", "/v1/release", "/v1/transfer"} {
			code, body := s.post(t, path, tt.body)
			if f := parseError(t, body); code != http.StatusBadRequest || f.Code != "INVALID" ||
				!strings.Contains(f.Message, tt.want) {
				t.Errorf("%s, %s: got %d %+v, want 400 INVALID containing %q", path, tt.name, code, f, tt.want)
			}
		}
	}
}

func TestBodySizeIsLimited(t *testing.T) {
	t.Parallel()
	calls := 0
	s := serve(t,
		&cluster{acquire: func(_ context.Context, r *coorddv1.AcquireRequest) (*coorddv1.AcquireResponse, error) {
			calls++
			return &coorddv1.AcquireResponse{Name: r.Name}, nil
		}})
	fill := func(n int) string {
		const around = `{"name":""}`
		return strings.Replace(around, `""`, `"`+strings.Repeat("n", n-len(around))+`"`, 1)
	}
	if code, body := s.post(t, "/v1/acquire", fill(gateway.MaxBody)); code != http.StatusOK || calls != 1 {
		t.Errorf("at the limit: got %d %.100s, want 200", code, body)
	}
	code, body := s.post(t, "/v1/acquire", fill(gateway.MaxBody+1))
	if f := parseError(t, body); code != http.StatusRequestEntityTooLarge || f.Code != "INVALID" ||
		!strings.Contains(f.Message, "at most 65536 bytes") || calls != 1 {
		t.Errorf("one byte more: got %d %+v, want 413 and the limit", code, f)
	}
	r := s.request(t, "POST", "/v1/acquire", fill(gateway.MaxBody+1))
	r.ContentLength = -1 // in chunks
	if resp, body := s.do(t, r); resp.StatusCode != http.StatusRequestEntityTooLarge || calls != 1 {
		t.Errorf("in chunks: got %d %.100s, want 413", resp.StatusCode, body)
	}
	code, body = s.post(t, "/v1/acquire", `{"`+strings.Repeat("f", 50_000)+`":1}`)
	if f := parseError(t, body); code != http.StatusBadRequest || len(f.Message) > 3000 {
		t.Errorf("a long unknown field: got %d and a message of %d bytes, want it cut", code, len(f.Message))
	}
}

func TestDataCallsHaveLargerBodyLimits(t *testing.T) {
	var got proto.Message
	s := serve(t, recording(&got))
	data := func(n int) string { return base64.StdEncoding.EncodeToString(make([]byte, n)) }
	for path, tt := range map[string]struct{ atLimit, overLimit string }{
		"/v1/checkpoint/put": {
			`{"data":"` + data(1<<20) + `","context":"` + strings.Repeat("A", 300_000) + `"}`,
			`{"data":"` + data(1<<20+600_000) + `"}`,
		},
		"/v1/publish": {
			`{"payload":"` + data(64<<10) + `","after":"` + strings.Repeat("A", 90_000) + `"}`,
			`{"payload":"` + data(200<<10) + `"}`,
		},
	} {
		if code, body := s.post(t, path, tt.atLimit); code != http.StatusOK {
			t.Errorf("%s, at the limit: got %d %.100s, want 200", path, code, body)
		}
		code, body := s.post(t, path, tt.overLimit)
		if f := parseError(t, body); code != http.StatusRequestEntityTooLarge || f.Code != "INVALID" ||
			!strings.Contains(f.Message, "at most") {
			t.Errorf("%s, longer: got %d %+v, want 413 and the limit", path, code, f)
		}
	}
	if code, _ := s.post(t, "/v1/checkpoint/resolve", `{"drop":["`+strings.Repeat("a", gateway.MaxBody)+
		`"]}`); code != http.StatusRequestEntityTooLarge {
		t.Errorf("a long resolve: got %d, want 413", code)
	}
}

func TestMalformedQueriesAreRejected(t *testing.T) {
	s := serve(t, unusedCluster(t))
	for _, tt := range []struct{ path, field, want string }{
		{"/v1/lease?nam=a", "query parameter", `invalid query parameter "nam": want one of name`},
		{"/v1/lease?name=a&x=", "query parameter", `"x"`},
		{"/v1/lease?Name=a", "query parameter", `"Name"`},
		{"/v1/lease?name[a]=b", "query parameter", `"name[a]"`},
		{"/v1/lease?name=a&name=b", "name", "want one value"},
		{"/v1/lease?name=%ff", "name", "UTF-8"},
		{"/v1/lease?name=%zz", "query", "%zz"},
		{"/v1/lease?name=a;b", "query", "semicolon"},
		{"/v1/queue?prefix=a", "query parameter", "prefix"},
		{"/v1/leases?limit=ten", "query", `parsing field "limit"`},
		{"/v1/leases?limit=-1", "query", `parsing field "limit"`},
		{"/v1/leases?limit=4294967296", "query", "out of range"},
		{"/v1/leases?limit=", "query", `parsing field "limit"`},
		{"/v1/leases?limit=1.5", "query", `parsing field "limit"`},
		{"/v1/check?name=a&token=x", "query", `parsing field "token"`},
		{"/v1/check?name=a&token=-1", "query", `parsing field "token"`},
		{"/v1/check?name=a&token=", "query", `parsing field "token"`},
		{"/v1/check?lease=a&token=1", "query parameter", "name, token"},
		{"/v1/watch?revision=18446744073709551616", "query", "out of range"},
		{"/v1/watch?epoch=one", "query", `parsing field "epoch"`},
		{"/v1/watch?from=1", "query parameter", "prefix, epoch, revision"},
		{"/v1/status?lease=a", "query parameter", "lease"},
		{"/v1/checkpoint?lease=a&name=b", "query parameter", "lease, key, complete, seen"},
		{"/v1/checkpoint?lease=a&key=b&complete=yes", "query", `parsing field "complete"`},
		{"/v1/checkpoint?lease=a&key=b&complete=", "query", `parsing field "complete"`},
		{"/v1/checkpoint?lease=a&lease=b", "lease", "want one value"},
		{"/v1/checkpoints?limit=ten", "query", `parsing field "limit"`},
		{"/v1/checkpoints?after=a", "query parameter", "after_lease"},
		{"/v1/checkpoints/watch?from=1", "query parameter", "prefix"},
		{"/v1/subscribe?topic=a&follow=maybe", "query", `parsing field "follow"`},
		{"/v1/subscribe?topic=a&position=1", "query parameter", "topic, from, follow"},
		{"/v1/topics?topic=a", "query parameter", "prefix"},
		{"/healthz?verbose", "query parameter", "no parameters"},
		{"/v1/openapi.json?v=1", "query parameter", "no parameters"},
	} {
		code, body := s.get(t, tt.path)
		f := parseError(t, body)
		if code != http.StatusBadRequest || f.Code != "INVALID" || f.Details["field"] != tt.field ||
			!strings.Contains(f.Message, tt.want) {
			t.Errorf("%s: got %d %+v, want 400 INVALID for %s containing %q", tt.path, code, f, tt.field, tt.want)
		}
	}
	// long values are truncated
	for _, path := range []string{"/v1/lease?", "/v1/lease?name=%zz&", "/v1/lease?name=a&name=", "/"} {
		code, body := s.get(t, path+strings.Repeat("é", 1000))
		if f := parseError(t, body); code == http.StatusOK || f.Code != "INVALID" ||
			!strings.HasSuffix(f.Message, fmt.Sprint(": want ", f.Details["expected"])) || len(f.Message) > 400 {
			t.Errorf("%s with 2000 bytes: got %d %+v, want a short error with the expected value", path, code, f)
		}
	}
	code, body := s.post(t, "/v1/acquire?name=a", `{}`)
	if f := parseError(t, body); code != http.StatusBadRequest || f.Details["field"] != "query parameter" {
		t.Errorf("a query with POST: got %d %+v, want 400", code, f)
	}
}

func TestBadPathMethodOrContentTypeIsRejected(t *testing.T) {
	s := serve(t, unusedCluster(t))
	for _, tt := range []struct {
		method, path, kind, body string
		status                   int
		field, allow             string
	}{
		{"GET", "/ui/missing", "", "", 404, "path", ""},
		{"GET", "/v1", "", "", 404, "path", ""},
		{"GET", "/v1/", "", "", 404, "path", ""},
		{"GET", "/v2/lease", "", "", 404, "path", ""},
		{"GET", "/v1/lease/a", "", "", 404, "path", ""},
		{"GET", "/v1/lease/", "", "", 404, "path", ""},
		{"GET", "/v1//lease", "", "", 404, "path", ""},
		{"GET", "/v1/../v1/lease", "", "", 404, "path", ""},
		{"GET", "/V1/lease", "", "", 404, "path", ""},
		{"GET", "/metrics", "", "", 404, "path", ""},
		{"GET", "/debug/pprof/", "", "", 404, "path", ""},
		{"POST", "/v1/nonsense", "application/json", "{}", 404, "path", ""},
		{"GET", "/v1/acquire", "", "", 405, "method", "POST"},
		{"GET", "/v1/checkpoint/put", "", "", 405, "method", "POST"},
		{"POST", "/v1/checkpoint", "application/json", "{}", 405, "method", "GET"},
		{"POST", "/v1/subscribe", "application/json", "{}", 405, "method", "GET"},
		{"POST", "/v1/publish", "text/plain", "{}", 415, "content-type", ""},
		{"GET", "/v1/checkpoint/", "", "", 404, "path", ""},
		{"PUT", "/v1/acquire", "application/json", "{}", 405, "method", "POST"},
		{"OPTIONS", "/v1/acquire", "", "", 405, "method", "POST"},
		{"POST", "/v1/lease?name=a", "application/json", "{}", 405, "method", "GET"},
		{"POST", "/v1/lease?name=a", "application/x-www-form-urlencoded", "", 405, "method", "GET"},
		{"DELETE", "/v1/lease?name=a", "", "", 405, "method", "GET"},
		{"POST", "/healthz", "application/json", "", 405, "method", "GET"},
		{"FOO", "/v1/lease?name=a", "", "", 405, "method", "GET"},
		{"POST", "/v1/acquire", "", "{}", 415, "content-type", ""},
		{"POST", "/v1/acquire", "text/plain", "{}", 415, "content-type", ""},
		{"POST", "/v1/acquire", "application/x-www-form-urlencoded", "name=a", 415, "content-type", ""},
		{"POST", "/v1/acquire", "multipart/form-data; boundary=x", "{}", 415, "content-type", ""},
		{"POST", "/v1/acquire", "application/jsonx", "{}", 415, "content-type", ""},
		{"POST", "/v1/acquire", "application/json, text/plain", "{}", 415, "content-type", ""},
		{"GET", "/v1/lease?name=a", "application/json", "{}", 400, "body", ""},
	} {
		r := s.request(t, tt.method, tt.path, tt.body)
		r.Header.Del("Content-Type")
		if tt.kind != "" {
			r.Header.Set("Content-Type", tt.kind)
		}
		resp, body := s.do(t, r)
		if f := parseError(t, body); resp.StatusCode != tt.status || f.Code != "INVALID" ||
			f.Details["field"] != tt.field || resp.Header.Get("Allow") != tt.allow {
			t.Errorf("%s %s as %s: got %d %+v, want %d for its %s", tt.method, tt.path, tt.kind, resp.StatusCode, f,
				tt.status, tt.field)
		}
	}
}

// sendRaw sends bytes and returns the first response's status and body.
func (s *testServer) sendRaw(t testing.TB, request string) (int, string) {
	t.Helper()
	conn, err := net.Dial("tcp", s.addr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := io.WriteString(conn, request); err != nil {
		t.Fatal(err)
	}
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		t.Fatalf("%.100q: %v", request, err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(b)
}

func TestLoopbackListenerChecksHostHeader(t *testing.T) {
	s := serve(t, &cluster{})
	for host, ok := range map[string]bool{
		"localhost": true, "LOCALHOST:7421": true, "127.0.0.1": true, "127.0.0.1:1": true, "127.8.7.6:7421": true,
		"[::1]": true, "[::1]:7421": true,
		"": false, "example.com": false, "example.com:7421": false, "localhost.example.com": false,
		"127.0.0.1.example.com": false, "10.0.0.1": false,
		"[::2]:80": false, "0.0.0.0": false, "localhost:80:80": false, "127.1": false, "xlocalhost": false,
	} {
		for _, path := range []string{"/v1/leases", "/healthz", "/nonsense"} {
			code, body := s.sendRaw(t, fmt.Sprintf("GET %s HTTP/1.1\r\nHost: %s\r\n\r\n", path, host))
			if (code != http.StatusForbidden) != ok {
				t.Errorf("%s at %q: got %d %s, want allowed: %v", path, host, code, body, ok)
			}
			if !ok {
				if f := parseError(t, body); f.Code != "INVALID" || f.Details["field"] != "host" {
					t.Errorf("%s at %q: got %+v, want INVALID for its host", path, host, f)
				}
			}
		}
	}
	if code, body := s.sendRaw(t,
		"GET http://example.com/v1/leases HTTP/1.1\r\nHost: localhost\r\n\r\n"); code != http.StatusForbidden {
		t.Errorf("another host in the request line: got %d %s, want 403", code, body)
	}
}

// publicListener pretends to have a non-loopback address.
type publicListener struct{ net.Listener }

func (publicListener) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 7421} }

func TestPublicListenerAcceptsAnyHost(t *testing.T) {
	s := serve(t, &cluster{}, func(cfg *gateway.Config) { cfg.Listener = publicListener{cfg.Listener} })
	if code, body := s.sendRaw(t,
		"GET /v1/leases HTTP/1.1\r\nHost: coordd.example.com\r\n\r\n"); code != http.StatusOK {
		t.Errorf("got %d %s, want 200", code, body)
	}
}

func TestMalformedHTTPIsRejected(t *testing.T) {
	t.Parallel()
	s := serve(t, unusedCluster(t))
	for request, want := range map[string]int{
		"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + strings.Repeat("x", 2*gateway.MaxHeader) + "\r\n\r\n": 431,
		"GET /" + strings.Repeat("x", 2*gateway.MaxHeader) + " HTTP/1.1\r\nHost: localhost\r\n\r\n":        431,
		"nonsense\r\n\r\n": 400,
		"GET / HTTP/1.1\r\nHost: localhost\r\n" +
			"Content-Length: x\r\n\r\n": 400,
		"POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n" +
			"Transfer-Encoding: x\r\n\r\n": 501,
		"POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nTransfer-Encoding: " +
			"chunked\r\n\r\nnonsense\r\n": 400,
		"OPTIONS * HTTP/1.1\r\nHost: " +
			"localhost\r\n\r\n": 404,
		// no Host header
		"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n": 403,
		"GET /healthz HTTP/2.0\r\nHost: " +
			"localhost\r\n\r\n": 505,
	} {
		if code, body := s.sendRaw(t, request); code != want {
			t.Errorf("%.60q: got %d %s, want %d", request, code, body, want)
		}
	}
}
