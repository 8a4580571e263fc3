package s3guard

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"strconv"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard/guardtest"
)

// mutant rewrites manifest writes to introduce a bug.
type mutant struct {
	base   http.RoundTripper
	kind   guardtest.Mutant
	fields fields
}

// RoundTrip implements http.RoundTripper.
func (m *mutant) RoundTrip(r *http.Request) (*http.Response, error) {
	if !writesManifest(r) {
		return m.base.RoundTrip(r)
	}
	text, err := io.ReadAll(r.Body)
	if err != nil {
		return nil, err
	}
	sent := r.Clone(r.Context())
	sent.Body = io.NopCloser(bytes.NewReader(text))
	offered, claim := m.read(text)
	if m.kind == guardtest.NoClaim {
		if !claim {
			return m.base.RoundTrip(sent)
		}
		etag := r.Header.Get("If-Match")
		if etag == "" {
			etag = `"none"`
		}
		return fakeResponse(r, http.StatusOK, etag, ""), nil
	}
	if m.kind != guardtest.NoCondition {
		token, etag, err := m.fetch(r)
		switch {
		case err != nil:
			return nil, err
		case token > offered:
			return fakeResponse(r, http.StatusPreconditionFailed,
				"", "<Error><Code>PreconditionFailed</Code></Error>"), nil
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

// read returns a manifest's token and whether a claim wrote it.
func (m *mutant) read(text []byte) (token tokens.Token, claim bool) {
	found, _ := m.fields.parse(text)
	meta, _ := m.fields.meta("", found)
	return meta.Token, strings.HasPrefix(meta.WriteID, "claim-")
}

// fetch returns the token and ETag of a request's object, or zero values if it is missing.
func (m *mutant) fetch(r *http.Request) (tokens.Token, string, error) {
	read, err := http.NewRequestWithContext(context.WithoutCancel(r.Context()), http.MethodGet,
		r.URL.Scheme+"://"+r.URL.Host+r.URL.EscapedPath(), nil)
	if err != nil {
		return 0, "", err
	}
	resp, err := m.base.RoundTrip(read)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		return 0, "", err
	}
	token, _ := m.read(text)
	return token, resp.Header.Get("Etag"), nil
}

func fakeResponse(r *http.Request, status int, etag, content string) *http.Response {
	h := http.Header{"Content-Type": {"application/xml"}}
	if etag != "" {
		h.Set("Etag", etag)
	}
	return &http.Response{
		StatusCode: status, Status: strconv.Itoa(status), Request: r, Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1,
		Header: h, Body: io.NopCloser(strings.NewReader(content)),
	}
}
