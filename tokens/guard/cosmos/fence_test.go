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

// lagging answers each read of a fence as the first one was answered, as a replica may that
// lags behind what other sessions have written.
type lagging struct {
	base http.RoundTripper

	mu     sync.Mutex // guards what follows
	header http.Header
	body   []byte // of the first answer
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

// What another process has claimed HighestToken sees, also where reads lag behind: an HTTP service
// admits by it.
func TestNewestDoesNotLag(t *testing.T) {
	const scope = "nightly-billing"
	slow := &lagging{}
	one := New(connect(t, byMonth, noRepeats, nil), scope, Partition("newest"))
	two := New(connect(t, byMonth, noRepeats, func(base http.RoundTripper) http.RoundTripper {
		slow.base = base
		return slow
	}), scope, Partition("newest"))
	under := func(f guard.Fence) error {
		g := one
		if f.Token == 5 {
			g = two
		}
		return g.Claim(guard.With(t.Context(), f))
	}
	for _, f := range []guard.Fence{{Scope: scope, Token: 5}, {Scope: scope, Token: 8}} {
		if err := under(f); err != nil {
			t.Fatal(err)
		}
		if _, err := two.fenceState(t); err != nil { // a read that is remembered
			t.Fatal(err)
		}
	}
	if got, err := two.HighestToken(t.Context()); err != nil || got != 8 {
		t.Errorf("got %v, %v, want 8", got, err)
	}
}

// A fence that somebody has changed by hand to what is no token is refused as it is.
func TestStoredFences(t *testing.T) {
	r := newRig(t)
	for _, token := range []any{0, -17, 17.5, 0.5, int64(tokens.Max) + 1, "17", true, nil} {
		before := r.plantFence(document{}, token)
		for what, call := range map[string]func(*Guard) error{
			"Claim": func(g *Guard) error { return g.Claim(r.as(20)) },
			"Put":   func(g *Guard) error { return g.Put(r.as(20), r.key("a"), nil) },
			"Batch": func(g *Guard) error { return g.Batch(r.as(20), r.notes("new")) },
			"HighestToken": func(g *Guard) error {
				_, err := g.HighestToken(r.Context())
				return err
			},
		} {
			err := call(r.guard(nil, false))
			stored, ok := errors.AsType[*guard.CorruptTokenError](err)
			if !ok || stored.Key != fenceID(r.scope) || stored.Field != "last_fencing_token" || stored.Value == "" || errors.Is(err, guard.ErrUnknown) {
				t.Errorf("token %v: %s: got %v, want ErrCorruptToken", token, what, err)
			}
			if now := r.fence(); now != before {
				t.Errorf("token %v: %s has written: the fence is %s, and was %s", token, what, now, before)
			}
		}
	}
	r.says("")
}

// The claim of a fence that another has made, and that would expire, keeps it.
func TestClaimedFenceNeverExpires(t *testing.T) {
	for name, ttl := range map[string]any{"none": nil, "a minute": 60, "for ever": -1} {
		r, doc := newRig(t), document{}
		if ttl != nil {
			doc.set(ttlField, ttl)
		}
		r.plantFence(doc, 17)
		r.is(r.guard(nil, false).Claim(r.as(17)), "Claim")
		if now := r.fence(); !strings.Contains(now, `"ttl":-1`) {
			t.Errorf("time to live %s: the fence is %s, want ttl -1", name, now)
		}
	}
}

// plantFence makes a document the fence, with token, and returns it as it is stored.
func (r *rig) plantFence(doc document, token any) string {
	r.Helper()
	f := r.raw.store.fields
	doc.set(f.token, token)
	doc.set(f.scope, r.scope)
	doc.set(f.write, "by-hand")
	r.raw.upsert(r.TB, fenceID(r.scope), doc)
	return r.fence()
}

// fence is the fence's document as it is stored.
func (r *rig) fence() string {
	r.Helper()
	text, _, err := r.raw.store.read(r.Context(), fenceID(r.scope))
	if err != nil {
		r.Fatal(err)
	}
	return string(text)
}

func (g *Guard) fenceState(t *testing.T) (state, error) { return g.store.fence.look(t.Context()) }
