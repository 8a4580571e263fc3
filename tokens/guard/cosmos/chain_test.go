package cosmos

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard/guardtest"
)

// versionRecorder records each successful write in a VersionChain, as the emulator has no history.
type versionRecorder struct {
	base  http.RoundTripper
	chain *guardtest.VersionChain
	field string // token field
}

// writeOp is a write of one document, alone or in a batch.
type writeOp struct {
	OperationType string
	ID            string
	IfMatch       string
	ResourceBody  document
}

// RoundTrip implements http.RoundTripper.
func (c *versionRecorder) RoundTrip(r *http.Request) (*http.Response, error) {
	if !writesDocument(r) {
		return c.base.RoundTrip(r)
	}
	text, err := io.ReadAll(r.Body)
	if err != nil {
		return nil, err
	}
	sent := r.Clone(r.Context())
	sent.Body = io.NopCloser(bytes.NewReader(text))
	resp, err := c.base.RoundTrip(sent)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil, err
	}
	resp.Body = io.NopCloser(bytes.NewReader(response))
	if resp.StatusCode == http.StatusMultiStatus || resp.StatusCode >= http.StatusMultipleChoices {
		return resp, nil // nothing was written
	}
	if r.Header.Get("x-ms-cosmos-is-batch-request") != "" {
		return resp, c.recordBatch(text, response)
	}
	return resp, c.recordOne(r, text, resp.Header.Get("Etag"))
}

func (c *versionRecorder) recordBatch(text, response []byte) error {
	var all []writeOp
	var results []struct{ ETag string }
	if err := errors.Join(json.Unmarshal(text, &all), json.Unmarshal(response, &results)); err != nil ||
		len(all) != len(results) {
		return fmt.Errorf("%d results of %d operations: %w", len(results), len(all), err)
	}
	for i, w := range all {
		c.record(w, results[i].ETag)
	}
	return nil
}

// recordOne records a request that is not a batch.
func (c *versionRecorder) recordOne(r *http.Request, text []byte, version string) error {
	w := writeOp{ID: r.URL.Path[strings.LastIndexByte(r.URL.Path, '/')+1:], IfMatch: r.Header.Get("If-Match")}
	switch {
	case r.Method == http.MethodPatch:
		w.OperationType = "Patch"
	case r.Method == http.MethodPut:
		w.OperationType = "Replace"
	case r.Header.Get("x-ms-documentdb-is-upsert") != "":
		w.OperationType = "Upsert"
	default:
		w.OperationType = "Create"
	}
	if err := json.Unmarshal(text, &w.ResourceBody); err != nil {
		return err
	}
	c.record(w, version)
	return nil
}

// record skips fences, because their writes are not conditional on a version.
func (c *versionRecorder) record(w writeOp, version string) {
	id := w.ID
	if text, ok := w.ResourceBody[idField]; ok {
		_ = json.Unmarshal(text, &id)
	}
	switch {
	case strings.HasPrefix(id, fencePrefix):
	case w.OperationType == "Create" || w.IfMatch != "":
		c.chain.Record(id, w.IfMatch, version, c.token(w.ResourceBody))
	default:
		c.chain.RecordUnconditional(id)
	}
}

// token returns the token in a document or patch.
func (c *versionRecorder) token(body document) tokens.Token {
	text := body[c.field]
	if patch, ok := body["operations"]; ok {
		var sets []struct {
			Path  string
			Value json.RawMessage
		}
		_ = json.Unmarshal(patch, &sets)
		for _, s := range sets {
			if s.Path == "/"+c.field {
				text = s.Value
			}
		}
	}
	t, _ := tokens.Parse(string(text))
	return t
}
