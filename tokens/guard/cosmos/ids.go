package cosmos

import (
	"encoding/base64"
	"strings"
	"unicode"

	"github.com/coordd/coordd/tokens/guard"
)

const fencePrefix = "fence-"

// checkKey rejects a key that cannot be a document's ID. Storing it under another ID would hide the document, and its
// token, from other programs.
func (s *store) checkKey(key string) error {
	isSupplementary := func(r rune) bool { return r > 0xFFFF }

	switch {
	case strings.ContainsAny(key, `/\?#`) || strings.ContainsFunc(key, unicode.IsControl):
		return guard.Invalidf("key", key, `an ID without / \ ? # or control characters`)

	case key == "." || key == ".." || strings.HasSuffix(key, " "):
		return guard.Invalidf("key", key, `an ID that is not "." or "..", and does not end with a space`)

	case s.perDocument && strings.ContainsFunc(key, isSupplementary):
		return guard.Invalidf("key", key, "no characters above U+FFFF, which the SDK cannot send as a partition key")

	case !s.perDocument && strings.Contains(key, `"`):
		return guard.Invalidf("key", key, "no double quotes, which the SDK cannot send in a batch")

	case !s.perDocument && strings.HasPrefix(key, fencePrefix):
		return guard.Invalidf("key", key, "a key without the prefix %s (reserved for fences)", fencePrefix)
	}
	return nil
}

func fenceID(scope string) string {
	return fencePrefix + base64.RawURLEncoding.EncodeToString([]byte(scope))
}
