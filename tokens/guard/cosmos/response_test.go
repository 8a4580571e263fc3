package cosmos

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"syscall"
	"testing"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/internal/testing/emulator/cosmoslocal"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

func responseError(status int, sub string) error {
	return &azcore.ResponseError{StatusCode: status, RawResponse: &http.Response{
		StatusCode: status, Header: http.Header{"X-Ms-Substatus": {sub}}, Body: io.NopCloser(strings.NewReader("")),
		Request: &http.Request{Method: http.MethodGet},
	}}
}

func TestClassifyMarksOnlyDefiniteFailures(t *testing.T) {
	kinds := []error{guard.ErrNotSent, guard.ErrBusy, items.ErrRejected}
	for _, tt := range []struct {
		name string
		err  error
		want error
	}{
		{"refused connection", &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}, guard.ErrNotSent},
		{"unknown host", &net.DNSError{Err: "no such host"}, guard.ErrNotSent},
		{"reset connection", &net.OpError{Op: "read", Err: syscall.ECONNRESET}, nil},
		{"disconnected", io.ErrUnexpectedEOF, nil},
		{"400", responseError(400, ""), items.ErrRejected},
		{"401", responseError(401, ""), items.ErrRejected},
		{"403", responseError(403, "3"), items.ErrRejected},
		{"404", responseError(404, ""), nil},
		{"404 from a lagging replica", responseError(404, "1002"), nil},
		{"404 for the container", responseError(404, "1003"), items.ErrRejected},
		{"408", responseError(408, ""), nil},
		{"409", responseError(409, ""), nil},
		{"410", responseError(410, ""), nil},
		{"412", responseError(412, ""), nil},
		{"413", responseError(413, ""), items.ErrRejected},
		{"429", responseError(429, ""), guard.ErrBusy},
		{"449", responseError(449, ""), guard.ErrBusy},
		{"500", responseError(500, ""), nil},
		{"503", responseError(503, ""), nil},
	} {
		got := classify(fmt.Errorf("wrapped: %w", tt.err))
		for _, k := range kinds {
			if errors.Is(got, k) != (k == tt.want) {
				t.Errorf("%s: got %v, want %v", tt.name, got, tt.want)
			}
		}
	}
	for sub, want := range map[string]bool{"": true, "0": true, "1002": false, "1003": false} {
		if isNotFound(responseError(404, sub)) != want {
			t.Errorf("404 with substatus %q: want isNotFound = %v", sub, want)
		}
	}
}

func TestBatchErrorFindsCause(t *testing.T) {
	response := func(codes ...int32) (r azcosmos.TransactionalBatchResponse) {
		for _, c := range codes {
			r.OperationResults = append(r.OperationResults, azcosmos.TransactionalBatchResult{StatusCode: c})
		}
		return r
	}
	if err := batchError(azcosmos.TransactionalBatchResponse{Success: true}); err != nil {
		t.Errorf("success: got %v", err)
	}
	for _, tt := range []struct {
		codes []int32
		want  error
	}{
		{[]int32{412, 424}, errMoved},
		{[]int32{404, 424}, errMoved},
		{[]int32{400, 424}, items.ErrRejected},
		{[]int32{424, 429}, guard.ErrBusy},
		{[]int32{449, 424}, guard.ErrBusy},
	} {
		if err := batchError(response(tt.codes...)); !errors.Is(err, tt.want) {
			t.Errorf("%v: got %v, want %v", tt.codes, err, tt.want)
		}
	}
	if failed, _ := errors.AsType[*OperationError](batchError(response(424, 424, 409))); failed == nil ||
		*failed != (OperationError{1, 409}) {
		t.Errorf("424 424 409: got %+v, want operation 1, status 409", failed)
	}
	if err := batchError(response(424, 424)); err == nil || errors.Is(err, errMoved) {
		t.Errorf("no cause: got %v, want an unclassified error", err)
	}
}

func TestUnsuitableContainersAreRejected(t *testing.T) {
	ctx := withToken(t, "nightly", 5)
	for container, mode := range map[string]Option{byID: Partition("p"), byMonth: PerDocument()} {
		if err := New(connect(t, container, noRetries, nil), "nightly", mode).Put(ctx, "k", nil); !errors.Is(err,
			guard.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", container, err)
		}
	}
	err := New(connect(t, "none", noRetries, nil), "nightly", PerDocument()).Put(ctx, "k", nil)
	if err == nil || errors.Is(err, guard.ErrUnknown) || !strings.Contains(err.Error(), `"none"`) {
		t.Errorf("no container: got %v, want an error that names it", err)
	}
	s := testStore(false)
	s.container = connect(t, byMonth, noRetries, nil)
	for _, paths := range [][]string{nil, {"/a", "/b"}, {`/"a b"`}, {"/id"}} {
		p := azcosmos.ContainerProperties{PartitionKeyDefinition: azcosmos.PartitionKeyDefinition{Paths: paths}}
		if _, err := s.checkContainer(p); !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("paths %q: got %v, want ErrInvalid", paths, err)
		}
	}
}

