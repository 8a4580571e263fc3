package cosmos

import (
	"encoding/base64"
	"regexp"
	"strings"
)

// Prefixes of encoded IDs.
const (
	fencePrefix = "fence-"
	keyPrefix   = "key-"
)

// plain matches keys that need no encoding. The service forbids / \ ? # in IDs, and the SDK does
// not JSON-escape IDs in batches.
var plain = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._:@-]*[A-Za-z0-9_:@-])?$`)

// documentID returns the ID for key. Keys with a reserved prefix are encoded to avoid collisions.
func documentID(key string) string {
	if plain.MatchString(key) && !strings.HasPrefix(key, fencePrefix) && !strings.HasPrefix(key, keyPrefix) {
		return key
	}
	return keyPrefix + base64.RawURLEncoding.EncodeToString([]byte(key))
}

func fenceID(scope string) string {
	return fencePrefix + base64.RawURLEncoding.EncodeToString([]byte(scope))
}
