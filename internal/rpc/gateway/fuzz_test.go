package gateway_test

import (
	"bufio"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"unicode/utf8"
)

// FuzzPort checks that the gateway survives arbitrary bytes.
func FuzzPort(f *testing.F) {
	for _, seed := range []string{
		"", "G", "GET / HTTP/1.1\r\n\r\n", "GET /v1/leases HTTP/1.1\r\nHost: localhost\r\n\r\n",
		"GET /v1/watch HTTP/1.1\r\nHost: localhost\r\n\r\n",
		"GET /v1/subscribe?topic=a HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\nLast-Event-ID: " +
			"1.AA\r\n\r\n",
		"POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 20\r\n\r\n" +
			"{\"name\":\"a\"}",
		"POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nTransfer-Encoding: " +
			"chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n",
		"GET /v1/leases HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n",
		"GET /v1/leases HTTP/1.0\r\nHost: localhost\r\n\r\n",
		"GET /readyz HTTP/1.1\r\nHost: [::1\r\n\r\nGET /healthz HTTP/1.1\r\nHost: localhost\r\nTE: trailers\r\n\r\n",
		"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "\x16\x03\x01\x00\x05hello",
	} {
		f.Add([]byte(seed))
	}
	s := serve(f, &cluster{})
	f.Fuzz(func(t *testing.T, b []byte) {
		conn, err := net.Dial("tcp", s.addr)
		if err != nil {
			t.Fatal(err)
		}
		conn.Write(b)
		conn.Close()
		if code, body := s.get(t, "/healthz"); code != http.StatusOK {
			t.Fatalf("afterwards: got %d %s", code, body)
		}
	})
}

// FuzzRequest checks that every request gets valid JSON or a well-formed error.
func FuzzRequest(f *testing.F) {
	for _, call := range everyCall {
		method, path, _ := strings.Cut(call, " ")
		path, query, _ := strings.Cut(path, "?")
		method = strings.Replace(method, "EVENTS", "GET", 1)
		f.Add(method, path, query,
			"application/json", []byte(
				`{"name":"a","ttl_ms":15000,"token":"1","owner":{"label":"b"},"attributes":"eA=="}`,
			))
	}
	f.Add("POST", "/v1/acquire", "", "application/json; charset=utf-8", []byte(`{"name":"\ud83d\udd12"}`))
	f.Add("GET", "/v1/leases", "limit=10&prefix=%2F&after=%ff", "", []byte(nil))
	f.Add("GET", "/readyz", "", "", []byte(nil))
	f.Add("POST",
		"/v1/checkpoint/put", "", "application/json", []byte(`{"lease":"a","key":"k","token":"1","writer":"`+session+
			`","n":"1","data":"AAH/","context":"1.AA","confirm":"CONFIRMATION_ALL","delete":false}`))
	f.Add("POST", "/v1/checkpoint/resolve", "", "application/json", []byte(`{"lease":"a","key":"k","drop":["a:1"]}`))
	f.Add("POST", "/v1/publish", "", "application/json",
		[]byte(`{"topic":"stock","payload":"AAH/","after":"1.AA","publisher":"`+session+`","count":"3"}`))
	f.Add("GET", "/v1/subscribe", "topic=stock&from=1.AA&follow=true", "", []byte(nil))
	f.Add("HEAD", "/v1/openapi.json", "", "text/plain", []byte("x"))
	c := failing(func() error { return nil })
	c.acquire, c.renew, c.putCheckpoint, c.publish = nil, nil, nil, nil // let some calls succeed
	s := serve(f, c)
	f.Fuzz(func(t *testing.T, method, path, query, kind string, body []byte) {
		if strings.ContainsAny(method+path, " \r\n\t") || !utf8.ValidString(method+path) || method == "CONNECT" {
			return // would change the request line
		}
		r := httptest.NewRequest(http.MethodGet, "http://"+s.addr,
			strings.NewReader(string(body))).WithContext(t.Context())
		r.RequestURI, r.Method, r.URL.Path, r.URL.RawQuery = "", method, "/"+strings.TrimPrefix(path, "/"), query
		r.ContentLength = int64(len(body))
		r.Header.Set("Content-Type", kind)
		if len(query)%2 == 1 {
			r.Header.Set("Accept", "text/event-stream")
			r.Header.Set("Last-Event-ID", strings.Map(func(c rune) rune { return max(c, ' ') }, query))
		}
		resp, err := s.client.Do(r)
		if err != nil {
			return // the client rejected it
		}
		defer resp.Body.Close()
		reply, err := io.ReadAll(resp.Body)
		if err != nil {
			t.Fatalf("response truncated after %q: %v", reply, err)
		}
		switch {
		// rejected by net/http
		case resp.Header.Get("Content-Type") == "text/plain; charset=utf-8" && resp.StatusCode == http.StatusBadRequest:
		case method == http.MethodHead:
		case resp.StatusCode != http.StatusOK:
			parseError(t, string(reply))
		default:
			for lines := bufio.NewScanner(strings.NewReader(string(reply))); lines.Scan() &&
				path != "/v1/openapi.json"; {
				if !json.Valid(lines.Bytes()) {
					t.Errorf("got the line %q, want JSON", lines.Bytes())
				}
			}
		}
		if strings.Contains(s.log.String(), "panic") {
			t.Fatalf("a panic: %s", s.log)
		}
	})
}
