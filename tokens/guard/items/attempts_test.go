package items_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

func TestAttempts(t *testing.T) {
	both := servers(t)
	for _, tt := range []struct {
		sent     int
		err      error
		repeated bool
	}{
		{1, nil, false},
		{2, nil, false}, // what was saved was saved
		{1, items.ErrRejected, false},
		{2, items.ErrRejected, true},
		{0, items.ErrRejected, true}, // a transport that hides what it sends
		{0, guard.ErrNotSent, false},
		{1, guard.ErrNotSent, true},
	} {
		for _, server := range both {
			ctx, attempts := items.CountAttempts(t.Context(), "x-One", "X-Condition")
			for range tt.sent {
				send(t, ctx, server, "token") // which the client needs first
				send(t, ctx, server, "x-condition")
			}
			err := attempts.Mark(tt.err)
			if errors.Is(err, items.ErrRetried) != tt.repeated || !errors.Is(err, tt.err) {
				t.Errorf("%v after %d attempts: got %v, repeated: want %v", tt.err, tt.sent, err, tt.repeated)
			}
		}
	}
}

// servers are one for each version of HTTP.
func servers(t *testing.T) []*httptest.Server {
	first := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	second := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ProtoMajor != 2 {
			w.WriteHeader(http.StatusHTTPVersionNotSupported)
		}
	}))
	second.EnableHTTP2 = true
	second.StartTLS()
	t.Cleanup(first.Close)
	t.Cleanup(second.Close)
	return []*httptest.Server{first, second}
}

func send(t *testing.T, ctx context.Context, server *httptest.Server, header string) {
	t.Helper()
	r, err := http.NewRequestWithContext(ctx, http.MethodPut, server.URL, nil)
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set(header, "x")
	answer, err := server.Client().Do(r)
	if err != nil {
		t.Fatal(err)
	}
	answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		t.Fatalf("got %s", answer.Status)
	}
}

func TestFieldNames(t *testing.T) {
	for name, want := range map[string][2]string{
		items.DefaultField: {"last_fencing_scope", "last_fencing_write"},
		"fence":            {"fence_scope", "fence_write"},
	} {
		if scope, write := items.MetaFields(name); scope != want[0] || write != want[1] {
			t.Errorf("Beside(%q): got %q and %q, want %q", name, scope, write, want)
		}
	}
}
