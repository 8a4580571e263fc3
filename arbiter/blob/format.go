package blob

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"regexp"
	"strings"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/internal/remote"
)

// header is a blob's first line: the version, nonce and checksum. The data follows it.
const header = "coordd/1 %d %x %s\n"

const encodedPrefix = "base64."

var plainKey = regexp.MustCompile(`^[\w/-]+$`)

// blobName returns a name without slashes, final dots or control characters, which Azure rejects or
// changes. Common keys stay readable.
func blobName(key string) string {
	if plainKey.MatchString(key) {
		return strings.ReplaceAll(key, "/", "~")
	}
	return encodedPrefix + base64.RawURLEncoding.EncodeToString([]byte(key))
}

// keyOf reverses blobName. It reports false for another program's blob.
func keyOf(name string) (key string, ok bool) {
	key = strings.ReplaceAll(name, "~", "/")
	if encoded, ok := strings.CutPrefix(name, encodedPrefix); ok {
		decoded, _ := base64.RawURLEncoding.DecodeString(encoded) // checked below
		key = string(decoded)
	}
	return key, blobName(key) == name
}

func encode(key string, r arbiter.Register) []byte {
	return append(fmt.Appendf(nil, header, r.Version, r.Nonce[:], remote.Checksum(key, r)), r.Data...)
}

// parse splits a blob without verifying its checksum.
func parse(content []byte) (r arbiter.Register, checksum string, _ error) {
	var nonce []byte
	line, data, _ := bytes.Cut(content, []byte("\n"))
	if _, err := fmt.Sscanf(string(line)+"\n", header, &r.Version, &nonce, &checksum); err != nil || r.Version == 0 {
		return arbiter.Register{}, "", fmt.Errorf("blob is %w: another program wrote it, so use a different container",
			arbiter.ErrNotRegister)
	}
	copy(r.Nonce[:], nonce)
	r.Data = data
	return r, checksum, nil
}
