package e2e

import (
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

func TestFailoverShowsProgressOnTerminal(t *testing.T) {
	integration(t, light)
	path := filepath.Join(t.TempDir(), "admin.sock")
	silent, err := net.Listen("unix", path) // never responds
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	for wantText, args := range map[string][]string{
		"switching to fallback mode: 1s of at most 3s":             {"authority", "failover", "--to", "fallback"},
		"switching to Raft: 1s of at most 3s":                      {"authority", "failover", "--to", "raft"},
		"waiting for the authority lease to expire: 1s of at most": {"authority", "takeover", "--force"},
	} {
		p := startOnPTY(t, append(append([]string{binary(t)}, args...), "--admin-socket", path, "--timeout", "3s")...)
		p.waitOutput(wantText)
		if got := p.wait().ExitStatus(); got != cli.ExitUnavailable {
			t.Errorf("%v: got code %d, want %d", args, got, cli.ExitUnavailable)
		}
		if shown := p.shown.String(); !strings.Contains(shown, "\r\x1b[Kcoordd: ") {
			t.Errorf("%v: got %q, want the progress cleared away before the error", args, shown)
		}
	}
	got := command(t, "authority", "failover", "--to", "raft", "--admin-socket", path,
		"--timeout", time.Second.String())
	wantFailure(t, got, cli.ExitUnavailable, "gave up after 1s (--timeout)")
}
