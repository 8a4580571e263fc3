package cosmos

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// lagging imitates a lagging replica by repeating the first response to all fence reads.
type lagging struct {
	base http.RoundTripper

	mu     sync.Mutex // guards the fields below
	header http.Header
	body   []byte // of the first response
}

func (l *lagging) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := l.base.RoundTrip(r)
	if err != nil || r.Method != http.MethodGet || !strings.Contains(r.URL.Path, "/docs/fence-") {
		return resp, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.body == nil && resp.StatusCode == http.StatusOK {
		l.header = resp.Header
		if l.body, err = io.ReadAll(resp.Body); err != nil {
			return nil, err
		}
	}
	if l.body != nil {
		resp.Body.Close()
		resp.StatusCode, resp.Header, resp.Body = http.StatusOK, l.header.Clone(), io.NopCloser(bytes.NewReader(l.body))
	}
	return resp, nil
}

// httpguard depends on this to reject stale requests.
func TestHighestTokenIgnoresLaggingReplica(t *testing.T) {
	const scope = "nightly-billing"
	slow := &lagging{}
	one := New(connect(t, byMonth, noRetries, nil), scope, Partition("highest"))
	two := New(connect(t, byMonth, noRetries, func(base http.RoundTripper) http.RoundTripper {
		slow.base = base
		return slow
	}), scope, Partition("highest"))
	claim := func(f guard.Fence) error {
		g := one
		if f.Token == 5 {
			g = two
		}
		return g.Claim(guard.With(t.Context(), f))
	}
	for _, f := range []guard.Fence{{Scope: scope, Token: 5}, {Scope: scope, Token: 8}} {
		if err := claim(f); err != nil {
			t.Fatal(err)
		}
		if _, err := two.fenceState(t); err != nil { // freezes the lagging replica
			t.Fatal(err)
		}
	}
	if got, err := two.HighestToken(t.Context()); err != nil || got != 8 {
		t.Errorf("got %v, %v, want 8", got, err)
	}
}

func TestCorruptFenceIsNotOverwritten(t *testing.T) {
	r := newFixture(t)
	for _, token := range []any{0, -17, 17.5, 0.5, int64(tokens.Max) + 1, "17", true, nil} {
		before := r.seedFence(document{}, token)
		for desc, call := range map[string]func(*Guard) error{
			"Claim": func(g *Guard) error { return g.Claim(r.withToken(20)) },
			"Put":   func(g *Guard) error { return g.Put(r.withToken(20), r.key("a"), nil) },
			"Batch": func(g *Guard) error { return g.Batch(r.withToken(20), r.upsertBoth("new")) },
			"HighestToken": func(g *Guard) error {
				_, err := g.HighestToken(r.Context())
				return err
			},
		} {
			err := call(r.guard(nil, false))
			stored, ok := errors.AsType[*guard.CorruptTokenError](err)
			if !ok || stored.Key != fenceID(r.scope) || stored.Field != "last_fencing_token" || stored.Value == "" ||
				errors.Is(err, guard.ErrUnknown) {
				t.Errorf("token %v: %s: got %v, want ErrCorruptToken", token, desc, err)
			}
			if current := r.fence(); current != before {
				t.Errorf("token %v: %s changed the fence: got %s, want %s", token, desc, current, before)
			}
		}
	}
	r.wantText("")
}

func TestClaimedFenceNeverExpires(t *testing.T) {
	for name, ttl := range map[string]any{"none": nil, "a minute": 60, "forever": -1} {
		r, doc := newFixture(t), document{}
		if ttl != nil {
			doc.set(ttlField, ttl)
		}
		r.seedFence(doc, 17)
		r.check(r.guard(nil, false).Claim(r.withToken(17)), "Claim")
		if current := r.fence(); !strings.Contains(current, `"ttl":-1`) {
			t.Errorf("time to live %s: the fence is %s, want ttl -1", name, current)
		}
	}
}

// seedFence stores doc as the fence with the given token, and returns the stored JSON.
func (r *fixture) seedFence(doc document, token any) string {
	r.Helper()
	f := r.raw.store.fields
	doc.set(f.token, token)
	doc.set(f.scope, r.scope)
	doc.set(f.write, "by-hand")
	r.raw.upsert(r.TB, fenceID(r.scope), doc)
	return r.fence()
}

// fence returns the stored JSON of the fence.
func (r *fixture) fence() string {
	r.Helper()
	text, _, err := r.raw.store.read(r.Context(), fenceID(r.scope))
	if err != nil {
		r.Fatal(err)
	}
	return string(text)
}

func (g *Guard) fenceState(t *testing.T) (state, error) { return g.store.fence.fetch(t.Context()) }

func TestClaimKeepsForeignScope(t *testing.T) {
	for _, suffix := range []string{"", ` ' OR '1' = '1`, ` "\u0041 é 😀`} {
		for _, stored := range []any{"other", "", nil, "own"} {
			r, doc := newFixture(t), document{}
			r.scope += suffix
			if stored == "own" {
				stored = r.scope
			}
			doc.set("last_fencing_token", 5)
			doc.set("last_fencing_scope", stored)
			r.raw.upsert(t, fenceID(r.scope), doc)
			before := r.fence()
			_, readErr := r.guard(nil, false).HighestToken(t.Context())
			err := r.guard(nil, false).Claim(r.withToken(7))
			if stored != "other" {
				r.check(errors.Join(readErr, err), "Claim")
			} else if after := r.fence(); !errors.Is(err, guard.ErrScope) || !errors.Is(readErr, guard.ErrScope) ||
				after != before {
				t.Errorf("got %v, %v and the fence %s, want ErrScope and %s", err, readErr, after, before)
			}
		}
	}
}
