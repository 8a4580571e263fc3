package blobguard

import (
	"net/http"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard/guardtest"
)

// versionRecorder records each successful write in a VersionChain, as Azurite keeps no history.
type versionRecorder struct {
	base  http.RoundTripper
	chain *guardtest.VersionChain
	field string // token field
}

// RoundTrip implements http.RoundTripper.
func (c *versionRecorder) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := c.base.RoundTrip(r)
	token, parseErr := tokens.Parse(header(r.Header, c.field))
	if err != nil || parseErr != nil || !writes(r) || resp.StatusCode >= http.StatusMultipleChoices {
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
