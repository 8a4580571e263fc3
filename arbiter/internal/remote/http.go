package remote

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"sync/atomic"

	"github.com/coordd/coordd/internal/hostaddr"
)

// maxIdleConns exceeds a node's requests in flight, so that only its first burst needs handshakes.
const maxIdleConns = 100

// ParseEndpoint validates a URL that overrides a service's address. Errors do not quote it.
func ParseEndpoint(endpoint string) (*url.URL, error) {
	u, err := url.Parse(endpoint)
	if err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" || u.User != nil || u.RawQuery != "" {
		return nil, errors.New("want a URL such as http://127.0.0.1:8000, without credentials")
	}
	return u, nil
}

// Transport returns a copy of base, with its proxy and certificates, restricted to HTTP/1.1. A try
// that times out then closes its connection. HTTP/2 streams would keep sharing a dead one.
func Transport(base *http.Transport) *http.Transport {
	t := base.Clone()
	t.DialContext = hostaddr.Dialer(&net.Dialer{Timeout: ConnectTimeout})
	t.TLSHandshakeTimeout = ConnectTimeout
	t.MaxIdleConns = maxIdleConns
	t.MaxIdleConnsPerHost = maxIdleConns
	t.Protocols = new(http.Protocols)
	t.Protocols.SetHTTP1(true)
	if t.TLSClientConfig != nil {
		t.TLSClientConfig.NextProtos = []string{"http/1.1"} // the cloned TLS config still offers HTTP/2
	}
	return t
}

// Pool is an HTTP transport whose connections can all be replaced. It is safe for concurrent use.
type Pool struct {
	current atomic.Pointer[http.Transport]
}

// NewPool returns a pool with the settings of Transport(base).
func NewPool(base *http.Transport) *Pool {
	p := new(Pool)
	p.current.Store(Transport(base))
	return p
}

// RoundTrip implements http.RoundTripper.
func (p *Pool) RoundTrip(r *http.Request) (*http.Response, error) {
	return p.current.Load().RoundTrip(r)
}

// CloseIdleConnections also keeps the busy connections from being reused, unlike that of http.Transport.
func (p *Pool) CloseIdleConnections() {
	p.current.Swap(p.current.Load().Clone()).CloseIdleConnections()
}

// Client returns a client that follows no redirect, which would send a signed request elsewhere.
func Client(rt http.RoundTripper) *http.Client {
	return &http.Client{
		Transport:     rt,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}

// Trace returns a context for an HTTP request, and a function that reports whether the request got
// a connection and so may have been sent.
func Trace(ctx context.Context) (_ context.Context, sent func() bool) {
	var connected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }}
	return httptrace.WithClientTrace(ctx, trace), connected.Load
}
