package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"time"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
)

// order is what a worker asks the service for.
type order struct {
	Customer int    `json:"customer"`
	By       string `json:"by"`
}

// serve runs the service until ctx ends. Several of them may stand before one store: what
// each admits is decided by the fence there, so that it holds for all, and after a restart.
func serve(ctx context.Context, o *options) error {
	l, err := open(ctx, o)
	if err != nil {
		return err
	}
	defer l.close()
	fenced, ok := l.(interface{ fence() guard.Guard })
	if !ok {
		return fmt.Errorf("--store %s has no fence of its own", o.store)
	}
	if err := l.prepare(ctx); err != nil {
		return err
	}
	listener, err := net.Listen("tcp", o.listen)
	if err != nil {
		return err
	}
	fmt.Printf("serves at http://%s\n", listener.Addr())
	s := &http.Server{Handler: service(l, fenced.fence()), ReadHeaderTimeout: 10 * time.Second}
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(listener) }()
	select {
	case err := <-ended:
		return err
	case <-ctx.Done():
		s.Close()
		<-ended
		return nil
	}
}

// service lets nobody in who has no token, or one that is not the newest. What it writes
// is fenced once more, by the token in the request's context: a request that was let in
// may still be overtaken on its way to the store.
func service(l ledger, fence guard.Guard) http.Handler {
	guarded := httpguard.New(httpguard.FixedScope(fence.Scope()),
		func(string) guard.Guard { return fence },
		httpguard.AllMethods()) // what a holder reads, it reads to write
	mux := http.NewServeMux()
	mux.Handle("GET /next", guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		customer, err := l.next(r.Context())
		answer(w, r, customer, err)
	})))
	mux.Handle("POST /invoices", guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var o order
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 1<<10)).Decode(&o); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		answer(w, r, o, l.bill(r.Context(), o.Customer, o.By))
	})))
	mux.HandleFunc("GET /invoices", func(w http.ResponseWriter, r *http.Request) {
		all, err := l.invoices(r.Context())
		answer(w, r, all, err)
	})
	return mux
}

func answer(w http.ResponseWriter, r *http.Request, content any, err error) {
	switch {
	case err == nil:
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(content) // who does not take it is gone
	case httpguard.WriteError(w, r, err): // it was overtaken on its way
	default:
		http.Error(w, err.Error(), http.StatusInternalServerError)
	}
}
