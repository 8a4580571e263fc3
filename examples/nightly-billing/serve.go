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

// order is a request to bill one customer.
type order struct {
	Customer int    `json:"customer"`
	By       string `json:"by"`
}

// serve runs the billing service until ctx ends. The fence is kept in the store, so it applies to
// all replicas of the service and survives restarts.
func serve(ctx context.Context, o *options) error {
	l, err := open(ctx, o)
	if err != nil {
		return err
	}
	defer l.close()
	fenced, ok := l.(interface{ fence() guard.Guard })
	if !ok {
		return fmt.Errorf("cannot serve from --store %s: use a SQL database, dynamodb or cosmos", o.store)
	}
	if err := l.prepare(ctx); err != nil {
		return err
	}
	listener, err := net.Listen("tcp", o.listen)
	if err != nil {
		return err
	}
	fmt.Printf("listening on http://%s\n", listener.Addr())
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

// service rejects requests with a missing or stale token. The ledger checks the token again when it
// writes, because a newer holder may claim the fence after a request was admitted.
func service(l ledger, fence guard.Guard) http.Handler {
	guarded := httpguard.New(httpguard.FixedScope(fence.Scope()),
		func(string) guard.Guard { return fence },
		httpguard.AllMethods()) // guard reads too, because writes depend on them
	mux := http.NewServeMux()
	mux.Handle("GET /next", guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		customer, err := l.next(r.Context())
		respond(w, r, customer, err)
	})))
	mux.Handle("POST /invoices", guarded(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var o order
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 1<<10)).Decode(&o); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		respond(w, r, o, l.bill(r.Context(), o.Customer, o.By))
	})))
	mux.HandleFunc("GET /invoices", func(w http.ResponseWriter, r *http.Request) {
		all, err := l.invoices(r.Context())
		respond(w, r, all, err)
	})
	return mux
}

func respond(w http.ResponseWriter, r *http.Request, content any, err error) {
	switch {
	case err == nil:
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(content) // fails only if the client disconnected
	case httpguard.WriteError(w, r, err): // the token became stale after admission
	default:
		http.Error(w, err.Error(), http.StatusInternalServerError)
	}
}
