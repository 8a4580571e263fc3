package cosmos

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strconv"
	"strings"

	"github.com/coordd/coordd/tokens/guard/guardtest"
)

// mutant rewrites requests to introduce a bug.
type mutant struct {
	base   http.RoundTripper
	kind   guardtest.Mutant
	fields fields
}

// operation is a batch operation or the body of a patch.
type operation map[string]any

// RoundTrip implements http.RoundTripper.
func (m *mutant) RoundTrip(r *http.Request) (*http.Response, error) {
	if !writesDocument(r) {
		return m.base.RoundTrip(r)
	}
	text, err := io.ReadAll(r.Body)
	if err != nil {
		return nil, err
	}
	r = r.Clone(r.Context())
	switch {
	case r.Header.Get("x-ms-cosmos-is-batch-request") != "":
		return m.batch(r, text)
	case r.Method == http.MethodPatch:
		return m.patch(r, text)
	}
	return m.write(r, text)
}

// send sends r with a new body.
func (m *mutant) send(r *http.Request, content any) (*http.Response, error) {
	text, ok := content.([]byte)
	if !ok {
		var err error
		if text, err = json.Marshal(content); err != nil {
			return nil, err
		}
	}
	r.Body, r.ContentLength = io.NopCloser(bytes.NewReader(text)), int64(len(text))
	return m.base.RoundTrip(r)
}

func fakeResponse(r *http.Request, status int, etag string, content any) (*http.Response, error) {
	text, err := json.Marshal(content)
	if err != nil {
		return nil, err
	}
	return &http.Response{
		StatusCode: status, Status: strconv.Itoa(status), Request: r, Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1,
		Header: http.Header{"Content-Type": {"application/json"}, "Etag": {etag}},
		Body:   io.NopCloser(bytes.NewReader(text)),
	}, nil
}

// fetch returns a document in r's partition and its ETag, or nil if it is missing.
func (m *mutant) fetch(r *http.Request, id string) (map[string]any, string, error) {
	at, _, _ := strings.Cut(r.URL.Path, "/docs")
	read := r.Clone(context.WithoutCancel(r.Context()))
	read.Method, read.URL.Path, read.URL.RawPath = http.MethodGet, at+"/docs/"+id, ""
	read.Body, read.ContentLength = nil, 0
	read.Header = http.Header{}
	for _, h := range []string{"X-Ms-Documentdb-Partitionkey", "X-Ms-Version", "X-Ms-Date", "Authorization"} {
		read.Header.Set(h, r.Header.Get(h))
	}
	resp, err := m.base.RoundTrip(read)
	if err != nil {
		return nil, "", err
	}
	defer resp.Body.Close()
	var doc map[string]any
	decoder := json.NewDecoder(resp.Body)
	decoder.UseNumber()
	switch err := decoder.Decode(&doc); {
	case resp.StatusCode == http.StatusNotFound:
		return nil, "", nil
	case err != nil || resp.StatusCode != http.StatusOK:
		return nil, "", fmt.Errorf("read %s: %s, %w", read.URL, resp.Status, err)
	}
	return doc, resp.Header.Get("Etag"), nil
}

// tokenIn returns the token of a document, or 0.
func (m *mutant) tokenIn(doc map[string]any) uint64 {
	n, _ := strconv.ParseUint(fmt.Sprint(doc[m.fields.token]), 10, 64)
	return n
}

var compared = regexp.MustCompile(`^FROM c WHERE (c\.\w+) (<?=) (\d+)`)

// batch mutates a batch, whose first operation patches the fence.
func (m *mutant) batch(r *http.Request, text []byte) (*http.Response, error) {
	var all []operation
	if err := json.Unmarshal(text, &all); err != nil {
		return nil, err
	}
	patch := all[0]["resourceBody"].(map[string]any)
	is := compared.FindStringSubmatch(patch["condition"].(string))
	token, _ := strconv.ParseUint(is[3], 10, 64)
	if m.kind == guardtest.ReadThenWrite || m.kind == guardtest.UnlockedFence {
		current, _, err := m.fetch(r, all[0]["id"].(string))
		if err != nil {
			return nil, err
		}
		if at := m.tokenIn(current); at != token {
			return rejectedBatch(r, len(all))
		}
	}
	switch m.kind {
	case guardtest.NoCondition, guardtest.ReadThenWrite:
		delete(patch, "condition")
		unconditional(all[1:])
	case guardtest.NoClaim:
		patch["condition"] = strings.Replace(patch["condition"].(string), " = ", " <= ", 1)
		patch["operations"] = append(patch["operations"].([]any),
			operation{"op": "set", "path": "/" + m.fields.token, "value": token})
	case guardtest.NoWriteID:
		patch["condition"] = is[0]
		unconditional(all[1:])
	case guardtest.UnlockedFence:
		return m.withoutFence(r, all[1:])
	}
	return m.send(r, all)
}

