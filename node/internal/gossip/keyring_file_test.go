package gossip

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
)

func TestKeyringIsSaved(t *testing.T) {
	path := filepath.Join(t.TempDir(), "keys")
	keyFile(t, path, testKey(1), testKey(2))
	k, err := LoadKeyring(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := k.Use(testKey(2)); err != nil {
		t.Fatal(err)
	}
	if err := k.Save(path); err != nil {
		t.Fatal(err)
	}
	again, err := LoadKeyring(path)
	if err != nil {
		t.Fatal(err)
	}
	if got, want := again.Fingerprints(), k.Fingerprints(); !slices.Equal(got, want) ||
		got[0] != Fingerprint(testKey(2)) {
		t.Errorf("got keys %v, want %v", got, want)
	}
	if err := k.Save(filepath.Join(path, "below a file")); err == nil {
		t.Error("Save succeeded without a directory")
	}
	if left, err := os.ReadDir(filepath.Dir(path)); err != nil || len(left) != 1 {
		t.Errorf("got files %v, %v, want only the keyring", left, err)
	}
}

func TestLookupFindsKeyByFingerprint(t *testing.T) {
	k, err := NewKeyring(testKey(1), testKey(2))
	if err != nil {
		t.Fatal(err)
	}
	if key, err := k.Lookup(Fingerprint(testKey(2))); err != nil || !bytes.Equal(key, testKey(2)) {
		t.Errorf("got %v, %v", key, err)
	}
	if _, err := k.Lookup(Fingerprint(testKey(3))); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("got %v, want %v", err, leases.ErrInvalid)
	}
}

func TestDamagedKeyringIsRejected(t *testing.T) {
	path := filepath.Join(t.TempDir(), "keys")
	k, _ := NewKeyring(testKey(1), testKey(2))
	if err := k.Save(path); err != nil {
		t.Fatal(err)
	}
	saved, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for i := range saved {
		flipped := bytes.Clone(saved)
		flipped[i] ^= 1
		for _, content := range [][]byte{flipped, saved[:i]} {
			if err := errors.Join(os.Remove(path), os.WriteFile(path, content, 0o600)); err != nil {
				t.Fatal(err)
			}
			got, err := LoadKeyring(path)
			if err == nil && !slices.Equal(got.Fingerprints(), k.Fingerprints()) ||
				err != nil && !strings.Contains(err.Error(), path) {
				t.Fatalf("damage at byte %d: got %v, want the same keys or an error that names the file", i, err)
			}
		}
	}
}
