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
	maxKeys     = 16
	maxKeyFile  = 16 << 10
	keyBounds   = "16, 24 or 32 bytes"
	fingerBytes = 8
)

// Keyring has the keys that gossip is encrypted with (AES-GCM): the first one
// is written with, all of them are read. Its methods are safe for concurrent
// use and take effect at once, also on the gossip that runs with it. How keys
// are changed without losing sight of anybody is said above, in the package's documentation.
type Keyring struct {
	mu   sync.Mutex // one change at a time; memberlist reads ring meanwhile
	ring *memberlist.Keyring
}

// NewKeyring makes a keyring of 1 to 16 different keys of 16, 24 or 32 bytes each. The
// first is written with.
func NewKeyring(keys ...[]byte) (*Keyring, error) {
	if len(keys) == 0 || len(keys) > maxKeys {
		return nil, &leases.InvalidError{Field: "keyring", Value: fmt.Sprintf("%d keys", len(keys)), Want: fmt.Sprintf("1 to %d keys", maxKeys)}
	}
	for i, key := range keys {
		if err := validateKey(key); err != nil {
			return nil, err
		}
		if holds(keys[:i], key) {
			return nil, &leases.InvalidError{Field: "keyring", Value: Fingerprint(key), Want: "each key once"}
		}
	}
	ring, err := memberlist.NewKeyring(keys, keys[0])
	if err != nil {
		return nil, fmt.Errorf("keyring: %w", err)
	}
	return &Keyring{ring: ring}, nil
}

// LoadKeyring reads a file with one key a line, in base64; the first is written
// with. Empty lines and those that begin with # are skipped. Nobody but the
// file's owner may have any right to it (mode 0600).
func LoadKeyring(path string) (*Keyring, error) {
	keys, err := readKeys(path)
	if err != nil {
		return nil, err
	}
	return NewKeyring(keys...)
}

// Add lets everything be read that is written with key.
func (k *Keyring) Add(key []byte) error {
	if err := validateKey(key); err != nil {
		return err
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if keys := k.ring.GetKeys(); !holds(keys, key) && len(keys) >= maxKeys {
		return &leases.ExhaustedError{Resource: "keys of a keyring", Limit: maxKeys}
	}
	return k.ring.AddKey(slices.Clone(key))
}

// Use writes with key from now on. It has to be in the keyring, of every member.
func (k *Keyring) Use(key []byte) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !holds(k.ring.GetKeys(), key) {
		return &leases.InvalidError{Field: "key", Value: Fingerprint(key), Want: "a key of the keyring: add it first, on every member"}
	}
	return k.ring.UseKey(key)
}

// Remove lets nothing be read any more that is written with key, which must not be the
// one in use. A key that is not in the keyring is none to remove: no error.
func (k *Keyring) Remove(key []byte) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	keys := k.ring.GetKeys()
	if bytes.Equal(keys[0], key) {
		return &leases.InvalidError{Field: "key", Value: Fingerprint(key), Want: "a key that is not in use: use another one first, on every member"}
	}
	return k.remove(key)
}

// remove is called with mu held. It takes keys off the end until key is off, and
// puts the others back: to remove one from the middle, memberlist would move, in
// place, those behind it, which it may be reading.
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

// Reload reads the file as LoadKeyring does and makes the keyring the same. It
// refuses, and changes nothing, what would cut this member off from others that are a step behind or ahead:
// a first key that the keyring has not had, and the lack of the key that is in use.
func (k *Keyring) Reload(path string) error {
	next, err := readKeys(path)
	if err != nil {
		return err
	}
	if _, err := NewKeyring(next...); err != nil {
		return err
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	now := slices.Clone(k.ring.GetKeys())
	refuse := func(key []byte, bounds string) error {
		return &leases.InvalidError{Field: "keyring file", Value: path, Want: fmt.Sprintf(bounds, Fingerprint(key))}
	}
	switch {
	case !holds(now, next[0]):
		return refuse(next[0], "key %s further down: it is new, so let every member read it before any writes with it")
	case !holds(next, now[0]):
		return refuse(now[0], "key %s among the others: it is in use, so let every member write with another one before it is removed")
	}
	for _, key := range next {
		if err := k.ring.AddKey(key); err != nil {
			return fmt.Errorf("reload %s: %w", path, err)
		}
	}
	if err := k.ring.UseKey(next[0]); err != nil {
		return fmt.Errorf("reload %s: %w", path, err)
	}
	for _, key := range now {
		if !holds(next, key) {
			if err := k.remove(key); err != nil {
				return fmt.Errorf("reload %s: %w", path, err)
			}
		}
	}
	return nil
}

// Fingerprints names the keys, the one in use first, so that members can be compared.
func (k *Keyring) Fingerprints() []string {
	var names []string
	for _, key := range k.ring.GetKeys() {
		names = append(names, Fingerprint(key))
	}
	return names
}

// Fingerprint names a key without telling it: 16 hexadecimal digits.
func Fingerprint(key []byte) string {
	hash := sha256.New()
	hash.Write([]byte("coordd gossip key\x00"))
	hash.Write(key)
	return hex.EncodeToString(hash.Sum(nil)[:fingerBytes])
}

func holds(keys [][]byte, key []byte) bool {
	return slices.ContainsFunc(keys, func(have []byte) bool { return bytes.Equal(have, key) })
}

func validateKey(key []byte) error {
	if err := memberlist.ValidateKey(key); err != nil {
		return &leases.InvalidError{Field: "key", Value: fmt.Sprintf("%d bytes", len(key)), Want: keyBounds}
	}
	return nil
}

func readKeys(path string) ([][]byte, error) {
	content, err := readSecret(path)
	if err != nil {
		return nil, err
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
			return nil, &leases.InvalidError{Field: "keyring file", Value: fmt.Sprintf("%s, line %d", path, n), Want: "a key of " + keyBounds + " in base64"}
		}
		keys = append(keys, key)
	}
	return keys, nil
}

// readSecret reads a file of the keyring's size that is its owner's alone.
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
		return nil, &leases.InvalidError{Field: "keyring file", Value: fmt.Sprintf("%s, mode %v", path, mode), Want: "a regular file of mode 0600: whoever reads it can pretend to be a member"}
	}
	content, err := io.ReadAll(io.LimitReader(f, maxKeyFile+1))
	if err != nil {
		return nil, fmt.Errorf("keyring file: %w", err)
	}
	if len(content) > maxKeyFile {
		return nil, &leases.InvalidError{Field: "keyring file", Value: path, Want: fmt.Sprintf("at most %d bytes", maxKeyFile)}
	}
	return content, nil
}
