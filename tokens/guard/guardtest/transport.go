package guardtest

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
)

// Transport is a Wire in the place of an HTTP client's transport: requests of which writes
// says so get their fates, all others go to base as they are. Bodies are kept in memory,
// so that a request can be carried out when its caller is gone.
func (w *Injector) Transport(base http.RoundTripper, writes func(*http.Request) bool) http.RoundTripper {
	return &wireTransport{wire: w, base: base, writes: writes}
}

type wireTransport struct {
	wire   *Injector
	base   http.RoundTripper
	writes func(*http.Request) bool
}

// RoundTrip implements http.RoundTripper.
func (t *wireTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if !t.writes(r) {
		return t.base.RoundTrip(r)
	}
	body, err := drain(r.Body)
	if err != nil {
		return nil, fmt.Errorf("read the request: %w", err)
	}
	kept := r.Clone(r.Context()) // the caller may change r when it has its answer
	var answer *http.Response
	err = t.wire.Do(r.Context(), func(ctx context.Context) error {
		sent := kept.Clone(ctx)
		if kept.Body != nil {
			sent.Body = io.NopCloser(bytes.NewReader(body))
		}
		got, err := t.base.RoundTrip(sent)
		if err != nil {
			return err
		}
		content, err := drain(got.Body)
		if err != nil {
			return fmt.Errorf("read the answer: %w", err)
		}
		got.Body = io.NopCloser(bytes.NewReader(content))
		got.Request = r
		answer = got
		return nil
	})
	if err != nil {
		return nil, err
	}
	return answer, nil
}

// drain reads a body to its end and closes it.
func drain(body io.ReadCloser) ([]byte, error) {
	if body == nil {
		return nil, nil
	}
	defer body.Close()
	return io.ReadAll(body)
}
