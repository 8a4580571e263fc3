package httpguard

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/url"
	"strings"

	"github.com/coordd/coordd/tokens/guard"
)

// Origins has, for each origin that is guarded ("scheme://host" or "scheme://host:port"), the
// lease's name.
type Origins map[string]string

// Transport is the caller's side: an http.RoundTripper that adds the fence of the request's
// context, token and scope. It is safe for concurrent use.
type Transport struct {
	base   http.RoundTripper
	scopes Origins
	fault  error
}

// NewTransport returns a Transport over base (nil: http.DefaultTransport). It adds the fence
// for the origins named only, also where a redirect leads to one of them. It leaves a
// Fencing-Token that is there, but takes away one that redirects would carry from an origin
// of another lease, or to or from one that is not named: so let one Transport name all. It
// repeats nothing. A request without a fence of the origin's scope in its context is sent
// as it is.
//
// What is no origin is a *guard.InvalidError, which every RoundTrip returns.
func NewTransport(base http.RoundTripper, origins Origins) *Transport {
	if base == nil {
		base = http.DefaultTransport
	}
	t := &Transport{base: base, scopes: Origins{}}
	for o, scope := range origins {
		u, err := url.Parse(o)
		if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" || *u != (url.URL{Scheme: u.Scheme, Host: u.Host}) {
			t.fault = &guard.InvalidError{Field: "origin", Value: clip(o), Want: "http://host:port or https://host:port, and nothing else"}
			continue
		}
		if before, ok := t.scopes[originOf(u)]; ok && before != scope {
			t.fault = &guard.InvalidError{Field: "origin", Value: clip(o), Want: "one scope for an origin"}
		}
		t.scopes[originOf(u)] = scope
	}
	return t
}

// RoundTrip implements http.RoundTripper.
func (t *Transport) RoundTrip(r *http.Request) (*http.Response, error) {
	if t.fault != nil {
		return nil, refuse(r, t.fault)
	}
	scope, named := t.scopes[originOf(r.URL)]
	has := len(r.Header.Values(HeaderToken)) > 0
	if has && t.strayed(r) {
		r = r.Clone(r.Context())
		r.Header.Del(HeaderToken)
		r.Header.Del(HeaderScope)
		has = false
	}
	if named && !has {
		f, err := fenceOf(r.Context(), scope)
		if err != nil {
			return nil, refuse(r, err)
		}
		if f.Token != 0 {
			r = r.Clone(r.Context())
			SetHeader(r.Header, f)
		}
	}
	return t.base.RoundTrip(r)
}

// strayed reports whether redirects have led r away from origins of one scope. All of them
// count: an http.Client copies the headers of its first request into each later one.
func (t *Transport) strayed(r *http.Request) bool {
	here, named := t.scopes[originOf(r.URL)]
	for r.Response != nil {
		if r = r.Response.Request; r == nil {
			return true // the base does not say where from
		}
		if scope, ok := t.scopes[originOf(r.URL)]; !ok || !named || scope != here {
			return true
		}
	}
	return false
}

// fenceOf is the zero Fence where ctx has none of the scope.
func fenceOf(ctx context.Context, scope string) (guard.Fence, error) {
	f, err := guard.From(ctx, scope)
	var none *guard.NoTokenError
	if errors.As(err, &none) && none.Invalid == 0 {
		return guard.Fence{}, nil
	}
	return f, err
}

// refuse closes the body of a request that is not sent, as a RoundTripper has to.
func refuse(r *http.Request, err error) error {
	if r.Body != nil {
		r.Body.Close()
	}
	return err
}

// CloseIdleConnections is what http.Client's of the same name calls.
func (t *Transport) CloseIdleConnections() {
	if c, ok := t.base.(interface{ CloseIdleConnections() }); ok {
		c.CloseIdleConnections()
	}
}

var defaultPorts = map[string]string{"http": "80", "https": "443"}

func originOf(u *url.URL) string {
	scheme, port := strings.ToLower(u.Scheme), u.Port()
	if port == "" {
		port = defaultPorts[scheme]
	}
	return scheme + "://" + net.JoinHostPort(strings.ToLower(u.Hostname()), port)
}
