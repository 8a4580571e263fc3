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

// mutant plants a fault in the requests of a guard that write manifests.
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
		return answer(r, http.StatusOK, etag, ""), nil
	}
	if m.kind != guardtest.NoCondition {
		token, etag, err := m.look(r)
		switch {
		case err != nil:
			return nil, err
		case token > offered:
			return answer(r, http.StatusPreconditionFailed, "", "<Error><Code>PreconditionFailed</Code></Error>"), nil
		case m.kind == guardtest.NoWriteID && etag != "":
			sent.Header.Del("If-None-Match")
			sent.Header.Set("If-Match", etag) // nobody was between: as if the store compared tokens alone
			return m.base.RoundTrip(sent)
		case m.kind == guardtest.NoWriteID:
			return m.base.RoundTrip(sent)
		}
	}
	sent.Header.Del("If-Match")
	sent.Header.Del("If-None-Match")
	return m.base.RoundTrip(sent)
}

// read reads the token of a manifest, and whether a claim has written it.
func (m *mutant) read(text []byte) (token tokens.Token, claim bool) {
	found, _ := m.fields.parse(text)
	stamp, _ := m.fields.stamp("", found)
	return stamp.Token, strings.HasPrefix(stamp.WriteID, "claim-")
}

// look reads token and ETag of the object that a request writes; empty: there is none.
func (m *mutant) look(r *http.Request) (tokens.Token, string, error) {
	read, err := http.NewRequestWithContext(context.WithoutCancel(r.Context()), http.MethodGet, r.URL.Scheme+"://"+r.URL.Host+r.URL.EscapedPath(), nil)
	if err != nil {
		return 0, "", err
	}
	there, err := m.base.RoundTrip(read)
	if err != nil {
		return 0, "", err
	}
	defer there.Body.Close()
	text, err := io.ReadAll(there.Body)
	if err != nil || there.StatusCode != http.StatusOK {
		return 0, "", err
	}
	token, _ := m.read(text)
	return token, there.Header.Get("Etag"), nil
}

// answer makes an answer that the store has not given.
func answer(r *http.Request, status int, etag, content string) *http.Response {
	h := http.Header{"Content-Type": {"application/xml"}}
	if etag != "" {
		h.Set("Etag", etag)
	}
	return &http.Response{
		StatusCode: status, Status: strconv.Itoa(status), Request: r, Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1,
		Header: h, Body: io.NopCloser(strings.NewReader(content)),
	}
}
