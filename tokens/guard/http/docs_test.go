package httpguard_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
	"github.com/coordd/coordd/tokens/guard/memory"
)

const docs = "../../../docs/guides/guards.md"

var curlBlock = regexp.MustCompile("(?s)\n```sh curl\n(.*?)\n```\n")

func TestDocumentedCurlCommandIsFenced(t *testing.T) {
	tier.Require(t, tier.Integration) // needs curl
	text, err := os.ReadFile(docs)
	if err != nil {
		t.Fatal(err)
	}
	block := curlBlock.FindStringSubmatch(string(text))
	if block == nil || !strings.Contains(block[1], "https://billing.example/") {
		t.Fatal("the docs have no curl command to https://billing.example")
	}
	g := memory.New(memory.NewStore(), "nightly-billing")
	var saved []string
	guarded := httpguard.New(httpguard.FixedScope(g.Scope()), func(string) guard.Guard { return g },
		httpguard.Key("fence"))
	s := httptest.NewServer(guarded(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		saved = append(saved, r.Method+" "+r.URL.Path+" "+string(body))
	})))
	defer s.Close()
	command := strings.ReplaceAll(block[1], "https://billing.example", s.URL)

	for _, c := range []struct {
		token string
		code  int
		kind  string
	}{
		{"4294967313", 0, ""},
		{"4294967313", 0, ""},
		{"4294967320", 0, ""},
		{"4294967313", 22, httpguard.TypeStale},
		{"", 22, httpguard.TypeMissing},
		{"007", 22, httpguard.TypeMalformed},
	} {
		saved = nil
		code, out := runCurl(t, command, c.token)
		var p httpguard.Problem
		_ = json.Unmarshal(out, &p) // other output leaves Type empty
		if code != c.code || p.Type != c.kind {
			t.Errorf("token %q: curl exited with %d and printed %s; want %d and %q", c.token, code, out, c.code, c.kind)
		}
		if want := c.code == 0; (len(saved) == 1 && saved[0] == `PUT /invoices/7 {"paid":true}`) != want {
			t.Errorf("token %q: the handler saw %q; want the invoice: %v", c.token, saved, want)
		}
	}
}

// runCurl runs command in a directory that contains invoice.json.
func runCurl(t *testing.T, command, token string) (code int, out []byte) {
	t.Helper()
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "invoice.json"), []byte(`{"paid":true}`), 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), "sh", "-c", command)
	cmd.Dir = dir
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "COORDD_FENCING_TOKEN=" + token}
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if ended, ok := errors.AsType[*exec.ExitError](err); ok {
		return ended.ExitCode(), out
	}
	if err != nil {
		t.Fatalf("%v: %s", err, stderr.String())
	}
	return 0, out
}
