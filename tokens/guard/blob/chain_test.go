package blobguard

import (
	"net/http"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard/guardtest"
)

// chained is the last on the way to the service, which keeps no history here: it takes down
// which versions of blobs its answers say were replaced by which.
type chained struct {
	base  http.RoundTripper
	chain *guardtest.VersionChain
	field string // of the token
}

// RoundTrip implements http.RoundTripper.
func (c *chained) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := c.base.RoundTrip(r)
	token, bad := tokens.Parse(header(r.Header, c.field))
	if err != nil || bad != nil || !writes(r) || resp.StatusCode >= http.StatusMultipleChoices {
		return resp, err
	}
	blob, etag := r.URL.Path, resp.Header.Get("Etag")
	switch replaced := r.Header.Get("If-Match"); {
	case replaced != "":
		c.chain.Record(blob, replaced, etag, token)
	case r.Header.Get("If-None-Match") == "*":
		c.chain.Record(blob, "", etag, token)
	default:
		c.chain.RecordUnconditional(blob)
	}
	return resp, nil
}
