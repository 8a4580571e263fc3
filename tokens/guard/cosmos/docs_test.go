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

	"github.com/coordd/coordd/internal/testing/cosmoslocal"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

const (
	docs      = "../../../docs/guides/guards.md"
	docsScope = "nightly-billing"
)

// Blocks of the docs begin with the store and a name. In a list they are indented.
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
		t.Fatalf("the docs have %d requests of %d names, want 4: claim, create, batch, repair", n, len(found))
	}
	return found
}

// reader sends the docs' requests, as a program without SDK would.
type reader struct {
	t         *testing.T
	docs      map[string]string
	endpoint  string
	client    *http.Client
	partition string
}

// send sends a request to the tests' container, and returns the status of the answer and,
// of a batch, those of its operations. The emulator looks at no key.
func (r *reader) send(name string, mine tokens.Token, write, previous string) (status int, each []int) {
	r.t.Helper()
	text := strings.NewReplacer(
		"/dbs/billing/colls/invoices", "/dbs/"+database+"/colls/"+byMonth,
		`"month": "2026-11"`, `"billing": {"month": "`+r.partition+`"}`, // the tests' path
		`["2026-11"]`, `["`+r.partition+`"]`,
		"4294967313", mine.String(), "RANDOM", write, "PREVIOUS", previous,
	).Replace(r.docs[name])
	lines := textproto.NewReader(bufio.NewReader(strings.NewReader(text)))
	first, err := lines.ReadLine()
	if err != nil {
		r.t.Fatal(err)
	}
	header, err := lines.ReadMIMEHeader()
	if err != nil {
		r.t.Fatalf("the docs' request %q: %v", name, err)
	}
	body, err := io.ReadAll(lines.R)
	if err != nil || !json.Valid(body) {
		r.t.Fatalf("the docs' request %q has no JSON: %s", name, body)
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
	answer, err := io.ReadAll(resp.Body)
	if err != nil {
		r.t.Fatal(err)
	}
	var operations []struct{ StatusCode int }
	_ = json.Unmarshal(answer, &operations) // only a batch's is a list
	for _, o := range operations {
		each = append(each, o.StatusCode)
	}
	return resp.StatusCode, each
}

// Whoever sends the docs' requests is fenced, among themselves and with the guard.
func TestDocs(t *testing.T) {
	container := connect(t, byMonth, noRepeats, nil)
	base := &http.Transport{}
	defer base.CloseIdleConnections()
	r := &reader{t: t, docs: readDocs(t), endpoint: strings.TrimSuffix(cosmoslocal.Endpoint(t), "/"), client: &http.Client{Transport: base}, partition: fresh("docs")}
	expect := func(name string, mine tokens.Token, write, previous string, want int) {
		t.Helper()
		status, each := r.send(name, mine, write, previous)
		if status != want {
			t.Errorf("%s under %v: got %d, want %d", name, mine, status, want)
		}
		if want == http.StatusMultiStatus && (len(each) != 2 || each[0] != http.StatusPreconditionFailed || each[1] != http.StatusFailedDependency) {
			t.Errorf("%s under %v: got the codes %v, want 412 and 424", name, mine, each)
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
	if err := g.Put(under(t, docsScope, token+1), "x", nil); !errors.Is(err, guard.ErrStale) {
		t.Errorf("the guard under a lower token: got %v, want guard.ErrStale", err)
	}
	if err := g.Put(under(t, docsScope, token+3), "x", nil); err != nil {
		t.Error(err)
	}
	expect("batch", token+2, "d", "c", http.StatusMultiStatus)

	expect("claim", tokens.Max, "", "", http.StatusOK) // the docs' wrong token
	expect("repair", token+4, "", "", http.StatusOK)
	expect("claim", token+3, "", "", http.StatusPreconditionFailed)
	expect("claim", token+5, "", "", http.StatusOK)
}