func rejectedBatch(r *http.Request, n int) (*http.Response, error) {
	results := make([]operation, n)
	for i := range results {
		results[i] = operation{"statusCode": http.StatusFailedDependency}
	}
	results[0]["statusCode"] = http.StatusPreconditionFailed
	return fakeResponse(r, http.StatusMultiStatus, "", results)
}

// unconditional removes the operations' preconditions.
func unconditional(all []operation) {
	for _, o := range all {
		delete(o, "ifMatch")
		if o["operationType"] == "Create" || o["operationType"] == "Replace" {
			o["operationType"] = "Upsert"
		}
	}
}

// withoutFence sends a batch without the fence patch and fakes that operation's result.
func (m *mutant) withoutFence(r *http.Request, rest []operation) (*http.Response, error) {
	resp, err := m.send(r, rest)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	var results []operation
	if err := json.NewDecoder(resp.Body).Decode(&results); err != nil {
		return nil, err
	}
	first := operation{"statusCode": http.StatusOK}
	if resp.StatusCode == http.StatusMultiStatus {
		first["statusCode"] = http.StatusFailedDependency
	}
	return fakeResponse(r, resp.StatusCode, "", append([]operation{first}, results...))
}

// patch mutates a claim.
func (m *mutant) patch(r *http.Request, text []byte) (*http.Response, error) {
	var patch operation
	if err := json.Unmarshal(text, &patch); err != nil {
		return nil, err
	}
	first := patch["operations"].([]any)[0].(map[string]any)
	if first["path"] != "/"+m.fields.token { // the no-op patch of fence.Read
		return m.send(r, patch)
	}
	id, token := r.URL.Path[strings.LastIndexByte(r.URL.Path, '/')+1:], first["value"].(float64)
	current, etag, err := m.fetch(r, id)
	if err != nil {
		return nil, err
	}
	switch {
	case m.kind == guardtest.NoClaim && current != nil:
		current[m.fields.token] = uint64(token)
		return fakeResponse(r, http.StatusOK, etag, current)
	case m.kind == guardtest.ReadThenWrite && current != nil && m.tokenIn(current) > uint64(token):
		return fakeResponse(r, http.StatusPreconditionFailed, "", operation{"code": "PreconditionFailed"})
	case m.kind == guardtest.NoCondition || m.kind == guardtest.ReadThenWrite:
		delete(patch, "condition")
		r.Header.Del("If-Match")
	}
	return m.send(r, patch)
}

// write mutates a per-document write or the creation of a fence.
func (m *mutant) write(r *http.Request, text []byte) (*http.Response, error) {
	var doc map[string]any
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	if err := decoder.Decode(&doc); err != nil {
		return nil, err
	}
	id := doc["id"].(string)
	switch m.kind {
	case guardtest.NoClaim:
		if doc[m.fields.deleted] == true && r.Method == http.MethodPost &&
			strings.HasPrefix(fmt.Sprint(doc[m.fields.write]), "claim-") {
			return fakeResponse(r, http.StatusCreated, `"none"`, doc)
		}
	case guardtest.ReadThenWrite, guardtest.NoCondition:
		current, _, err := m.fetch(r, id)
		if err != nil {
			return nil, err
		}
		if m.kind == guardtest.ReadThenWrite && m.tokenIn(current) > m.tokenIn(doc) {
			return fakeResponse(r, cmp.Or(map[string]int{http.MethodPost: http.StatusConflict}[r.Method],
				http.StatusPreconditionFailed), "", operation{})
		}
		return m.send(asUpsert(r), text)
	case guardtest.NoWriteID:
		if _, data := doc[m.fields.data]; data || doc[m.fields.deleted] == true {
			return m.ifLower(r, text, id, doc)
		}
	}
	return m.send(r, text)
}

func asUpsert(r *http.Request) *http.Request {
	at, _, _ := strings.Cut(r.URL.Path, "/docs")
	r.Method, r.URL.Path, r.URL.RawPath = http.MethodPost, at+"/docs", ""
	r.Header.Del("If-Match")
	r.Header.Set("x-ms-documentdb-is-upsert", "true")
	return r
}

// ifLower writes an existing document with a patch that compares only the token.
func (m *mutant) ifLower(r *http.Request, text []byte, id string, doc map[string]any) (*http.Response, error) {
	if current, _, err := m.fetch(r, id); err != nil || current == nil {
		return m.send(r, text)
	}
	if _, ok := doc[m.fields.deleted]; !ok {
		doc[m.fields.deleted] = false
	}
	delete(doc, "id")
	var sets []operation
	for field, value := range doc {
		sets = append(sets, operation{"op": "set", "path": "/" + field, "value": value})
	}
	at, _, _ := strings.Cut(r.URL.Path, "/docs")
	r.Method, r.URL.Path, r.URL.RawPath = http.MethodPatch, at+"/docs/"+id, ""
	r.Header.Del("If-Match")
	c := "c." + m.fields.token
	return m.send(r, operation{
		"operations": sets, "condition": fmt.Sprintf("FROM c WHERE NOT IS_DEFINED(%s) OR %s <= %d",
			c, c, m.tokenIn(doc)),
	})
}
