package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"

	"github.com/coordd/coordd/tokens/guard/http"
)

// httpLedger is a client of the service in serve.go. Its transport adds the token to each request.
type httpLedger struct {
	client *http.Client
	url    string
}

func openHTTP(_ context.Context, o *options) (ledger, error) {
	transport := httpguard.NewTransport(nil, httpguard.Origins{o.at: o.lease})
	return &httpLedger{&http.Client{Transport: transport}, o.at}, nil
}

func (l *httpLedger) prepare(context.Context) error { return nil }

func (l *httpLedger) next(ctx context.Context) (customer int, err error) {
	err = l.do(ctx, http.MethodGet, "/next", nil, &customer)
	return customer, err
}

func (l *httpLedger) bill(ctx context.Context, customer int, by string) error {
	return l.do(ctx, http.MethodPost, "/invoices", order{customer, by}, nil)
}

func (l *httpLedger) invoices(ctx context.Context) (all []invoice, err error) {
	err = l.do(ctx, http.MethodGet, "/invoices", nil, &all)
	return all, err
}

// do sends send as JSON and decodes the response into receive. Either may be nil.
func (l *httpLedger) do(ctx context.Context, method, path string, send, receive any) error {
	var body bytes.Buffer
	if send != nil {
		if err := json.NewEncoder(&body).Encode(send); err != nil {
			return err
		}
	}
	r, err := http.NewRequestWithContext(ctx, method, l.url+path, &body)
	if err != nil {
		return err
	}
	resp, err := l.client.Do(r)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if err := httpguard.ErrorFromResponse(resp); err != nil { // a *guard.StaleError for a stale token
		return err
	}
	if resp.StatusCode >= http.StatusMultipleChoices {
		reason, _ := io.ReadAll(io.LimitReader(resp.Body, 1<<10))
		return fmt.Errorf("%s: %s: %s", r.URL, resp.Status, reason)
	}
	if receive == nil {
		return nil
	}
	return json.NewDecoder(resp.Body).Decode(receive)
}

func (l *httpLedger) close() error {
	l.client.CloseIdleConnections()
	return nil
}

func (l *httpLedger) String() string { return "the service at " + l.url }
