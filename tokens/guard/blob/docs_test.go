package blobguard

import (
	"bufio"
	"errors"
	"io"
	"net/http"
	"net/textproto"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens/guard"
)

const (
	docs    = "../../../docs/reference/guards.md"
	section = "\n## Azure Blob Storage\n"
)

var httpBlock = regexp.MustCompile("(?s)```http[^\n]*\n(.*?)```")

func readDocs(t *testing.T) (claim, write string) {
	t.Helper()
	text, err := os.ReadFile(docs)
	if err != nil {
		t.Fatal(err)
	}
	_, part, _ := strings.Cut(string(text), section)
	part, _, _ = strings.Cut(part, "\n## ")
	found := httpBlock.FindAllStringSubmatch(part, -1)
	if len(found) != 2 {
		t.Fatalf("the docs have %d requests, want 2", len(found))
	}
	return found[0][1], found[1][1]
}

// send sends a documented request, after replacing the old/new pairs in values.
func send(t *testing.T, key, text string, values ...string) (status int, etag string) {
	t.Helper()
	lines := textproto.NewReader(
		bufio.NewReader(strings.NewReader(strings.NewReplacer(values...).Replace(text) + "\n")),
	)
	first, err := lines.ReadLine()
	if err != nil {
		t.Fatal(err)
	}
	header, err := lines.ReadMIMEHeader()
	if err != nil {
		t.Fatal(err)
	}
	body, err := io.ReadAll(lines.R)
	if err != nil {
		t.Fatal(err)
	}
	method, path, _ := strings.Cut(first, " ")
	_, query, _ := strings.Cut(path, "?")
	container, signature, _ := strings.Cut(created.url, "?")
	r, err := http.NewRequestWithContext(t.Context(), method, container+"/"+key+"?"+query+"&"+signature,
		strings.NewReader(strings.TrimSpace(string(body))))
	if err != nil {
		t.Fatal(err)
	}
	r.Header = http.Header(header)
	r.Header.Set("x-ms-version", "2021-08-06")
	base := &http.Transport{}
	defer base.CloseIdleConnections()
	resp, err := base.RoundTrip(r)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	return resp.StatusCode, resp.Header.Get("ETag")
}

func TestDocumentedRequestsShareFenceWithGuard(t *testing.T) {
	g := New(connect(t, someRetries, nil), "nightly-billing")
	claim, write := readDocs(t)
	key := uniqueName("cursor")
	const claimed, written = `"0x8DE2F1C3A5B7D90"`, `"0x8DE2F1C3A5B7D91"`
	status, etag := send(t, key, write, "If-Match: "+written, "If-None-Match: *", "RANDOM", "a")
	if again, _ := send(t, key, write, "If-Match: "+written,
		"If-None-Match: *", "RANDOM", "b"); status != http.StatusCreated || again != http.StatusConflict {
		t.Errorf("first writes: got %d and %d, want 201 and 409", status, again)
	}
	status, current := send(t, key, claim, claimed, etag, "4294967313", "4294967314", "RANDOM", "a")
	if late, _ := send(t, key, write, written, etag, "RANDOM", "c"); status != http.StatusOK ||
		late != http.StatusPreconditionFailed {
		t.Errorf("claim, then a write with the old ETag: got %d and %d, want 200 and 412", status, late)
	}
	if status, current = send(t, key, write, written, current,
		"4294967313", "4294967314", "RANDOM", "d"); status != http.StatusCreated {
		t.Errorf("a write after the claim: got %d", status)
	}
	if got, err := g.Get(withToken(t, "nightly-billing", 4294967315), key); string(got) != "2026-11-02" || err != nil {
		t.Errorf("the guard: got %q, %v", got, err)
	}
	if late, _ := send(t, key, write, written, current, "RANDOM", "e"); late != http.StatusPreconditionFailed {
		t.Errorf("after the guard's claim: got %d, want 412", late)
	}
	if err := g.Put(withToken(t, "nightly-billing", 4294967314), key, nil); !errors.Is(err, guard.ErrStale) {
		t.Errorf("the guard with a lower token: got %v, want guard.ErrStale", err)
	}
}
