package guardtest

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
)

// Transport wraps base and injects faults into the requests for which writes returns true. It
// buffers bodies, so that a delayed request can be sent after its caller has returned.
func (inj *Injector) Transport(base http.RoundTripper, writes func(*http.Request) bool) http.RoundTripper {
	return &faultyTransport{injector: inj, base: base, writes: writes}
}

type faultyTransport struct {
	injector *Injector
	base     http.RoundTripper
	writes   func(*http.Request) bool
}

// RoundTrip implements http.RoundTripper.
func (t *faultyTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if !t.writes(r) {
		return t.base.RoundTrip(r)
	}

	body, err := drain(r.Body)
	if err != nil {
		return nil, fmt.Errorf("read the request: %w", err)
	}

	clone := r.Clone(r.Context()) // the caller may modify r after RoundTrip returns
	var resp *http.Response
	err = t.injector.Do(r.Context(), func(ctx context.Context) error {
		sent := clone.Clone(ctx)
		if clone.Body != nil {
			sent.Body = io.NopCloser(bytes.NewReader(body))
		}
		got, err := t.base.RoundTrip(sent)
		if err != nil {
			return err
		}
		content, err := drain(got.Body)
		if err != nil {
			return fmt.Errorf("read the response: %w", err)
		}
		got.Body = io.NopCloser(bytes.NewReader(content))
		got.Request = r
		resp = got
		return nil
	})
	if err != nil {
		return nil, err
	}
	return resp, nil
}

// drain reads and closes body.
func drain(body io.ReadCloser) ([]byte, error) {
	if body == nil {
		return nil, nil
	}
	defer body.Close()
	return io.ReadAll(body)
}
