package httpguard_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/coordd/coordd/tokens/guard/http"
)

func serveVersion(t testing.TB, version int, h http.Handler) *server {
	if version == 1 {
		return serve(t, h)
	}
	s := &server{httptest.NewUnstartedServer(h), t}
	s.EnableHTTP2 = true
	s.StartTLS()
	t.Cleanup(s.Close)
	return s
}

func TestHandlerCanStream(t *testing.T) {
	for _, version := range []int{1, 2} {
		for _, options := range [][]httpguard.Option{nil, {httpguard.Drain()}} {
			proceed := make(chan struct{})
			s := serveVersion(t, version,
				httpguard.New(fixed(), httpguard.InMemory(),
					options...)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					if r.ProtoMajor != version {
						t.Errorf("got HTTP/%d, want %d", r.ProtoMajor, version)
					}
					if _, ok := w.(http.Flusher); !ok {
						t.Error("the writer does not implement http.Flusher")
					}
					c := http.NewResponseController(w)
					if err := c.SetWriteDeadline(time.Time{}); err != nil {
						t.Error(err)
					}
					if err := c.EnableFullDuplex(); err != nil && version == 1 {
						t.Error(err)
					}
					io.WriteString(w, "first\n")
					if err := c.Flush(); err != nil {
						t.Error(err)
					}
					<-proceed
					io.WriteString(w, "second\n")
				})))
			resp, err := s.Client().Do(request(t, "POST", s.URL, http.Header{httpguard.HeaderToken: {"5"}}))
			if err != nil {
				t.Fatal(err)
			}
			lines := bufio.NewReader(resp.Body)
			first, err := lines.ReadString('\n')
			if first != "first\n" {
				t.Errorf("got %q, %v", first, err)
			}
			close(proceed)
			if second, err := lines.ReadString('\n'); second != "second\n" {
				t.Errorf("got %q, %v", second, err)
			}
			resp.Body.Close()
		}
	}
}

func TestHandlerCanHijack(t *testing.T) {
	for _, options := range [][]httpguard.Option{nil, {httpguard.Drain()}} {
		s := serve(t,
			httpguard.New(fixed(), httpguard.InMemory(),
				options...)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				conn, rw, err := http.NewResponseController(w).Hijack()
				if err != nil {
					t.Error(err)
					return
				}
				defer conn.Close()
				fmt.Fprint(rw, "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
				rw.Flush()
				line, _ := rw.ReadString('\n')
				fmt.Fprint(rw, line)
				rw.Flush()
			})))
		conn, err := net.Dial("tcp", s.Listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprint(conn,
			"POST / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: echo\r\nFencing-Token: 5\r\n\r\n")
		r := bufio.NewReader(conn)
		resp, err := http.ReadResponse(r, nil)
		if err != nil || resp.StatusCode != 101 {
			t.Fatalf("got %v, %v", resp, err)
		}
		fmt.Fprint(conn, "hello\n")
		if line, err := r.ReadString('\n'); line != "hello\n" {
			t.Errorf("got %q, %v", line, err)
		}
		conn.Close()
	}
}

func TestMiddlewareWorksOverHTTP2(t *testing.T) {
	s := serveVersion(t, 2, httpguard.New(fixed(), httpguard.InMemory(), httpguard.Drain())(ok))
	if got := s.put("6"); got.status != 200 {
		t.Errorf("6: got %d %s", got.status, got.body)
	}
	wantStale(t, "5", s.put("5"), 5, 6)
	if got := s.put("6", "6"); got.status != 400 {
		t.Errorf("two headers: got %d %s", got.status, got.body)
	}
	if got := s.put(); got.status != 428 {
		t.Errorf("none: got %d %s", got.status, got.body)
	}
}
