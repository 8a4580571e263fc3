package gossip

import (
	"encoding/base64"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/hashicorp/memberlist"
)

func testKey(n byte) []byte { return slices.Repeat([]byte{n}, 32) }

// keyFile writes keys as a keyring file.
func keyFile(t *testing.T, path string, keys ...[]byte) {
	t.Helper()
	var b strings.Builder
	b.WriteString("# primary key first\n\n")
	for _, key := range keys {
		b.WriteString(base64.StdEncoding.EncodeToString(key) + "\n")
	}
	if err := os.WriteFile(path, []byte(b.String()), 0o600); err != nil {
		t.Fatal(err)
	}
}

// leaveCounter counts leave events.
type leaveCounter struct {
	memberlist.EventDelegate
	mu   *sync.Mutex
	left *int
}

func (c leaveCounter) NotifyLeave(n *memberlist.Node) {
	c.mu.Lock()
	*c.left++
	c.mu.Unlock()
	c.EventDelegate.NotifyLeave(n)
}

func TestKeyRotationKeepsAllMembers(t *testing.T) {
	dir := t.TempDir()
	path := func(name string) string { return filepath.Join(dir, name) }
	var mu sync.Mutex
	left := 0
	all := startThree(t, func(name string) (Config, func(*tuning)) {
		keyFile(t, path(name), testKey(1))
		ring, err := LoadKeyring(path(name))
		if err != nil {
			t.Fatal(err)
		}
		cfg := config(name)
		cfg.Keyring = ring
		return cfg, func(u *tuning) {
			u.list = func(c *memberlist.Config) {
				fast(c)
				c.SuspicionMult = 6
				c.Events = leaveCounter{c.Events, &mu, &left}
			}
		}
	})
	id := "id"
	spreads := func() {
		t.Helper()
		id += "+"
		for _, g := range all {
			if err := g.SetServerID(id); err != nil {
				t.Fatal(err)
			}
		}
		for _, g := range all {
			for _, other := range all {
				await(t, "a server ID spreads", func() bool { return serverIDOf(other, g.cfg.Name) == id })
			}
		}
	}
	spreads()
	for _, step := range []struct {
		do   func(*Keyring, []byte) error
		key  byte
		keys int
	}{{(*Keyring).Add, 2, 2}, {(*Keyring).Use, 2, 2}, {(*Keyring).Remove, 1, 1}} {
		for _, g := range all {
			if err := step.do(g.cfg.Keyring, testKey(step.key)); err != nil {
				t.Fatal(err)
			}
			spreads() // also while members are at different steps
		}
		if got, want := len(all[0].cfg.Keyring.Fingerprints()), step.keys; got != want {
			t.Errorf("%d keys, want %d", got, want)
		}
	}
	mu.Lock()
	if left > 0 || !converged(all...) {
		t.Errorf("members were lost %d times", left)
	}
	mu.Unlock()

	old, err := NewKeyring(testKey(1))
	if err != nil {
		t.Fatal(err)
	}
	cfg := config("late", all...)
	cfg.Keyring = old
	late := start(t, cfg, nil)
	awaitFailedJoins(t, late)
	if !alone(late) || !converged(all...) {
		t.Error("a member with the old key joined")
	}
}

func TestSkippedStepLosesMembers(t *testing.T) {
	t.Parallel()
	all := startThree(t, func(name string) (Config, func(*tuning)) {
		ring, err := NewKeyring(testKey(1))
		if err != nil {
			t.Fatal(err)
		}
		cfg := config(name)
		cfg.Keyring = ring
		return cfg, nil
	})
	for _, g := range all[:2] {
		if err := g.cfg.Keyring.Add(testKey(2)); err != nil {
			t.Fatal(err)
		}
		if err := g.cfg.Keyring.Use(testKey(2)); err != nil {
			t.Fatal(err)
		}
	}
	await(t, "n3 loses the others", func() bool { return alone(all[2]) })
}

