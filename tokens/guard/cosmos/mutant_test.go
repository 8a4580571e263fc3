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

// mutant rewrites the requests of a guard so that they have a fault.
type mutant struct {
	base   http.RoundTripper
	kind   guardtest.Mutant
	fields fields
}

// operation is one of a batch, or the content of a request that patches.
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

// send sends r with another content.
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

// answer makes an answer that the store has not given.
func answer(r *http.Request, status int, etag string, content any) (*http.Response, error) {
	text, err := json.Marshal(content)
	if err != nil {
		return nil, err
	}
	return &http.Response{
		StatusCode: status, Status: strconv.Itoa(status), Request: r, Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1,
		Header: http.Header{"Content-Type": {"application/json"}, "Etag": {etag}}, Body: io.NopCloser(bytes.NewReader(text)),
	}, nil
}

// look reads the document of an id in r's partition, and its version; nil: there is none.
func (m *mutant) look(r *http.Request, id string) (map[string]any, string, error) {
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

// tokenIn is the token of a document, or 0.
func (m *mutant) tokenIn(doc map[string]any) uint64 {
	n, _ := strconv.ParseUint(fmt.Sprint(doc[m.fields.token]), 10, 64)
	return n
}

var compared = regexp.MustCompile(`^FROM c WHERE (c\.\w+) (<?=) (\d+)`)

// batch plants the fault in a batch, which the fence's patch begins.
func (m *mutant) batch(r *http.Request, text []byte) (*http.Response, error) {
	var all []operation
	if err := json.Unmarshal(text, &all); err != nil {
		return nil, err
	}
	patch := all[0]["resourceBody"].(map[string]any)
	is := compared.FindStringSubmatch(patch["condition"].(string))
	token, _ := strconv.ParseUint(is[3], 10, 64)
	if m.kind == guardtest.ReadThenWrite || m.kind == guardtest.UnlockedFence {
		now, _, err := m.look(r, all[0]["id"].(string))
		if err != nil {
			return nil, err
		}
		if at := m.tokenIn(now); at != token {
			return refusedBatch(r, len(all))
		}
	}
	switch m.kind {
	case guardtest.NoCondition, guardtest.ReadThenWrite:
		delete(patch, "condition")
		unconditional(all[1:])
	case guardtest.NoClaim:
		patch["condition"] = strings.Replace(patch["condition"].(string), " = ", " <= ", 1)
		patch["operations"] = append(patch["operations"].([]any), operation{"op": "set", "path": "/" + m.fields.token, "value": token})
	case guardtest.NoWriteID:
		patch["condition"] = is[0]
		unconditional(all[1:])
	case guardtest.UnlockedFence:
		return m.withoutFence(r, all[1:])
	}
	return m.send(r, all)
}

func refusedBatch(r *http.Request, n int) (*http.Response, error) {
	results := make([]operation, n)
	for i := range results {
		results[i] = operation{"statusCode": http.StatusFailedDependency}
	}
	results[0]["statusCode"] = http.StatusPreconditionFailed
	return answer(r, http.StatusMultiStatus, "", results)
}

// unconditional has operations write whatever is there.
func unconditional(all []operation) {
	for _, o := range all {
		delete(o, "ifMatch")
		if o["operationType"] == "Create" || o["operationType"] == "Replace" {
			o["operationType"] = "Upsert"
		}
	}
}

// withoutFence sends a batch without its first operation, and answers as if it had been there.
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
	return answer(r, resp.StatusCode, "", append([]operation{first}, results...))
}

// patch plants the fault in a claim.
func (m *mutant) patch(r *http.Request, text []byte) (*http.Response, error) {
	var patch operation
	if err := json.Unmarshal(text, &patch); err != nil {
		return nil, err
	}
	first := patch["operations"].([]any)[0].(map[string]any)
	if first["path"] != "/"+m.fields.token { // it asks where the fence is
		return m.send(r, patch)
	}
	id, token := r.URL.Path[strings.LastIndexByte(r.URL.Path, '/')+1:], first["value"].(float64)
	now, etag, err := m.look(r, id)
	if err != nil {
		return nil, err
	}
	switch {
	case m.kind == guardtest.NoClaim && now != nil:
		now[m.fields.token] = uint64(token)
		return answer(r, http.StatusOK, etag, now)
	case m.kind == guardtest.ReadThenWrite && now != nil && m.tokenIn(now) > uint64(token):
		return answer(r, http.StatusPreconditionFailed, "", operation{"code": "PreconditionFailed"})
	case m.kind == guardtest.NoCondition || m.kind == guardtest.ReadThenWrite:
		delete(patch, "condition")
		r.Header.Del("If-Match")
	}
	return m.send(r, patch)
}

// write plants the fault in a write of one document with a token of its own, or in the
// creation of a fence.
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
		if doc[m.fields.deleted] == true && r.Method == http.MethodPost && strings.HasPrefix(fmt.Sprint(doc[m.fields.write]), "claim-") {
			return answer(r, http.StatusCreated, `"none"`, doc)
		}
	case guardtest.ReadThenWrite, guardtest.NoCondition:
		now, _, err := m.look(r, id)
		if err != nil {
			return nil, err
		}
		if m.kind == guardtest.ReadThenWrite && m.tokenIn(now) > m.tokenIn(doc) {
			return answer(r, cmp.Or(map[string]int{http.MethodPost: http.StatusConflict}[r.Method], http.StatusPreconditionFailed), "", operation{})
		}
		return m.send(asUpsert(r), text)
	case guardtest.NoWriteID:
		if _, data := doc[m.fields.data]; data || doc[m.fields.deleted] == true {
			return m.ifLower(r, text, id, doc)
		}
	}
	return m.send(r, text)
}

// asUpsert makes of a write one that writes whatever is there.
func asUpsert(r *http.Request) *http.Request {
	at, _, _ := strings.Cut(r.URL.Path, "/docs")
	r.Method, r.URL.Path, r.URL.RawPath = http.MethodPost, at+"/docs", ""
	r.Header.Del("If-Match")
	r.Header.Set("x-ms-documentdb-is-upsert", "true")
	return r
}

// ifLower writes a document by a patch that compares its token alone, or creates it.
func (m *mutant) ifLower(r *http.Request, text []byte, id string, doc map[string]any) (*http.Response, error) {
	if now, _, err := m.look(r, id); err != nil || now == nil {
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
	return m.send(r, operation{"operations": sets, "condition": fmt.Sprintf("FROM c WHERE NOT IS_DEFINED(%s) OR %s <= %d", c, c, m.tokenIn(doc))})
}
