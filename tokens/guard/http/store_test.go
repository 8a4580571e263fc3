package httpguard_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
	"github.com/coordd/coordd/tokens/guard/items"
)

const scope = "nightly-billing"

var errDown = errors.New("the store is down")

// store is a fence and items that all replicas share.
type store struct {
	mu    sync.Mutex // guards the fields below
	fence tokens.Token
	items map[string]items.Item
	down  bool
}

// replica returns a guard with its own cache, as in a separate process.
func (s *store) replica() *items.Documents {
	return items.New(items.Config{Scope: scope, Store: s, Fence: s})
}

func (s *store) locked(f func()) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.down {
		return errDown
	}
	f()
	return nil
}

func (s *store) set(down bool, fence tokens.Token) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.down, s.fence = down, fence
}

func (s *store) Raise(_ context.Context, t tokens.Token) (current tokens.Token, err error) {
	err = s.locked(func() {
		s.fence = max(s.fence, t)
		current = s.fence
	})
	return current, err
}

func (s *store) Read(context.Context) (current tokens.Token, err error) {
	err = s.locked(func() { current = s.fence })
	return current, err
}

func (s *store) Load(_ context.Context, key string) (found items.Item, err error) {
	err = s.locked(func() { found = s.items[key] })
	return found, err
}

func (s *store) Swap(_ context.Context, w items.Swap) (version string, err error) {
	var rejected error
	err = s.locked(func() {
		switch current := s.items[w.Key]; {
		case s.fence != w.Next.Token:
			rejected = items.ErrFenceMismatch
		case current.Exists != w.Prev.Exists || current.WriteID != w.Prev.WriteID:
			rejected = &items.ConflictError{}
		default:
			if s.items == nil {
				s.items = map[string]items.Item{}
			}
			s.items[w.Key] = w.Next
		}
	})
	return "", errors.Join(rejected, err)
}

func fixedState(g guard.Guard) httpguard.State { return func(string) guard.Guard { return g } }

// hooked overrides a guard's methods with the functions that are set.
type hooked struct {
	guard.Guard
	claim   func(context.Context) error
	highest func(context.Context) (tokens.Token, error)
}

func (h *hooked) Claim(ctx context.Context, keys ...string) error {
	if h.claim == nil {
		return h.Guard.Claim(ctx, keys...)
	}
	return h.claim(ctx)
}

func (h *hooked) HighestToken(ctx context.Context, keys ...string) (tokens.Token, error) {
	if h.highest == nil {
		return h.Guard.HighestToken(ctx, keys...)
	}
	return h.highest(ctx)
}

type server struct {
	*httptest.Server
	t testing.TB
}

func serve(t testing.TB, h http.Handler) *server {
	s := &server{httptest.NewServer(h), t}
	t.Cleanup(s.Close)
	return s
}

// result is a fully read response.
type result struct {
	status int
	body   string
	err    error // from ErrorFromResponse
}

func do(t testing.TB, c *http.Client, r *http.Request) result {
	t.Helper()
	resp, err := c.Do(r)
	if err != nil {
		t.Errorf("%s %s: %v", r.Method, r.URL, err)
		return result{err: err}
	}
	defer resp.Body.Close()
	a := result{status: resp.StatusCode, err: httpguard.ErrorFromResponse(resp)}
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Errorf("%s %s: the body: %v", r.Method, r.URL, err)
	}
	a.body = string(body)
	return a
}

// put sends a request with the given Fencing-Token values.
func (s *server) put(tokenLines ...string) result {
	s.t.Helper()
	return do(s.t, s.Client(), request(s.t, "PUT", s.URL, http.Header{httpguard.HeaderToken: tokenLines}))
}

func request(t testing.TB, method, url string, h http.Header) *http.Request {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	r.Header = h
	return r
}

var ok = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { io.WriteString(w, "done") })

func fixed() httpguard.Scope { return httpguard.FixedScope(scope) }

func wantStale(t testing.TB, desc string, a result, offered, seen tokens.Token) {
	t.Helper()
	var stale *guard.StaleError
	if a.status != http.StatusPreconditionFailed || !errors.As(a.err, &stale) {
		t.Errorf("%s: got %d %v %s, want 412 and a StaleError", desc, a.status, a.err, a.body)
		return
	}
	if want := (guard.StaleError{Scope: scope, Offered: offered, Seen: seen}); *stale != want {
		t.Errorf("%s: got %+v, want %+v", desc, *stale, want)
	}
	if !strings.Contains(a.body, httpguard.TypeStale) {
		t.Errorf("%s: ErrorFromResponse did not restore the body: %q", desc, a.body)
	}
}
