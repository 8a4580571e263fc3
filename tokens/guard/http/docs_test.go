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

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/http"
	"github.com/coordd/coordd/tokens/guard/memory"
)

const docs = "../../../docs/guides/guards.md"

var curlBlock = regexp.MustCompile("(?s)\n```sh curl\n(.*?)\n```\n")

// The docs' curl command is admitted and refused as they say.
func TestDocsCurl(t *testing.T) {
	for _, program := range []string{"sh", "curl"} {
		if _, err := exec.LookPath(program); err != nil {
			if os.Getenv("CI") != "" {
				t.Fatal(err)
			}
			t.Skip(err)
		}
	}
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
	guarded := httpguard.New(httpguard.FixedScope(g.Scope()), func(string) guard.Guard { return g }, httpguard.Key("fence"))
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
		_ = json.Unmarshal(out, &p) // what is no problem has no type
		if code != c.code || p.Type != c.kind {
			t.Errorf("token %q: curl ended with %d and printed %s; want %d and %q", c.token, code, out, c.code, c.kind)
		}
		if want := c.code == 0; (len(saved) == 1 && saved[0] == `PUT /invoices/7 {"paid":true}`) != want {
			t.Errorf("token %q: the handler saw %q; want the invoice: %v", c.token, saved, want)
		}
	}
}

// runCurl runs a command in a folder with an invoice, and returns how it ended and what it
// has printed.
func runCurl(t *testing.T, command, token string) (code int, out []byte) {
	t.Helper()
	folder := t.TempDir()
	if err := os.WriteFile(filepath.Join(folder, "invoice.json"), []byte(`{"paid":true}`), 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), "sh", "-c", command)
	cmd.Dir = folder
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
