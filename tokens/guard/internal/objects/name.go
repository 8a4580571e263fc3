package objects

import (
	"encoding/base64"
	"regexp"
	"strings"
	"unicode"

	"github.com/coordd/coordd/tokens/guard"
)

const (
	// encodedPrefix marks a base64-encoded file name.
	encodedPrefix = "key-"
	// dataSuffix marks the directory of a key's data objects.
	dataSuffix = ".data/"
)

// CheckKey rejects a key that could address another key's object. Any other key is its object's name.
func CheckKey(key string) error {
	if strings.Contains(key, dataSuffix) {
		return guard.Invalidf("key", key, "a key without %s (reserved for data objects)", dataSuffix)
	}

	if strings.ContainsFunc(key, unicode.IsControl) {
		return guard.Invalidf("key", key, "a key without control characters")
	}

	// Some stores and proxies normalize paths.
	for segment := range strings.SplitSeq(key, "/") {
		if segment == "" || segment == "." || segment == ".." {
			return guard.Invalidf("key", key, `a path without empty, "." or ".." segments`)
		}
	}
	return nil
}

// DataPrefix returns the prefix, ending in "/", of key's data objects. No valid key has it.
func DataPrefix(key string) string { return key + dataSuffix }

// plain matches names that no store or proxy normalizes, unless a segment ends with a dot.
var plain = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9._:@-]*(/[A-Za-z0-9_][A-Za-z0-9._:@-]*)*$`)

// fileObject returns the end of a published file's object name. It may be encoded, because readers get it from the
// file list.
func fileObject(name string) string {
	hasTrailingDot := strings.Contains(name+"/", "./")
	if plain.MatchString(name) && !hasTrailingDot && !strings.HasPrefix(name, encodedPrefix) {
		return name
	}
	return encodedPrefix + base64.RawURLEncoding.EncodeToString([]byte(name))
}
