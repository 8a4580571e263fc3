package httpguard

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// Scope returns the name of the lease that guards a request's resource. It must not rely on the
// client's Fencing-Scope. An error that matches guard.ErrInvalid is sent to the client with status
// 400. Any other error results in 503.
type Scope func(*http.Request) (string, error)

// FixedScope returns the Scope of a service with one lease.
func FixedScope(name string) Scope {
	return func(*http.Request) (string, error) { return name, nil }
}

// Option configures the middleware.
type Option func(*middleware)

// AllMethods guards every request. By default GET, HEAD, OPTIONS and TRACE (RFC 9110, section
// 9.2.1) pass unchecked, with no token in their context.
func AllMethods() Option { return func(m *middleware) { m.allMethods = true } }

// Key names the document that holds the fence if the State uses per-document guards. Do not store
// anything else in it.
func Key(key string) Option { return func(m *middleware) { m.keys = []string{key} } }

// StateTimeout limits how long a token check may take (default 5s).
func StateTimeout(d time.Duration) Option { return func(m *middleware) { m.timeout = d } }

// OnReject calls f before each rejection is written. The error is a *guard.StaleError, a *Problem,
// or an error from the State or Scope. f must be safe for concurrent use.
func OnReject(f func(*http.Request, error)) Option { return func(m *middleware) { m.onReject = f } }

// Drain makes a request cancel those with older tokens and wait for them before its handler starts.
// It covers the handlers wrapped by one call to New. Cancellation precedes the token check, so a
// request that is then rejected also cancels older ones.
//
// The cancellation cause is a *guard.StaleError, which blocked reads and closes of the body also
// return. If an older handler keeps running until the new request's context ends, the new request
// fails with TypeDraining. Drain does not interrupt response writes, so set the server's
// WriteTimeout and ReadTimeout. It does not wait for work that outlives a handler, such as a
// hijacked connection.
func Drain() Option {
	return func(m *middleware) { m.drain = &drain{scopes: map[string]map[*entry]struct{}{}} }
}

type middleware struct {
	scope      Scope
	state      State
	allMethods bool
	keys       []string
	timeout    time.Duration
	onReject   func(*http.Request, error)
	drain      *drain // nil without Drain
}

// New returns a middleware that can wrap several handlers. Handlers get the original ResponseWriter
// and can read the fence with guard.From. New panics if scope or state is nil.
func New(scope Scope, state State, opts ...Option) func(http.Handler) http.Handler {
	if scope == nil || state == nil {
		panic("httpguard: New requires a non-nil Scope and State")
	}
	m := &middleware{scope: scope, state: state, timeout: 5 * time.Second, onReject: func(*http.Request, error) {}}
	for _, o := range opts {
		o(m)
	}
	return func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { m.serve(w, r, next) })
	}
}

func (m *middleware) serve(w http.ResponseWriter, r *http.Request, next http.Handler) {
	if !m.allMethods && isSafe(r.Method) {
		next.ServeHTTP(w, r)
		return
	}

	f, err := m.fence(r)
	if err != nil {
		m.reject(w, r, f, err)
		return
	}

	ctx := guard.With(r.Context(), f)
	if m.drain == nil {
		if err := m.verifyToken(ctx, f); err != nil {
			m.reject(w, r, f, err)
			return
		}
		next.ServeHTTP(w, r.WithContext(ctx))
		return
	}

	m.serveDraining(w, r.WithContext(ctx), f, next)
}

// serveDraining registers the request before checking its token. A newer request therefore either
// finds it, or has already raised the fence so that the check fails.
func (m *middleware) serveDraining(w http.ResponseWriter, r *http.Request, f guard.Fence, next http.Handler) {
	ctx, e := m.drain.register(r.Context(), f)
	defer m.drain.unregister(f.Scope, e)
	m.drain.cancelOlder(f) // the claim may wait for the older requests' transactions
	err := m.verifyToken(ctx, f)
	if err == nil {
		err = m.drain.supersede(ctx, f)
	}
	if stale := superseded(ctx); stale != nil {
		err = stale
	}
	if err != nil {
		m.reject(w, r, f, err)
		return
	}

	r, b := withBody(ctx, w, r)
	next.ServeHTTP(w, r)
	if b.connBroken.Load() && r.ProtoMajor == 1 {
		panic(http.ErrAbortHandler)
	}
}

// fence returns the request's scope and token. On error, f has the parts that are known.
func (m *middleware) fence(r *http.Request) (f guard.Fence, err error) {
	if f.Scope, err = m.scope(r); err != nil {
		return f, fmt.Errorf("determine the request's lease: %w", err)
	}
	if f.Scope == "" {
		return f, errors.New("determine the request's lease: Scope returned an empty name")
	}
	if f.Token, err = parseToken(r.Header.Values(HeaderToken)); err != nil {
		return f, err
	}
	return f, checkScope(r.Header.Values(HeaderScope), f.Scope)
}

// verifyToken claims the fence and checks that it equals f's token.
func (m *middleware) verifyToken(ctx context.Context, f guard.Fence) error {
	ctx, cancel := context.WithTimeoutCause(ctx, m.timeout, fmt.Errorf("token check for lease %q timed out after %v",
		f.Scope, m.timeout))
	defer cancel()
	g := m.state(f.Scope)
	if g == nil {
		return fmt.Errorf("no guard for lease %q", f.Scope)
	}

	err := g.Claim(ctx, m.keys...)
	var current tokens.Token
	if err == nil {
		// Claim may have used its cache while another replica raised the fence, so read the store.
		// Reading before the claim would miss a newer holder that arrives in between.
		current, err = g.HighestToken(ctx, m.keys...)
	}

	switch {
	case err != nil && ctx.Err() != nil:
		return fmt.Errorf("%w: %w", context.Cause(ctx), err)
	case err != nil:
		return err
	case current > f.Token:
		return &guard.StaleError{Scope: f.Scope, Offered: f.Token, Seen: current}
	case current < f.Token:
		return &guard.FenceLostError{Scope: f.Scope, Claimed: f.Token, Found: current}
	}
	return nil
}

func (m *middleware) reject(w http.ResponseWriter, r *http.Request, f guard.Fence, err error) {
	m.onReject(r, err)
	problemOf(f, err).write(w)
}

// isSafe reports whether method is read-only according to RFC 9110.
func isSafe(method string) bool {
	return slices.Contains([]string{http.MethodGet, http.MethodHead, http.MethodOptions, http.MethodTrace}, method)
}
