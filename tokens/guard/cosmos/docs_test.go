package cosmos

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/textproto"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/emulator/cosmoslocal"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

const (
	docs      = "../../../docs/reference/guards.md"
	docsScope = "nightly-billing"
)

// httpBlock matches a code block tagged with the store and a name. It may be indented.
var httpBlock = regexp.MustCompile("(?sm)^( *)```http cosmos ([a-z]+)\n(.*?)^ *```$")

func readDocs(t *testing.T) map[string]string {
	t.Helper()
	text, err := os.ReadFile(docs)
	if err != nil {
		t.Fatal(err)
	}
	found := map[string]string{}
	for _, b := range httpBlock.FindAllStringSubmatch(string(text), -1) {
		found[b[2]] = strings.TrimPrefix(strings.ReplaceAll("\n"+b[3], "\n"+b[1], "\n"), "\n")
	}
	if n := strings.Count(string(text), "```http cosmos"); len(found) != 4 || n != 4 {
		t.Fatalf("the docs have %d requests with %d names, want 4: claim, create, batch, repair", n, len(found))
	}
	return found
}

// docClient sends the documented requests without the SDK.
type docClient struct {
	t         *testing.T
	docs      map[string]string
	endpoint  string
	client    *http.Client
	partition string
}

// send returns the response status and, for a batch, the status of each operation. The emulator
// needs no authentication.
func (r *docClient) send(name string, offered tokens.Token, write, previous string) (status int, each []int) {
	r.t.Helper()
	text := strings.NewReplacer(
		"/dbs/billing/colls/invoices", "/dbs/"+database+"/colls/"+byMonth,
		`"month": "2026-11"`, `"billing": {"month": "`+r.partition+`"}`, // the tests' partition key path
		`["2026-11"]`, `["`+r.partition+`"]`,
		"4294967313", offered.String(), "RANDOM", write, "PREVIOUS", previous,
	).Replace(r.docs[name])
	lines := textproto.NewReader(bufio.NewReader(strings.NewReader(text)))
	first, err := lines.ReadLine()
	if err != nil {
		r.t.Fatal(err)
	}
	header, err := lines.ReadMIMEHeader()
	if err != nil {
		r.t.Fatalf("documented request %q: %v", name, err)
	}
	body, err := io.ReadAll(lines.R)
	if err != nil || !json.Valid(body) {
		r.t.Fatalf("documented request %q has no JSON: %s", name, body)
	}
	method, path, _ := strings.Cut(strings.TrimSpace(first), " ")
	req, err := http.NewRequestWithContext(r.t.Context(), method, r.endpoint+path, bytes.NewReader(body))
	if err != nil {
		r.t.Fatal(err)
	}
	req.Header = http.Header(header)
	resp, err := r.client.Do(req)
	if err != nil {
		r.t.Fatal(err)
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(resp.Body)
	if err != nil {
		r.t.Fatal(err)
	}
	var operations []struct{ StatusCode int }
	_ = json.Unmarshal(response, &operations) // only a batch returns a list
	for _, o := range operations {
		each = append(each, o.StatusCode)
	}
	return resp.StatusCode, each
}

func TestDocumentedRequestsShareFenceWithGuard(t *testing.T) {
	container := connect(t, byMonth, noRetries, nil)
	base := &http.Transport{}
	defer base.CloseIdleConnections()
	r := &docClient{
		t: t, docs: readDocs(t), endpoint: strings.TrimSuffix(cosmoslocal.Endpoint(t), "/"),
		client: &http.Client{Transport: base}, partition: uniqueName("docs"),
	}
	expect := func(name string, offered tokens.Token, write, previous string, want int) {
		t.Helper()
		status, each := r.send(name, offered, write, previous)
		if status != want {
			t.Errorf("%s with %v: got %d, want %d", name, offered, status, want)
		}
		if want == http.StatusMultiStatus &&
			(len(each) != 2 || each[0] != http.StatusPreconditionFailed || each[1] != http.StatusFailedDependency) {
			t.Errorf("%s with %v: got the codes %v, want 412 and 424", name, offered, each)
		}
	}
	const token = tokens.Token(4294967313)
	expect("claim", token, "", "", http.StatusNotFound)
	expect("create", token, "", "a", http.StatusCreated)
	expect("create", token+1, "", "z", http.StatusConflict)
	expect("claim", token, "", "", http.StatusOK)
	expect("batch", token, "b", "a", http.StatusOK)
	expect("batch", token, "b", "a", http.StatusMultiStatus) // a late copy
	expect("claim", token+2, "", "", http.StatusOK)
	expect("claim", token+1, "", "", http.StatusPreconditionFailed)
	expect("batch", token, "c", "b", http.StatusMultiStatus)
	expect("batch", token+2, "c", "b", http.StatusOK)

	g := New(container, docsScope, Partition(r.partition))
	if err := g.Put(withToken(t, docsScope, token+1), "x", nil); !errors.Is(err, guard.ErrStale) {
		t.Errorf("the guard with a lower token: got %v, want guard.ErrStale", err)
	}
	if err := g.Put(withToken(t, docsScope, token+3), "x", nil); err != nil {
		t.Error(err)
	}
	expect("batch", token+2, "d", "c", http.StatusMultiStatus)

	expect("claim", tokens.Max, "", "", http.StatusOK) // the bogus token in the repair example
	expect("repair", token+4, "", "", http.StatusOK)
	expect("claim", token+3, "", "", http.StatusPreconditionFailed)
	expect("claim", token+5, "", "", http.StatusOK)
}
