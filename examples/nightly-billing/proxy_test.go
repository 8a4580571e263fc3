package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"
)

// gate can block one request on its way to a store.
type gate struct {
	arrived  chan struct{} // closed when a request is blocked
	released chan struct{} // closed to unblock it

	mu     sync.Mutex // guards the fields below
	holds  bool       // block the next request that contains marker
	marker string
	opened bool // released is closed
}

func newGate() *gate { return &gate{arrived: make(chan struct{}), released: make(chan struct{})} }

// hold blocks the next request that contains marker. Call it at most once.
func (g *gate) hold(marker string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.holds, g.marker = true, marker
}

// pass blocks if sent is the request to hold.
func (g *gate) pass(sent []byte) {
	g.mu.Lock()
	holds := g.holds && bytes.Contains(sent, []byte(g.marker))
	g.holds = g.holds && !holds
	g.mu.Unlock()
	if holds {
		close(g.arrived)
		<-g.released
	}
}

// await waits until a request is blocked.
func (g *gate) await(ctx context.Context) error {
	select {
	case <-g.arrived:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("waiting for the request to hold: %w", context.Cause(ctx))
	}
}

func (g *gate) release() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.opened {
		close(g.released)
	}
	g.opened = true
}

// tcp starts a TCP proxy to the given address that sends requests through the gate.
func (g *gate) tcp(t *testing.T, to string) (address string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var (
		all   sync.WaitGroup
		mu    sync.Mutex // guards conns
		conns []net.Conn
	)
	pipe := func(from, to net.Conn, pass func([]byte)) {
		defer to.Close()
		for buf := make([]byte, 1<<16); ; {
			n, err := from.Read(buf)
			if err != nil {
				return
			}
			pass(buf[:n])
			if _, err := to.Write(buf[:n]); err != nil {
				return
			}
		}
	}
	all.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			store, err := net.Dial("tcp", to)
			if err != nil {
				client.Close()
				continue
			}
			mu.Lock()
			conns = append(conns, client, store)
			mu.Unlock()
			all.Go(func() { pipe(client, store, g.pass) })
			all.Go(func() { pipe(store, client, func([]byte) {}) })
		}
	})
	t.Cleanup(func() {
		l.Close()
		g.release()
		mu.Lock()
		for _, c := range conns {
			c.Close()
		}
		mu.Unlock()
		all.Wait()
	})
	return l.Addr().String()
}

// proxy is an HTTP proxy that records a store's responses.
type proxy struct {
	*gate
	url string // includes the store's path

	mu        sync.Mutex // guards the fields below
	to        string     // the store's URL without its path
	responses []string
}

// newProxy starts a proxy to a URL. writes selects the requests that are gated and recorded.
func newProxy(t *testing.T, to string, writes func(*http.Request) bool) *proxy {
	u, err := url.Parse(to)
	if err != nil {
		t.Fatal(err)
	}
	p := &proxy{gate: newGate(), to: "http://" + u.Host}
	transport := &http.Transport{DisableKeepAlives: true} // the store may restart
	s := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return // the worker disconnected
		}
		isWrite := writes(r)
		if isWrite {
			p.pass(body)
		}
		status, header, response, err := p.forward(transport, r, body)
		if err != nil {
			http.Error(rw, err.Error(), http.StatusBadGateway)
			return
		}
		if isWrite {
			p.mu.Lock()
			p.responses = append(p.responses, fmt.Sprintf("%d %s", status, response))
			p.mu.Unlock()
		}
		for name, values := range header {
			rw.Header()[name] = values
		}
		rw.Header().Del("Content-Length") // forward may have changed the body
		rw.WriteHeader(status)
		io.WriteString(rw, response)
	}))
	t.Cleanup(func() {
		p.release()
		s.CloseClientConnections()
		s.Close()
	})
	p.url = s.URL + u.Path // the path is part of the request signature
	return p
}

// forward sends a request to the store and replaces the store's address in the response.
func (p *proxy) forward(transport http.RoundTripper, r *http.Request, body []byte) (status int, header http.Header, response string, err error) {
	p.mu.Lock()
	to := p.to
	p.mu.Unlock()
	// The request must reach the store even if the worker has disconnected.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(r.Context()), time.Minute)
	defer cancel()
	sent, err := http.NewRequestWithContext(ctx, r.Method, to+r.URL.RequestURI(), bytes.NewReader(body))
	if err != nil {
		return 0, nil, "", err
	}
	sent.Header = r.Header.Clone()
	sent.Header.Del("Accept-Encoding")
	sent.ContentLength = int64(len(body))
	resp, err := transport.RoundTrip(sent)
	if err != nil {
		return 0, nil, "", err
	}
	defer resp.Body.Close()
	content, err := io.ReadAll(resp.Body)
	hosts := strings.NewReplacer(strings.TrimPrefix(to, "http://"), r.Host)
	return resp.StatusCode, resp.Header, hosts.Replace(string(content)), err
}

func (p *proxy) setTarget(to string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.to = to
}

func (p *proxy) recorded() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return append([]string(nil), p.responses...)
}