// The emulator reports the policy but does not enforce it.
func TestUniqueKeysAreRejectedWithSharedFence(t *testing.T) {
	db, err := client(t, cosmoslocal.Endpoint(t), noRetries, nil).NewDatabase(database)
	if err != nil {
		t.Fatal(err)
	}
	for name, tt := range map[string]struct {
		path string
		keys []azcosmos.UniqueKey
		mode Option
		want error
	}{
		"Partition": {
			"/billing/month",
			[]azcosmos.UniqueKey{{Paths: []string{"/customer", "/night"}}},
			Partition("p"),
			guard.ErrInvalid,
		},
		"Partition without unique keys": {"/billing/month", nil, Partition("p"), nil},
		"PerDocument": {
			"/id", []azcosmos.UniqueKey{{Paths: []string{"/customer"}}}, PerDocument(), nil,
		},
	} {
		container := connect(t, uniqueName("unique"), noRetries, nil)
		if _, err := db.CreateContainer(t.Context(), azcosmos.ContainerProperties{
			ID: container.ID(), PartitionKeyDefinition: azcosmos.PartitionKeyDefinition{Paths: []string{tt.path}},
			UniqueKeyPolicy: &azcosmos.UniqueKeyPolicy{UniqueKeys: tt.keys},
		}, nil); err != nil {
			t.Fatal(err)
		}
		g, ctx := New(container, "nightly", tt.mode), withToken(t, "nightly", 5)
		for call, err := range map[string]error{"Put": g.Put(ctx, "k", nil), "Claim": g.Claim(ctx, "k")} {
			if !errors.Is(err, tt.want) || err != nil && !strings.Contains(err.Error(), "/customer,/night") {
				t.Errorf("%s: %s: got %v, want %v", name, call, err, tt.want)
			}
		}
	}
}

func TestSeveralWriteRegionsAreRejected(t *testing.T) {
	container := connect(t, byMonth, noRetries,
		func(base http.RoundTripper) http.RoundTripper { return manyRegions{base} })
	if err := New(container, "nightly", Partition("p")).Put(withToken(t, "nightly", 5), "k", nil); !errors.Is(err,
		guard.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

// manyRegions makes the account appear to have several write regions.
type manyRegions struct{ base http.RoundTripper }

func (m manyRegions) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := m.base.RoundTrip(r)
	if err != nil || strings.Trim(r.URL.Path, "/") != "" {
		return resp, err
	}
	defer resp.Body.Close()
	var account map[string]any
	if err := json.NewDecoder(resp.Body).Decode(&account); err != nil {
		return nil, err
	}
	account["enableMultipleWriteLocations"] = true
	text, err := json.Marshal(account)
	if err != nil {
		return nil, err
	}
	resp.Body, resp.ContentLength = io.NopCloser(bytes.NewReader(text)), int64(len(text))
	resp.Header.Del("Content-Length")
	return resp, nil
}

// Without the session token, a replica could serve data from before the claim.
func TestReadsSendSessionToken(t *testing.T) {
	seen := &sessions{}
	g := New(connect(t, byMonth, noRetries, func(base http.RoundTripper) http.RoundTripper {
		seen.base = base
		return seen
	}), uniqueName("scope"), Partition(onePartition))
	for token := range tokens.Token(3) {
		if _, err := g.Get(withToken(t, g.Scope(), token+1), "absent"); !errors.Is(err, guard.ErrNotFound) {
			t.Fatal(err)
		}
		if seen.sent == "" || seen.sent != seen.received {
			t.Errorf("the read sent session token %q, want the claim's %q", seen.sent, seen.received)
		}
	}
}

// sessions records the session tokens of the last write response and the last read request.
type sessions struct {
	base           http.RoundTripper
	received, sent string
}

func (s *sessions) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := s.base.RoundTrip(r)
	switch {
	case err != nil:
	case writesDocument(r):
		s.received = resp.Header.Get(headerSession)
	case strings.HasSuffix(r.URL.Path, "/docs/absent"):
		s.sent = r.Header.Get(headerSession)
	}
	return resp, err
}

