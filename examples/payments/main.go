// Payments is a service whose replicas each embed a coordd member. It settles an account at a ledger, and a lease
// ensures that only one request at a time does so. One replica also posts interest each night. See README.md.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/url"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/member"
)

// requestTimeout includes the wait for the account's lease.
const requestTimeout = 15 * time.Second

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	ledger := os.Getenv("LEDGER_URL")
	if ledger == "" {
		return errors.New("LEDGER_URL is not set")
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	m, err := member.Open(ctx, "") // reads the file in COORDD_CONFIG
	if err != nil {
		return err
	}

	// If either fails, the other stops too.
	ended := make(chan error)
	go func() { ended <- serve(ctx, m, ledger) }()
	go func() { ended <- scheduleInterest(ctx, m.Client(), ledger) }()

	err = <-ended
	stop()
	err = errors.Join(err, <-ended)

	// The member leaves last, because requests and runs need it. By now, ctx is canceled.
	return errors.Join(err, m.Close(context.Background()))
}

// scheduleInterest posts interest each night until ctx ends, and then lets a run finish. An interrupted run is
// repeated, so the ledger must ignore a date that it already has.
func scheduleInterest(ctx context.Context, c *client.Client, ledger string) error {
	postInterest := func(ctx context.Context, run client.CronRun) error {
		return post(ctx, ledger, url.Values{"interest": {run.Time.Format(time.DateOnly)}})
	}

	return c.Cron(ctx, "interest", "CRON_TZ=UTC 0 2 * * *", postInterest,
		client.WithRetries(3), client.WithAtMost(time.Minute), client.WithDrain(requestTimeout))
}

// serve handles requests until ctx ends or the member fails, and then lets the open ones finish.
func serve(ctx context.Context, m *member.Member, ledger string) (err error) {
	mux := http.NewServeMux()
	mux.Handle("POST /settle/{account}", settleHandler{m.Client(), ledger})
	mux.Handle("/coordd/", http.StripPrefix("/coordd", m.Handler()))

	server := &http.Server{Addr: ":8080", Handler: mux, ReadHeaderTimeout: requestTimeout}
	failed := make(chan error, 1)
	go func() { failed <- server.ListenAndServe() }()

	select {
	case <-ctx.Done():
	case err = <-failed:
	case <-m.Node().Done():
		err = m.Node().Err()
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), requestTimeout)
	defer cancel()

	return errors.Join(err, server.Shutdown(ctx))
}

type settleHandler struct {
	client *client.Client
	ledger string
}

func (h settleHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()

	account := r.PathValue("account")
	err := h.client.Run(ctx, "accounts/"+account, func(ctx context.Context) error {
		return post(ctx, h.ledger, url.Values{"account": {account}})
	})

	switch {
	case errors.Is(err, leases.ErrInvalid):
		http.Error(w, err.Error(), http.StatusBadRequest)
	case err != nil:
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
	}
}

// post sends the fencing token along, so that the ledger can reject a replica that has lost the lease.
func post(ctx context.Context, ledger string, query url.Values) error {
	lease, _ := client.FromContext(ctx)
	target := fmt.Sprintf("%s?%s&token=%d", ledger, query.Encode(), uint64(lease.Token()))

	req, err := http.NewRequestWithContext(ctx, http.MethodPost, target, nil)
	if err != nil {
		return err
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("the ledger responded with %s", resp.Status)
	}
	return nil
}