func TestKeyringChanges(t *testing.T) {
	k, err := NewKeyring(testKey(1), testKey(2), testKey(3))
	if err != nil {
		t.Fatal(err)
	}
	if err := k.Use(testKey(4)); err == nil {
		t.Error("a key that is not there was used")
	}
	if err := k.Remove(testKey(1)); err == nil {
		t.Error("the key in use was removed")
	}
	if err := k.Add(testKey(4)[:31]); err == nil {
		t.Error("a key of 31 bytes was added")
	}
	want := func(numbers ...byte) {
		t.Helper()
		var names []string
		for _, n := range numbers {
			names = append(names, Fingerprint(testKey(n)))
		}
		if got := k.Fingerprints(); !slices.Equal(got, names) {
			t.Errorf("got %v, want %v", got, names)
		}
	}
	for _, step := range []struct {
		do  func([]byte) error
		key byte
	}{{k.Add, 3}, {k.Remove, 2}, {k.Remove, 9}, {k.Add, 4}, {k.Use, 4}, {k.Remove, 1}} {
		if err := step.do(testKey(step.key)); err != nil {
			t.Fatal(err)
		}
	}
	want(4, 3)
	for n := byte(10); n < 10+maxKeys-2; n++ {
		if err := k.Add(testKey(n)); err != nil {
			t.Fatal(err)
		}
	}
	if err := k.Add(testKey(99)); err == nil {
		t.Errorf("accepted more than %d keys", maxKeys)
	}
}

// memberlist reads the keys concurrently. This test relies on the race detector.
func TestKeyringAllowsConcurrentReads(t *testing.T) {
	k, err := NewKeyring(testKey(1), testKey(2), testKey(3), testKey(4))
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan struct{})
	var readers sync.WaitGroup
	for range 2 {
		readers.Go(func() {
			for {
				select {
				case <-done:
					return
				default:
				}
				for i, key := range k.ring.GetKeys() {
					if len(key) != 32 || i == 0 && key[0] != 1 {
						t.Errorf("read key %v at %d", key, i)
						return
					}
				}
			}
		})
	}
	for n := range 300 {
		for _, do := range []func([]byte) error{k.Remove, k.Add} {
			if err := do(testKey(byte(2 + n%3))); err != nil { // the second of four, each time
				t.Fatal(err)
			}
		}
	}
	close(done)
	readers.Wait()
}

func TestLoadKeyringValidatesFile(t *testing.T) {
	dir := t.TempDir()
	secret := base64.StdEncoding.EncodeToString(testKey(1))
	for _, tt := range []struct {
		name, content string
		mode          os.FileMode
		want          string // error substring; empty: valid
	}{
		{"good", secret + "\n", 0o600, ""},
		{"read only", secret, 0o400, ""},
		{"group may read", secret, 0o640, "0600"},
		{"all may read", secret, 0o604, "0600"},
		{"no keys", "# none\n", 0o600, "0 keys"},
		{"not base64", "# one\n" + secret[1:] + "\n", 0o600, "line 2"},
		{"short key", base64.StdEncoding.EncodeToString(testKey(1)[:15]), 0o600, "line 1"},
		{"twice", secret + "\n" + secret, 0o600, "each key once"},
		{"too many", strings.Repeat(secret+"\n", maxKeys+1), 0o600, "17 keys"},
		{"too long", strings.Repeat("#\n", maxKeyFile), 0o600, "at most"},
	} {
		path := filepath.Join(dir, tt.name)
		if err := os.WriteFile(path, []byte(tt.content), tt.mode); err != nil {
			t.Fatal(err)
		}
		if err := os.Chmod(path, tt.mode); err != nil { // override the umask
			t.Fatal(err)
		}
		_, err := LoadKeyring(path)
		if tt.want == "" && err != nil || tt.want != "" && (err == nil || !strings.Contains(err.Error(), tt.want)) {
			t.Errorf("%s: got %v, want %q", tt.name, err, tt.want)
		}
		if err != nil && strings.Contains(err.Error(), secret[1:20]) {
			t.Errorf("%s: the error reveals the key: %v", tt.name, err)
		}
	}
	if _, err := LoadKeyring(dir); err == nil {
		t.Error("a directory was read as a keyring")
	}
	if _, err := LoadKeyring(filepath.Join(dir, "missing")); err == nil {
		t.Error("a file that is not there was read")
	}
}
