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

// store is what all replicas share: one fence, and items whose every write checks it.
type store struct {
	mu    sync.Mutex // guards what follows
	fence tokens.Token
	items map[string]items.Item
	down  bool
}

// replica returns a guard with a memory of its own, as each process has one.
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

func (s *store) Raise(_ context.Context, t tokens.Token) (now tokens.Token, err error) {
	err = s.locked(func() {
		s.fence = max(s.fence, t)
		now = s.fence
	})
	return now, err
}

func (s *store) Read(context.Context) (now tokens.Token, err error) {
	err = s.locked(func() { now = s.fence })
	return now, err
}

func (s *store) Load(_ context.Context, key string) (found items.Item, err error) {
	err = s.locked(func() { found = s.items[key] })
	return found, err
}

func (s *store) Swap(_ context.Context, w items.Swap) (version string, err error) {
	var refused error
	err = s.locked(func() {
		switch now := s.items[w.Key]; {
		case s.fence != w.Next.Token:
			refused = items.ErrFenceMismatch
		case now.Exists != w.Prev.Exists || now.WriteID != w.Prev.WriteID:
			refused = &items.ConflictError{}
		default:
			if s.items == nil {
				s.items = map[string]items.Item{}
			}
			s.items[w.Key] = w.Next
		}
	})
	return "", errors.Join(refused, err)
}

// always is a State of one guard.
func always(g guard.Guard) httpguard.State { return func(string) guard.Guard { return g } }

// hooked is a guard with other methods where they are set.
type hooked struct {
	guard.Guard
	claim  func(context.Context) error
	newest func(context.Context) (tokens.Token, error)
}

func (h *hooked) Claim(ctx context.Context, keys ...string) error {
	if h.claim == nil {
		return h.Guard.Claim(ctx, keys...)
	}
	return h.claim(ctx)
}

func (h *hooked) HighestToken(ctx context.Context, keys ...string) (tokens.Token, error) {
	if h.newest == nil {
		return h.Guard.HighestToken(ctx, keys...)
	}
	return h.newest(ctx)
}

// server is a running service.
type server struct {
	*httptest.Server
	t testing.TB
}

func serve(t testing.TB, h http.Handler) *server {
	s := &server{httptest.NewServer(h), t}
	t.Cleanup(s.Close)
	return s
}

// answer is a response that was read to its end.
type answer struct {
	status int
	body   string
	err    error // as ErrorFromResponse has it
}

func do(t testing.TB, c *http.Client, r *http.Request) answer {
	t.Helper()
	resp, err := c.Do(r)
	if err != nil {
		t.Errorf("%s %s: %v", r.Method, r.URL, err)
		return answer{err: err}
	}
	defer resp.Body.Close()
	a := answer{status: resp.StatusCode, err: httpguard.ErrorFromResponse(resp)}
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Errorf("%s %s: the body: %v", r.Method, r.URL, err)
	}
	a.body = string(body)
	return a
}

// put sends a token as it is written.
func (s *server) put(tokenLines ...string) answer {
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

// wantStale checks a refusal.
func wantStale(t testing.TB, what string, a answer, offered, seen tokens.Token) {
	t.Helper()
	var stale *guard.StaleError
	if a.status != http.StatusPreconditionFailed || !errors.As(a.err, &stale) {
		t.Errorf("%s: got %d %v %s, want 412 and a StaleError", what, a.status, a.err, a.body)
		return
	}
	if want := (guard.StaleError{Scope: scope, Offered: offered, Seen: seen}); *stale != want {
		t.Errorf("%s: got %+v, want %+v", what, *stale, want)
	}
	if !strings.Contains(a.body, httpguard.TypeStale) {
		t.Errorf("%s: ErrorFromResponse has not put back the body: %q", what, a.body)
	}
}
