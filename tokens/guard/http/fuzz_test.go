package httpguard_test

import (
	"encoding/json"
	"math/big"
	"net/http"
	"net/http/httptest"
	"regexp"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
)

var grammar = regexp.MustCompile(`\A[1-9][0-9]{0,15}\z`)

// FuzzHeaders checks that exactly the well-formed tokens are accepted, and that scopes round-trip.
func FuzzHeaders(f *testing.F) {
	for _, token := range []string{
		"", "0", "1", "5", "007", "+5", "-1", "5, 6", "5 6", " 5", "5\t", "1e3", "0x5", "5.0", "1_0", `"5"`, "５",
		"9007199254740991", "9007199254740992", "9999999999999999", "10000000000000000", "18446744073709551621",
	} {
		f.Add(token, "nightly-billing")
	}
	f.Add("5", "a b/c%\u00e9\x00\xff\"")
	f.Fuzz(func(t *testing.T, token, name string) {
		var got guard.Fence
		h := httpguard.New(func(*http.Request) (string, error) { return name, nil },
			httpguard.InMemory())(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			var err error
			if got, err = guard.From(r.Context(), name); err != nil {
				t.Error(err)
			}
		}))
		r := httptest.NewRequestWithContext(t.Context(), "PUT", "/", nil)
		httpguard.SetHeader(r.Header, guard.Fence{Scope: name, Token: 1})
		r.Header.Set(httpguard.HeaderToken, token)
		w := httptest.NewRecorder()
		h.ServeHTTP(w, r)

		n, _ := new(big.Int).SetString(token, 10)
		want := http.StatusBadRequest
		switch {
		case name == "":
			want = http.StatusServiceUnavailable
		case grammar.MatchString(token) && n.Cmp(new(big.Int).SetUint64(uint64(tokens.Max))) <= 0:
			want = http.StatusOK
		}
		if w.Code != want {
			t.Fatalf("%q of %q: got %d %s, want %d", token, name, w.Code, w.Body, want)
		}
		if want == http.StatusOK && (got.Scope != name || got.Token.String() != token) {
			t.Errorf("%q of %q: got %+v", token, name, got)
		}
		if want != http.StatusOK && !json.Valid(w.Body.Bytes()) {
			t.Errorf("%q of %q: invalid JSON body: %s", token, name, w.Body)
		}
	})
}

// FuzzScope checks that any Fencing-Scope either matches or is rejected with 400.
func FuzzScope(f *testing.F) {
	for _, value := range []string{
		"", "nightly-billing", "nightly%2Dbilling", "%", "%z", "%00", "nightly-billing, a", "é", "%C3",
	} {
		f.Add(value)
	}
	h := httpguard.New(fixed(), httpguard.InMemory())(ok)
	f.Fuzz(func(t *testing.T, value string) {
		r := httptest.NewRequestWithContext(t.Context(), "PUT", "/", nil)
		r.Header = http.Header{httpguard.HeaderToken: {"5"}, httpguard.HeaderScope: {value}}
		w := httptest.NewRecorder()
		h.ServeHTTP(w, r)
		if w.Code != http.StatusOK && w.Code != http.StatusBadRequest || value == scope && w.Code != http.StatusOK {
			t.Errorf("%q: got %d %s", value, w.Code, w.Body)
		}
	})
}
