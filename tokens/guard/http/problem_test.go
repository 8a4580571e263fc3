package httpguard_test

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
)

func response(status int, media, body string) *http.Response {
	return &http.Response{
		StatusCode: status, Header: http.Header{"Content-Type": {media}}, Body: io.NopCloser(strings.NewReader(body)),
	}
}

func TestErrorFromResponseDecodesOnlyRejections(t *testing.T) {
	const media = "application/problem+json"
	problem := func(kind, more string) string { return fmt.Sprintf(`{"type":%q%s}`, kind, more) }
	stale := problem(httpguard.TypeStale, `,"scope":"a","offered":"5","seen":"6","new":[1]`)
	for _, tt := range []struct {
		name string
		resp *http.Response
		want error // nil if the response is not a rejection
	}{
		{"stale", response(412, media, stale), guard.ErrStale},
		{"with a charset", response(412, "Application/Problem+JSON; charset=utf-8", stale), guard.ErrStale},
		{"missing", response(428, media, problem(httpguard.TypeMissing, "")), guard.ErrNoToken},
		{"malformed", response(400, media, problem(httpguard.TypeMalformed, "")), guard.ErrInvalid},
		{"scope", response(400, media, problem(httpguard.TypeScope, "")), guard.ErrScope},
		{
			"large body", response(412, media, problem(httpguard.TypeStale, `,"x":"`+strings.Repeat("x", 60<<10)+`"`)),
			guard.ErrStale,
		},
		{"If-Match", response(412, media, problem("about:blank", "")), nil},
		{"another status", response(409, media, stale), nil},
		{"another media type", response(412, "application/json", stale), nil},
		{"no media type", response(412, "", stale), nil},
		{"invalid JSON", response(412, media, stale[:20]), nil},
		{"another shape", response(412, media, `{"type":7}`), nil},
		{"too long", response(412, media, problem(httpguard.TypeStale, `,"x":"`+strings.Repeat("x", 1<<20)+`"`)), nil},
		{"success", response(200, "text/plain", "done"), nil},
	} {
		want, _ := io.ReadAll(tt.resp.Body)
		tt.resp.Body = io.NopCloser(strings.NewReader(string(want)))
		err := httpguard.ErrorFromResponse(tt.resp)
		if !errors.Is(err, tt.want) {
			t.Errorf("%s: got %v, want %v", tt.name, err, tt.want)
		}
		if got, err := io.ReadAll(tt.resp.Body); string(got) != string(want) || err != nil {
			t.Errorf("%s: the body was not restored: %d bytes of %d, %v", tt.name, len(got), len(want), err)
		}
	}
}

func TestUnavailableProblemsMatchNoSentinel(t *testing.T) {
	for _, kind := range []string{httpguard.TypeState, httpguard.TypeDraining} {
		var p *httpguard.Problem
		err := httpguard.ErrorFromResponse(response(503,
			"application/problem+json", fmt.Sprintf(`{"type":%q,"status":503,"title":"T","detail":"d"}`, kind)))
		if !errors.As(err, &p) || p.Type != kind || err.Error() != "503 T: d" {
			t.Errorf("%s: got %v", kind, err)
		}
		for _, is := range []error{nil, guard.ErrStale, guard.ErrUnknown} {
			if errors.Is(err, is) {
				t.Errorf("%s: unexpectedly matches %v", kind, is)
			}
		}
	}
}

func TestErrorFromResponseIgnoresMalformedTokens(t *testing.T) {
	var stale *guard.StaleError
	err := httpguard.ErrorFromResponse(response(412,
		"application/problem+json", fmt.Sprintf(`{"type":%q,"scope":"a","offered":"05","seen":"9007199254740992"}`,
			httpguard.TypeStale)))
	if !errors.As(err, &stale) || *stale != (guard.StaleError{Scope: "a"}) {
		t.Errorf("got %#v", err)
	}
}

func TestWriteErrorHandlesOnlyOwnFence(t *testing.T) {
	stale := func(scope string, offered tokens.Token, unknown bool) error {
		return fmt.Errorf("bill: %w",
			&guard.StaleError{Scope: scope, Key: "invoice", Offered: offered, Seen: 6, Unknown: unknown})
	}
	for _, tt := range []struct {
		err  error
		kind string // empty: left to the handler
		want guard.StaleError
	}{
		{stale(scope, 5, false), httpguard.TypeStale, guard.StaleError{Scope: scope, Offered: 5, Seen: 6}},
		{
			stale(scope, 5, true), httpguard.TypeStale, guard.StaleError{
				Scope: scope, Offered: 5, Seen: 6, Unknown: true,
			},
		},
		{stale("another", 5, false), "", guard.StaleError{}},
		{stale(scope, 4, false), "", guard.StaleError{}},
		{&guard.FenceLostError{Scope: scope, Claimed: 5}, httpguard.TypeState, guard.StaleError{}},
		{&guard.FenceLostError{Scope: "another", Claimed: 5}, "", guard.StaleError{}},
		{&guard.ScopeError{Scope: scope, Stored: "another"}, httpguard.TypeState, guard.StaleError{}},
		{&guard.CorruptTokenError{Key: "invoice"}, httpguard.TypeState, guard.StaleError{}},
		{fmt.Errorf("%w: secret", guard.ErrBusy), httpguard.TypeState, guard.StaleError{}},
		{fmt.Errorf("%w: secret", guard.ErrNotSent), httpguard.TypeState, guard.StaleError{}},
		{errors.Join(guard.ErrUnknown, guard.ErrBusy), "", guard.StaleError{}},
		{guard.ErrNotFound, "", guard.StaleError{}},
		{errDown, "", guard.StaleError{}},
		{nil, "", guard.StaleError{}},
	} {
		w := httptest.NewRecorder()
		r := httptest.NewRequestWithContext(fenced(t.Context(), scope, 5), "PUT", "/", nil)
		wrote := httpguard.WriteError(w, r, tt.err)
		resp := w.Result()
		err := httpguard.ErrorFromResponse(resp)
		if wrote != (tt.kind != "") || wrote != (err != nil) ||
			wrote != strings.Contains(w.Body.String(), tt.kind+`"`) || strings.Contains(w.Body.String(), "secret") {
			t.Errorf("%v: wrote = %v, response %d %s, want %q", tt.err, wrote, resp.StatusCode, w.Body, tt.kind)
		}
		if got, ok := errors.AsType[*guard.StaleError](err); ok != (tt.kind == httpguard.TypeStale) ||
			ok && *got != tt.want {
			t.Errorf("%v: ErrorFromResponse: got %#v, want %+v", tt.err, err, tt.want)
		}
	}
}
