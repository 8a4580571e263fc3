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

// chained is the last on the way to the emulator, which keeps no history: it takes down which
// versions of documents its answers say were replaced by which.
type chained struct {
	base  http.RoundTripper
	chain *guardtest.VersionChain
	field string // of the token
}

// written is a write of one document, in a batch or by itself.
type written struct {
	OperationType string
	ID            string
	IfMatch       string
	ResourceBody  document
}

// RoundTrip implements http.RoundTripper.
func (c *chained) RoundTrip(r *http.Request) (*http.Response, error) {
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
	answer, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil, err
	}
	resp.Body = io.NopCloser(bytes.NewReader(answer))
	if resp.StatusCode == http.StatusMultiStatus || resp.StatusCode >= http.StatusMultipleChoices {
		return resp, nil // nothing was written
	}
	if r.Header.Get("x-ms-cosmos-is-batch-request") != "" {
		return resp, c.noteBatch(text, answer)
	}
	return resp, c.noteOne(r, text, resp.Header.Get("Etag"))
}

func (c *chained) noteBatch(text, answer []byte) error {
	var all []written
	var results []struct{ ETag string }
	if err := errors.Join(json.Unmarshal(text, &all), json.Unmarshal(answer, &results)); err != nil || len(all) != len(results) {
		return fmt.Errorf("%d results of %d operations: %w", len(results), len(all), err)
	}
	for i, w := range all {
		c.note(w, results[i].ETag)
	}
	return nil
}

// noteOne takes down a request that is no batch.
func (c *chained) noteOne(r *http.Request, text []byte, version string) error {
	w := written{ID: r.URL.Path[strings.LastIndexByte(r.URL.Path, '/')+1:], IfMatch: r.Header.Get("If-Match")}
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
	c.note(w, version)
	return nil
}

// note takes down one write and the version that it has made. Fences have no chain: a claim
// names no version.
func (c *chained) note(w written, version string) {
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

// token is that of a document, or that which a patch sets.
func (c *chained) token(body document) tokens.Token {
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
