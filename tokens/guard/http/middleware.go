package httpguard

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// Scope tells the name of the lease that guards what a request is about. It comes from the
// server's own knowledge of its resources; the caller's Fencing-Scope is only compared with it.
// An error that matches guard.ErrInvalid says that the request names nothing that has a
// lease, and is told to the caller (400); any other that the name is not known now (503).
type Scope func(*http.Request) (string, error)

// FixedScope is the Scope of a service with one lease.
func FixedScope(name string) Scope {
	return func(*http.Request) (string, error) { return name, nil }
}

// Option changes what New returns.
type Option func(*middleware)

// AllMethods has every request guarded. By default those of safe methods (GET, HEAD,
// OPTIONS, TRACE; RFC 9110, section 9.2.1) pass as they are, with no token in the context.
func AllMethods() Option { return func(m *middleware) { m.all = true } }

// Key names the document that keeps the fence, where each document of the state's guard has
// a token of its own. Nothing else is to be kept in it.
func Key(key string) Option { return func(m *middleware) { m.keys = []string{key} } }

// StateTimeout bounds how long the state may take to answer; default 5 s.
func StateTimeout(d time.Duration) Option { return func(m *middleware) { m.timeout = d } }

// OnReject is told each refusal, with its cause: a *guard.StaleError, a *Problem, or what the
// state or the Scope returned, which the caller is not told. It is called before the
// answer is written, by many goroutines at the same time.
func OnReject(f func(*http.Request, error)) Option { return func(m *middleware) { m.refused = f } }

// Drain has the requests of a newer token wait, before their handlers start, for those of
// older tokens in this process, whose contexts they end with a *guard.StaleError as the
// cause. A body that is being read or closed then returns that error too, so that a caller
// who stopped in the middle of it delays nobody; a handler that heeds neither is waited for,
// until the newer request's own context ends (503, TypeDraining). A Write is not ended: it
// waits for a caller that takes no long answer, and the first one may wait for the rest of
// a body that was not read. Set WriteTimeout and ReadTimeout of http.Server. It covers the
// handlers that one result of New wraps; what a handler leaves behind when it returns, a
// hijacked connection too, is not waited for. The contexts are ended before the state is
// asked, so also by a request that is then refused.
func Drain() Option {
	return func(m *middleware) { m.drain = &drain{scopes: map[string]map[*entry]struct{}{}} }
}

type middleware struct {
	scope   Scope
	state   State
	all     bool
	keys    []string
	timeout time.Duration
	refused func(*http.Request, error)
	drain   *drain // nil: none
}

// New returns a middleware, which may wrap several handlers. It wraps no
// ResponseWriter: whatever the server's can do, handlers can. A handler finds the fence
// in its request's context (guard.From). It panics without a scope or a state.
func New(scope Scope, state State, opts ...Option) func(http.Handler) http.Handler {
	if scope == nil || state == nil {
		panic("httpguard: New needs a scope and a state: that of a guard which all replicas share, or InMemory()")
	}
	m := &middleware{scope: scope, state: state, timeout: 5 * time.Second, refused: func(*http.Request, error) {}}
	for _, o := range opts {
		o(m)
	}
	return func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { m.serve(w, r, next) })
	}
}

func (m *middleware) serve(w http.ResponseWriter, r *http.Request, next http.Handler) {
	if !m.all && safe(r.Method) {
		next.ServeHTTP(w, r)
		return
	}
	f, err := m.fence(r)
	if err != nil {
		m.refuse(w, r, f, err)
		return
	}
	ctx := guard.With(r.Context(), f)
	if m.drain == nil {
		if err := m.admit(ctx, f); err != nil {
			m.refuse(w, r, f, err)
			return
		}
		next.ServeHTTP(w, r.WithContext(ctx))
		return
	}
	m.serveDraining(w, r.WithContext(ctx), f, next)
}

// serveDraining enters the request before it is admitted: one that is entered later than a
// newer one looked around asks the state later than that, and is refused.
func (m *middleware) serveDraining(w http.ResponseWriter, r *http.Request, f guard.Fence, next http.Handler) {
	ctx, e := m.drain.enter(r.Context(), f)
	defer m.drain.leave(f.Scope, e)
	m.drain.end(f) // a claim may wait for their transactions
	err := m.admit(ctx, f)
	if err == nil {
		err = m.drain.supersede(ctx, f)
	}
	if stale := superseded(ctx); stale != nil {
		err = stale
	}
	if err != nil {
		m.refuse(w, r, f, err)
		return
	}
	r, b := withBody(ctx, w, r)
	next.ServeHTTP(w, r)
	if b.spoilt.Load() && r.ProtoMajor == 1 {
		panic(http.ErrAbortHandler)
	}
}

// fence reads what a request shows. With an error the fence has what is known of it.
func (m *middleware) fence(r *http.Request) (f guard.Fence, err error) {
	if f.Scope, err = m.scope(r); err != nil {
		return f, fmt.Errorf("the lease of the request: %w", err)
	}
	if f.Scope == "" {
		return f, errors.New("the lease of the request: the Scope has returned no name")
	}
	if f.Token, err = parseToken(r.Header.Values(HeaderToken)); err != nil {
		return f, err
	}
	return f, checkScope(r.Header.Values(HeaderScope), f.Scope)
}

// admit raises the state's fence to f, and sees that it is there.
func (m *middleware) admit(ctx context.Context, f guard.Fence) error {
	ctx, cancel := context.WithTimeoutCause(ctx, m.timeout, fmt.Errorf("the state of %q has not answered for %v", f.Scope, m.timeout))
	defer cancel()
	g := m.state(f.Scope)
	if g == nil {
		return fmt.Errorf("there is no state of %q", f.Scope)
	}
	err := g.Claim(ctx, m.keys...)
	var now tokens.Token
	if err == nil {
		// The claim may have been remembered in this process: what the fence is now only the
		// store knows. Before the claim this would prove nothing.
		now, err = g.HighestToken(ctx, m.keys...)
	}
	switch {
	case err != nil && ctx.Err() != nil:
		return fmt.Errorf("%w: %w", context.Cause(ctx), err)
	case err != nil:
		return err
	case now > f.Token:
		return &guard.StaleError{Scope: f.Scope, Offered: f.Token, Seen: now}
	case now < f.Token:
		return &guard.FenceLostError{Scope: f.Scope, Claimed: f.Token, Found: now}
	}
	return nil
}

func (m *middleware) refuse(w http.ResponseWriter, r *http.Request, f guard.Fence, err error) {
	m.refused(r, err)
	problemOf(f, err).write(w)
}

// safe reports whether a method is defined to change nothing.
func safe(method string) bool {
	switch method {
	case http.MethodGet, http.MethodHead, http.MethodOptions, http.MethodTrace:
		return true
	}
	return false
}
