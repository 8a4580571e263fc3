package blobguard

import (
	"context"
	"io"
	"net/http"
	"strconv"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard/guardtest"
)

// mutant rewrites requests to introduce a bug.
type mutant struct {
	base   http.RoundTripper
	kind   guardtest.Mutant
	fields fields
}

// RoundTrip implements http.RoundTripper.
func (m *mutant) RoundTrip(r *http.Request) (*http.Response, error) {
	offered := m.token(r.Header)
	if !writes(r) || offered == 0 {
		return m.base.RoundTrip(r)
	}
	if m.kind == guardtest.NoClaim {
		if !strings.HasPrefix(header(r.Header, m.fields.write), "claim-") {
			return m.base.RoundTrip(r)
		}
		status := http.StatusCreated
		if r.URL.Query().Get("comp") == "metadata" {
			status = http.StatusOK
		}
		return fakeResponse(r, status, r.Header.Get("If-Match")), nil
	}
	sent := r.Clone(r.Context())
	if m.kind != guardtest.NoCondition {
		token, etag, err := m.fetch(r)
		switch {
		case err != nil:
			return nil, err
		case token > offered:
			return fakeResponse(r, http.StatusPreconditionFailed, ""), nil
		case m.kind == guardtest.NoWriteID && etag != "":
			sent.Header.Del("If-None-Match")
			sent.Header.Set("If-Match", etag) // as if the store compared only tokens
			return m.base.RoundTrip(sent)
		case m.kind == guardtest.NoWriteID:
			return m.base.RoundTrip(sent)
		}
	}
	sent.Header.Del("If-Match")
	sent.Header.Del("If-None-Match")
	return m.base.RoundTrip(sent)
}

// fetch returns the token and ETag of a request's blob, or zero values if it is missing.
func (m *mutant) fetch(r *http.Request) (tokens.Token, string, error) {
	read := r.Clone(context.WithoutCancel(r.Context()))
	read.Method, read.Body, read.ContentLength = http.MethodHead, nil, 0
	for name := range read.Header {
		if strings.HasPrefix(strings.ToLower(name), "x-ms-meta-") || strings.HasPrefix(name, "If-") ||
			strings.HasPrefix(name, "Content-") {
			delete(read.Header, name)
		}
	}
	query := read.URL.Query()
	query.Del("comp")
	read.URL.RawQuery = query.Encode()
	resp, err := m.base.RoundTrip(read)
	if err != nil {
		return 0, "", err
	}
	resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return 0, "", nil
	}
	return m.token(resp.Header), resp.Header.Get("Etag"), nil
}

func (m *mutant) token(h http.Header) tokens.Token {
	t, _ := tokens.Parse(header(h, m.fields.token))
	return t
}

// header returns a metadata header. The SDK does not canonicalize their names.
func header(h http.Header, name string) string {
	for n, v := range h {
		if strings.EqualFold(n, "x-ms-meta-"+name) && len(v) > 0 {
			return v[0]
		}
	}
	return ""
}

func fakeResponse(r *http.Request, status int, etag string) *http.Response {
	h := http.Header{}
	if status == http.StatusPreconditionFailed {
		h.Set("X-Ms-Error-Code", "ConditionNotMet")
	}
	if etag != "" {
		h.Set("Etag", etag)
	}
	return &http.Response{
		StatusCode: status, Status: strconv.Itoa(status), Request: r, Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1,
		Header: h, Body: io.NopCloser(strings.NewReader("")),
	}
}
