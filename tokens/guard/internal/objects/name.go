package objects

import (
	"encoding/base64"
	"regexp"
	"strings"
)

const (
	// encodedPrefix marks a base64-encoded key.
	encodedPrefix = "key-"
	// dataSuffix marks the directory of a key's data objects.
	dataSuffix = ".data"
)

// plain matches names that no store or proxy normalizes.
var plain = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9._:@-]*(/[A-Za-z0-9_][A-Za-z0-9._:@-]*)*$`)

// Name returns the object name for key. That is the key itself if it matches plain, does not start
// with "key-", and has no segment that ends in "." or ".data". Otherwise it is "key-" plus the key
// in base64url, at most 687 bytes for a 512-byte key.
func Name(key string) string {
	ends := func(suffix string) bool { return strings.Contains(key+"/", suffix+"/") }
	if plain.MatchString(key) && !strings.HasPrefix(key, encodedPrefix) && !ends(".") && !ends(dataSuffix) {
		return key
	}
	return encodedPrefix + base64.RawURLEncoding.EncodeToString([]byte(key))
}

// DataPrefix returns the prefix, ending in "/", of key's data objects. No result of Name has it.
func DataPrefix(key string) string { return Name(key) + dataSuffix + "/" }
