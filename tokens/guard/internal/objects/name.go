package objects

import (
	"encoding/base64"
	"regexp"
	"strings"
)

const (
	// encoded begins the names of keys that are no plain names.
	encoded = "key-"
	// beside ends the name of the folder that belongs to an object.
	beside = ".data"
)

// plain are names that every store, and every program before it, leaves as they are.
var plain = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9._:@-]*(/[A-Za-z0-9_][A-Za-z0-9._:@-]*)*$`)

// Name is the object of a key: the key itself, if it is made of letters, digits and
// . _ : @ - in parts that / divides, of which none begins with . : @ or -, none ends with .
// or ".data", and the first does not begin with "key-". Else it is "key-" and the base64url
// of the key. A name is at most 687 bytes, of a key of 512.
func Name(key string) string {
	ends := func(suffix string) bool { return strings.Contains(key+"/", suffix+"/") }
	if plain.MatchString(key) && !strings.HasPrefix(key, encoded) && !ends(".") && !ends(beside) {
		return key
	}
	return encoded + base64.RawURLEncoding.EncodeToString([]byte(key))
}

// DataPrefix is where objects are that belong to the one of key: no key's own name is in it. It
// ends with /.
func DataPrefix(key string) string { return Name(key) + beside + "/" }
