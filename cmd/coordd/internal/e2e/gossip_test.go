package e2e

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

// gossipKey writes a key to a file and returns its name.
func gossipKey(t *testing.T, name string, fill byte) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), name)
	text := base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{fill}, 32)) + "\n"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

func TestGossipFlags(t *testing.T) {
	ring, wide := gossipKey(t, "keys", 1), gossipKey(t, "wide", 1)
	if err := os.Chmod(wide, 0o644); err != nil {
		t.Fatal(err)
	}
	base := []string{
		"serve", "--check", "--name", "n1", "--data-dir", t.TempDir(), "--listen", "127.0.0.1:7420", "--bootstrap",
	}
	for _, c := range []struct {
		name     string
		flags    []string
		wantText string // empty if the flags are valid
	}{
		{"on loopback", []string{"--gossip", "127.0.0.1:7422"}, ""},
		{
			"with keys", []string{
				"--gossip", "0.0.0.0:7422", "--gossip-advertise", "n1.example:7422", "--gossip-keyring", ring,
				"--gossip-wan",
			}, "",
		},
		{"insecure", []string{"--gossip", "10.0.0.1:7422", "--insecure"}, ""},
		{
			"without keys",
			[]string{"--gossip", "10.0.0.1:7422"},
			`invalid --gossip "10.0.0.1:7422": want a loopback address, --gossip-keyring, or --insecure (which lets anyone`,
		},
		{
			"no advertised address",
			[]string{"--gossip", "0.0.0.0:7422", "--insecure"},
			"--gossip-advertise (or COORDD_GOSSIP_ADVERTISE) is required",
		},
		{"keyring without gossip", []string{"--gossip-keyring", ring}, "--gossip (or COORDD_GOSSIP) is required"},
		{"world-readable keyring", []string{"--gossip", "127.0.0.1:7422", "--gossip-keyring", wide}, "0600"},
		{
			"no file",
			[]string{"--gossip", "127.0.0.1:7422", "--gossip-keyring", ring + ".none"},
			"invalid --gossip-keyring",
		},
		{"a host name", []string{"--gossip", "localhost:7422"}, "an IP address"},
	} {
		got := inProcess(t, append(base, c.flags...)...)
		if c.wantText == "" {
			if got.code != 0 {
				t.Errorf("%s: got %+v, want success", c.name, got)
			}
			continue
		}
		if got.code != cli.ExitUsage || !strings.Contains(got.stderr, c.wantText) {
			t.Errorf("%s: got %+v, want code %d and %q", c.name, got, cli.ExitUsage, c.wantText)
		}
	}
}

func TestGossipKeyRotationPersists(t *testing.T) {
	integration(t, light)
	ring := gossipKey(t, "keys", 1)
	config := oneMember(t)
	config.flags = []string{"--gossip", "127.0.0.1:0", "--gossip-keyring", ring}
	c := newCluster(t, config)
	c.start(0)
	c.members[0].waitOutput("gossip started", 20*time.Second)

	data := c.data(0)
	key := func(args ...string) (keys []string) {
		t.Helper()
		got := command(t, append(append([]string{"gossip", "key"}, args...), "--data-dir", data, "-o", "json")...)
		var view admincmd.KeysView
		if err := json.Unmarshal([]byte(got.stdout), &view); got.code != 0 || err != nil {
			t.Fatalf("gossip key %v: got %+v, %v", args, got, err)
		}
		return view.Keys
	}
	old := key("list")
	if len(old) != 1 {
		t.Fatalf("got keys %v, want one", old)
	}
	wantFailure(t, command(t, "gossip", "key", "remove", old[0], "--data-dir", data), cli.ExitUsage, "not in use")
	wantFailure(t, command(t, "gossip", "key", "use", "0123456789abcdef", "--data-dir", data), cli.ExitUsage,
		"0123456789abcdef", old[0])
	wantFailure(t, command(t, "gossip", "key", "add", ring+".none", "--data-dir", data), cli.ExitUsage, "key file")
	both := key("add", gossipKey(t, "new", 2))
	if len(both) != 2 || both[0] != old[0] {
		t.Fatalf("got keys %v, want %s and another", both, old[0])
	}
	if used := key("use", both[1]); len(used) != 2 || used[0] != both[1] {
		t.Errorf("got keys %v, want %s in use", used, both[1])
	}
	if left := key("remove", old[0]); len(left) != 1 || left[0] != both[1] {
		t.Errorf("got keys %v, want only %s", left, both[1])
	}
	if got := c.restart(0, 10*time.Second); got != 0 { // the new process reads the updated keyring
		t.Errorf("got code %d, want 0", got)
	}
	c.members[0].waitOutput("gossip started", 20*time.Second)
	if now := key("list"); len(now) != 1 || now[0] != both[1] {
		t.Errorf("after a restart: got keys %v, want only %s", now, both[1])
	}
}

func TestGossipKeyNeedsKeyring(t *testing.T) {
	integration(t, light)
	c := newCluster(t, oneMember(t))
	c.start(0)
	c.members[0].waitOutput("serving", 20*time.Second)
	wantFailure(t, command(t, "gossip", "key", "list", "--data-dir", c.data(0)), cli.ExitUsage, "keyring")
}
