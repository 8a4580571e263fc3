package gossip

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/memberlist"

	"github.com/coordd/coordd/leases"
)

const (
	maxKeys          = 16
	maxKeyFile       = 16 << 10
	keySizes         = "16, 24 or 32 bytes"
	fingerprintBytes = 8
)

// Keyring holds the AES-GCM keys for gossip. The first (primary) key encrypts, and all keys
// decrypt. It is safe for concurrent use, and changes apply to a running Gossip immediately.
type Keyring struct {
	mu   sync.Mutex // serializes changes; memberlist reads ring without it
	ring *memberlist.Keyring
}

// NewKeyring returns a keyring of 1 to 16 distinct keys of 16, 24 or 32 bytes, primary key first.
func NewKeyring(keys ...[]byte) (*Keyring, error) {
	if len(keys) == 0 || len(keys) > maxKeys {
		return nil, leases.Invalidf("keyring", fmt.Sprintf("%d keys", len(keys)), "1 to %d keys", maxKeys)
	}

	for i, key := range keys {
		if err := validateKey(key); err != nil {
			return nil, err
		}
		if containsKey(keys[:i], key) {
			return nil, leases.Invalidf("keyring", Fingerprint(key), "each key once")
		}
	}

	ring, err := memberlist.NewKeyring(keys, keys[0])
	if err != nil {
		return nil, fmt.Errorf("keyring: %w", err)
	}
	return &Keyring{ring: ring}, nil
}

// LoadKeyring reads a file with one base64 key per line, primary key first. It skips empty lines
// and # comments. The file must be accessible only to its owner.
func LoadKeyring(path string) (*Keyring, error) {
	keys, err := readKeys(path)
	if err != nil {
		return nil, err
	}
	k, err := NewKeyring(keys...)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return k, nil
}

// Add installs a key for decryption.
func (k *Keyring) Add(key []byte) error {
	if err := validateKey(key); err != nil {
		return err
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if keys := k.ring.GetKeys(); !containsKey(keys, key) && len(keys) >= maxKeys {
		return &leases.ExhaustedError{Resource: "keys in a keyring", Limit: maxKeys}
	}
	return k.ring.AddKey(slices.Clone(key))
}

// Use makes key the primary key. Every member must have added it first.
func (k *Keyring) Use(key []byte) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !containsKey(k.ring.GetKeys(), key) {
		return leases.Invalidf("key", Fingerprint(key), "an installed key; add it first, on every member")
	}
	return k.ring.UseKey(key)
}

// Remove removes a key other than the primary key. Removing an unknown key is not an error.
func (k *Keyring) Remove(key []byte) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	keys := k.ring.GetKeys()
	if bytes.Equal(keys[0], key) {
		return leases.Invalidf("key", Fingerprint(key),
			"a key that is not in use; use another one first, on every member")
	}
	return k.remove(key)
}

// remove pops keys from the end and then restores the others. Removing from the middle would make
// memberlist shift a slice that it may be reading. The caller holds mu.
func (k *Keyring) remove(key []byte) error {
	keys := slices.Clone(k.ring.GetKeys())
	at := slices.IndexFunc(keys, func(have []byte) bool { return bytes.Equal(have, key) })
	if at < 0 {
		return nil
	}

	for i := len(keys) - 1; i >= at; i-- {
		if err := k.ring.RemoveKey(keys[i]); err != nil {
			return fmt.Errorf("remove a key: %w", err)
		}
	}

	for _, other := range keys[at+1:] {
		if err := k.ring.AddKey(other); err != nil {
			return fmt.Errorf("remove a key: %w", err)
		}
	}
	return nil
}

// Fingerprints returns the fingerprints of the keys, primary key first.
func (k *Keyring) Fingerprints() []string {
	var names []string
	for _, key := range k.ring.GetKeys() {
		names = append(names, Fingerprint(key))
	}
	return names
}

// Fingerprint identifies a key in 16 hexadecimal digits without revealing it.
func Fingerprint(key []byte) string {
	hash := sha256.New()
	hash.Write([]byte("coordd gossip key\x00"))
	hash.Write(key)
	return hex.EncodeToString(hash.Sum(nil)[:fingerprintBytes])
}

func containsKey(keys [][]byte, key []byte) bool {
	return slices.ContainsFunc(keys, func(have []byte) bool { return bytes.Equal(have, key) })
}

func validateKey(key []byte) error {
	if err := memberlist.ValidateKey(key); err != nil {
		return leases.Invalidf("key", fmt.Sprintf("%d bytes", len(key)), keySizes)
	}
	return nil
}

func readKeys(path string) ([][]byte, error) {
	content, err := readSecret(path)
	if err != nil {
		return nil, err
	}
	if first, rest, _ := strings.Cut(string(content), "\n"); strings.HasPrefix(first, checksumPrefix) &&
		first+"\n" != checksumLine(rest) {
		return nil, leases.Invalidf("keyring file", path,
			"a matching checksum; copy the file from another member, or delete its first line if you edited it")
	}

	var keys [][]byte
	n := 0
	for line := range strings.Lines(string(content)) {
		n++
		line = strings.TrimSpace(line)
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		key, err := base64.StdEncoding.Strict().DecodeString(line)
		if err != nil || validateKey(key) != nil {
			return nil, leases.Invalidf("keyring file", fmt.Sprintf("%s, line %d", path, n),
				"a key of %s in base64", keySizes)
		}
		keys = append(keys, key)
	}
	return keys, nil
}

// readSecret reads a keyring file after checking its permissions.
func readSecret(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("keyring file: %w", err)
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, fmt.Errorf("keyring file: %w", err)
	}
	if mode := info.Mode(); !mode.IsRegular() || mode.Perm()&0o077 != 0 {
		return nil, leases.Invalidf("keyring file", fmt.Sprintf("%s, mode %v", path, mode),
			"a regular file of mode 0600, because its keys allow impersonating a member")
	}

	content, err := io.ReadAll(io.LimitReader(f, maxKeyFile+1))
	if err != nil {
		return nil, fmt.Errorf("keyring file: %w", err)
	}
	if len(content) > maxKeyFile {
		return nil, leases.Invalidf("keyring file", path, "at most %d bytes", maxKeyFile)
	}
	return content, nil
}
