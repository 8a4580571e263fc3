package httpguard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"

	"github.com/coordd/coordd/tokens/guard"
)

// Origins maps each guarded origin ("scheme://host" or "scheme://host:port") to its lease name.
type Origins map[string]string

// Transport is an http.RoundTripper that adds the fencing headers from the request's context. It is
// safe for concurrent use.
type Transport struct {
	base   http.RoundTripper
	scopes Origins
	err    error
}

// NewTransport wraps base, or http.DefaultTransport if base is nil. It adds the headers to requests
// for the listed origins, unless Fencing-Token is already set or the context has no token for the
// origin's lease. It never retries.
//
// If a redirect chain includes an unlisted origin or one with another lease, the original headers
// are removed, so list all origins in one Transport. If an origin is malformed, every RoundTrip
// returns a *guard.InvalidError.
func NewTransport(base http.RoundTripper, origins Origins) *Transport {
	if base == nil {
		base = http.DefaultTransport
	}

	t := &Transport{base: base, scopes: Origins{}}
	for o, scope := range origins {
		u, err := url.Parse(o)
		if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" ||
			*u != (url.URL{Scheme: u.Scheme, Host: u.Host}) {
			t.err = guard.Invalidf("origin", fmt.Sprintf("%.40s", o), "http://host[:port] or https://host[:port]")
			continue
		}
		if before, ok := t.scopes[originOf(u)]; ok && before != scope {
			t.err = guard.Invalidf("origin", fmt.Sprintf("%.40s", o), "one scope per origin")
		}
		t.scopes[originOf(u)] = scope
	}
	return t
}

// RoundTrip implements http.RoundTripper.
func (t *Transport) RoundTrip(r *http.Request) (*http.Response, error) {
	if t.err != nil {
		return nil, abort(r, t.err)
	}

	scope, listed := t.scopes[originOf(r.URL)]
	has := len(r.Header.Values(HeaderToken)) > 0
	if has && t.crossedScopes(r) {
		r = r.Clone(r.Context())
		r.Header.Del(HeaderToken)
		r.Header.Del(HeaderScope)
		has = false
	}
	if listed && !has {
		f, err := fenceOf(r.Context(), scope)
		if err != nil {
			return nil, abort(r, err)
		}
		if f.Token != 0 {
			r = r.Clone(r.Context())
			SetHeader(r.Header, f)
		}
	}
	return t.base.RoundTrip(r)
}

// crossedScopes reports whether r's redirect chain left the origins of one scope. It checks the
// whole chain, because http.Client copies the first request's headers into every redirect.
func (t *Transport) crossedScopes(r *http.Request) bool {
	here, listed := t.scopes[originOf(r.URL)]
	for r.Response != nil {
		r = r.Response.Request
		if r == nil {
			return true // the source of the redirect is unknown
		}
		if scope, ok := t.scopes[originOf(r.URL)]; !ok || !listed || scope != here {
			return true
		}
	}
	return false
}

// fenceOf returns the fence for scope, or the zero Fence if ctx has none.
func fenceOf(ctx context.Context, scope string) (guard.Fence, error) {
	f, err := guard.From(ctx, scope)
	if noToken, ok := errors.AsType[*guard.NoTokenError](err); ok && noToken.Invalid == 0 {
		return guard.Fence{}, nil
	}
	return f, err
}

// abort closes the body of an unsent request, as a RoundTripper must.
func abort(r *http.Request, err error) error {
	if r.Body != nil {
		r.Body.Close()
	}
	return err
}

// CloseIdleConnections forwards the call to the underlying transport.
func (t *Transport) CloseIdleConnections() {
	if c, ok := t.base.(interface{ CloseIdleConnections() }); ok {
		c.CloseIdleConnections()
	}
}

var defaultPorts = map[string]string{"http": "80", "https": "443"}

func originOf(u *url.URL) string {
	scheme := strings.ToLower(u.Scheme)
	port := cmp.Or(u.Port(), defaultPorts[scheme])
	return scheme + "://" + net.JoinHostPort(strings.ToLower(u.Hostname()), port)
}
