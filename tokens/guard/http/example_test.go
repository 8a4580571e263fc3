package httpguard_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
	"github.com/coordd/coordd/tokens/guard/memory"
)

// The handler writes through a guard with the same scope.
func Example() {
	g := memory.New(memory.NewStore(), "nightly-billing") // in production, use a shared store
	guarded := httpguard.New(httpguard.FixedScope(g.Scope()), func(string) guard.Guard { return g })
	mux := http.NewServeMux()
	mux.Handle("/invoices/", guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := g.Put(r.Context(), r.URL.Path, []byte("paid")); err != nil {
			http.Error(w, "not saved", http.StatusConflict)
		}
	})))
	s := httptest.NewServer(mux)
	defer s.Close()

	// The client. A lease's context already carries the fence; this example adds it manually.
	api := &http.Client{Transport: httpguard.NewTransport(nil, httpguard.Origins{s.URL: "nightly-billing"})}
	defer api.CloseIdleConnections()
	pay := func(f guard.Fence) error {
		r, err := http.NewRequestWithContext(guard.With(context.Background(), f), "PUT", s.URL+"/invoices/7",
			strings.NewReader("paid"))
		if err != nil {
			return err
		}
		resp, err := api.Do(r)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		return httpguard.ErrorFromResponse(resp)
	}
	fmt.Println(pay(guard.Fence{Scope: "nightly-billing", Token: 8}))
	err := pay(guard.Fence{Scope: "nightly-billing", Token: 7})
	fmt.Println(err, errors.Is(err, guard.ErrStale))
	// Output:
	// <nil>
	// stale fencing token 7 for lease "nightly-billing": the store has seen 8 true
}

// Each resource has its own lease.
func ExampleNew() {
	scope := func(r *http.Request) (string, error) {
		id := r.PathValue("id")
		if id == "" || strings.Trim(id, "0123456789") != "" {
			return "", &guard.InvalidError{Field: "account", Value: id, Want: "a number"} // 400
		}
		return "accounts/" + id, nil
	}
	guarded := httpguard.New(scope, httpguard.InMemory(), httpguard.Drain())
	mux := http.NewServeMux()
	mux.Handle("/accounts/{id}",
		guarded(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) })))

	for _, token := range []string{"8", "7", ""} {
		r := httptest.NewRequest("PUT", "/accounts/12", nil)
		if token != "" {
			r.Header.Set("Fencing-Token", token)
		}
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, r)
		fmt.Println(w.Code, http.StatusText(w.Code))
	}
	// Output:
	// 204 No Content
	// 412 Precondition Failed
	// 428 Precondition Required
}