func TestFencesAndTombstonesNeverExpire(t *testing.T) {
	ttl := func(s *store, id string) string {
		text, _, err := s.read(t.Context(), id)
		if err != nil {
			t.Fatal(err)
		}
		var doc document
		if err := json.Unmarshal(text, &doc); err != nil {
			t.Fatal(err)
		}
		return string(doc[ttlField])
	}
	scope, key := uniqueName("scope"), uniqueName("key")
	ctx := withToken(t, scope, 5)
	fenced, each := New(connect(t, byMonth, noRetries, nil), scope, Partition(onePartition)),
		New(connect(t, byID, noRetries, nil), scope, PerDocument())
	for _, g := range []*Guard{fenced, each} {
		if err := errors.Join(g.Put(ctx, key, nil), g.Delete(ctx, key)); err != nil {
			t.Fatal(err)
		}
		if got := ttl(g.store, key); got != "-1" {
			t.Errorf("tombstone: got ttl %s, want -1", got)
		}
	}
	if got := ttl(fenced.store, fenceID(scope)); got != "-1" {
		t.Errorf("fence: got ttl %s, want -1", got)
	}
	// A claim removes the expiry of another program's document.
	other := uniqueName("other")
	doc := document{}
	doc.set(ttlField, 60)
	(&raw{store: each.store}).upsert(t, other, doc)
	if _, err := each.Get(ctx, other); err != nil {
		t.Fatal(err)
	}
	if got := ttl(each.store, other); got != "-1" {
		t.Errorf("claimed document: got ttl %s, want -1", got)
	}
}

func TestUpdateKeepsJSONDocument(t *testing.T) {
	r := newFixture(t)
	g, key := r.guard(nil, false), r.key("a")
	r.check(g.Batch(r.withToken(5), r.upsertBoth("before")), "Batch")
	r.check(g.Update(r.withToken(5), key, func(old []byte) ([]byte, error) {
		return bytes.Replace(old, []byte("before"), []byte("after"), 1), nil
	}), "Update")
	text, _, err := r.raw.store.read(t.Context(), key)
	if err != nil || !bytes.Contains(text, []byte(`"text":"after"`)) ||
		!bytes.Contains(text, []byte(`"last_fencing_token":5`)) {
		t.Errorf("got %s %v, want the updated document with the token", text, err)
	}
	got, err := g.Get(r.withToken(5), key)
	want := fmt.Sprintf(`{"billing":{"month":%q},"id":%q,"text":"after"}`, onePartition, key)
	if err != nil || string(got) != want {
		t.Errorf("got %s %v, want %s", got, err, want)
	}
}

func TestConsecutiveWritesNeedNoRead(t *testing.T) {
	for container, mode := range map[string]Option{byMonth: Partition(onePartition), byID: PerDocument()} {
		reads := 0
		scope, key := uniqueName("scope"), uniqueName("key")
		g := New(connect(t, container, noRetries, nil), scope, mode, OnCharge(func(op string, _ float32) {
			if op == opRead {
				reads++
			}
		}))
		for i := range 5 {
			if err := g.Put(withToken(t, scope, 5), key, fmt.Append(nil, i)); err != nil {
				t.Fatal(err)
			}
		}
		if reads != 1 {
			t.Errorf("%s: %d reads for 5 writes, want 1", container, reads)
		}
	}
}

// The service reports an invalid or oversized document as a failed operation in a batch.
func TestRejectedOperationIsNotUnknown(t *testing.T) {
	for _, code := range []int{http.StatusBadRequest, http.StatusRequestEntityTooLarge} {
		rejecting := &rejectBatches{code: code}
		g := New(connect(t, byMonth, noRetries, func(base http.RoundTripper) http.RoundTripper {
			rejecting.base = base
			return rejecting
		}), uniqueName("scope"), Partition(onePartition))
		err := g.Put(withToken(t, g.Scope(), 5), uniqueName("key"), nil)
		if !errors.Is(err, items.ErrRejected) || errors.Is(err, guard.ErrUnknown) || rejecting.sent != 1 {
			t.Errorf("status %d: got %v after %d requests, want ErrRejected after one", code, err, rejecting.sent)
		}
	}
}

// rejectBatches fails the second operation of every batch.
type rejectBatches struct {
	base       http.RoundTripper
	code, sent int
}

func (b *rejectBatches) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Header.Get("x-ms-cosmos-is-batch-request") == "" {
		return b.base.RoundTrip(r)
	}
	b.sent++
	empty := r.Clone(r.Context()) // is traced like the batch, but changes nothing
	empty.Body, empty.ContentLength = io.NopCloser(strings.NewReader("[]")), 2
	resp, err := b.base.RoundTrip(empty)
	if err != nil {
		return nil, err
	}
	resp.Body.Close()
	body := fmt.Sprintf(`[{"statusCode": 424}, {"statusCode": %d}]`, b.code)
	return &http.Response{
		StatusCode: http.StatusMultiStatus, Header: http.Header{},
		Body: io.NopCloser(strings.NewReader(body)), Request: r,
	}, nil
}
