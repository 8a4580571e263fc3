package gossip

import (
	"encoding/base64"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"strings"

	"github.com/coordd/coordd/leases"
)

// Lookup returns a copy of the key with the given fingerprint.
func (k *Keyring) Lookup(fingerprint string) ([]byte, error) {
	for _, key := range k.ring.GetKeys() {
		if Fingerprint(key) == fingerprint {
			return append([]byte(nil), key...), nil
		}
	}
	return nil, leases.Invalidf("key", truncate(fingerprint), "one of %s", strings.Join(k.Fingerprints(), ", "))
}

// Save atomically replaces the file at path with the keys, in LoadKeyring's format.
func (k *Keyring) Save(path string) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	text := "# Gossip keys. The first one is used for encryption.\n"
	for _, key := range k.ring.GetKeys() {
		text += base64.StdEncoding.EncodeToString(key) + "\n"
	}
	if err := replace(path, checksumLine(text)+text); err != nil {
		return fmt.Errorf("keyring file: %w", err)
	}
	return nil
}

const checksumPrefix = "# checksum "

// checksumLine returns the first line of a saved keyring, which covers the rest of the file.
func checksumLine(rest string) string {
	return fmt.Sprintf("%s%08x (delete this line if you edit the file)\n",
		checksumPrefix, crc32.ChecksumIEEE([]byte(rest)))
}

// replace atomically writes a file with mode 0600.
func replace(path, text string) error {
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".")
	if err != nil {
		return err
	}

	_, err = f.WriteString(text)
	err = errors.Join(err, f.Sync(), f.Close())
	if err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(f.Name()))
	}
	return nil
}
