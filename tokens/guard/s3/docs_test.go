package s3guard

import (
	"bufio"
	"io"
	"net/http"
	"net/textproto"
	"os"
	"regexp"
	"strings"
	"testing"
)

const (
	docs    = "../../../docs/reference/guards.md"
	section = "\n## S3\n"
)

var httpBlock = regexp.MustCompile("(?s)```http[^\n]*\n(.*?)```")

func readDocs(t *testing.T) (data, manifest string) {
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
func send(t *testing.T, endpoint, text string, values ...string) (status int, etag string) {
	t.Helper()
	values = append(values, "/billing/", "/"+bucket+"/",
		"4294967313", "7", "If-Match: \"9b2cf535f27731c974343645a3985328\"", "If-None-Match: *")
	lines := textproto.NewReader(bufio.NewReader(strings.NewReader(strings.NewReplacer(values...).Replace(text))))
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
	r, err := http.NewRequestWithContext(t.Context(), method, endpoint+path,
		strings.NewReader(strings.TrimSpace(string(body))))
	if err != nil {
		t.Fatal(err)
	}
	r.Header = http.Header(header)
	resp, err := newTransport(t).RoundTrip(r)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	return resp.StatusCode, resp.Header.Get("ETag")
}

func TestDocumentedRequestsShareFenceWithGuard(t *testing.T) {
	endpoint := serve(t)
	g := New(newClient(endpoint, newTransport(t), true), bucket, "nightly-billing")
	data, manifest := readDocs(t)
	sum := newDataRef("", []byte("2026-11-02")).SHA256
	for _, name := range []string{"a", "c"} {
		if status, _ := send(t, endpoint, data, "RANDOM", name); status != http.StatusOK {
			t.Errorf("data: got %d", status)
		}
	}
	status, etag := send(t, endpoint, manifest, "RANDOM", "a", "…", sum)
	if again, _ := send(t, endpoint, manifest, "RANDOM", "b", "…", sum); status != http.StatusOK ||
		again != http.StatusPreconditionFailed {
		t.Errorf("first manifests: got %d and %d, want 200 and 412", status, again)
	}
	if got, err := g.Get(withToken(t, "nightly-billing", 7), "cursor"); string(got) != "2026-11-02" || err != nil {
		t.Errorf("the guard: got %q, %v", got, err)
	}
	match := `If-Match: "9b2cf535f27731c974343645a3985328"`
	if status, etag = send(t, endpoint, manifest, match, "If-Match: "+etag,
		"RANDOM", "c", "…", sum); status != http.StatusOK {
		t.Errorf("next manifest: got %d", status)
	}
	if err := g.Claim(withToken(t, "nightly-billing", 8), "cursor"); err != nil {
		t.Error(err)
	}
	if status, _ = send(t, endpoint, manifest, match, "If-Match: "+etag,
		"RANDOM", "d", "…", sum); status != http.StatusPreconditionFailed {
		t.Errorf("after a claim: got %d, want 412", status)
	}
	if highest, err := g.HighestToken(t.Context(), "cursor"); highest != 8 || err != nil {
		t.Errorf("got %v, %v", highest, err)
	}
}
