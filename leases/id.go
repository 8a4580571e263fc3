package leases

import (
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"unicode/utf8"
)

// ID is a random 128-bit identifier for a session, attempt or cluster. The zero value means unset.
type ID [16]byte

// NewID returns a random ID.
func NewID() ID {
	var id ID
	rand.Read(id[:])
	return id
}

// ParseID parses 32 hexadecimal digits. Any error is an *InvalidError.
func ParseID(s string) (ID, error) {
	var id ID
	if len(s) == hex.EncodedLen(len(id)) {
		if _, err := hex.Decode(id[:], []byte(s)); err == nil {
			return id, nil
		}
	}
	return ID{}, &InvalidError{Field: "id", Value: truncate(s, 40), Want: "32 hexadecimal digits"}
}

// IDFromBytes converts 16 bytes to an ID. For other lengths it returns an *InvalidError for field.
func IDFromBytes(field string, b []byte) (ID, error) {
	var id ID
	if len(b) != len(id) {
		return ID{}, &InvalidError{Field: field, Value: fmt.Sprintf("%d bytes", len(b)), Want: "16 bytes"}
	}
	copy(id[:], b)
	return id, nil
}

// IsZero reports whether id is unset.
func (id ID) IsZero() bool { return id == ID{} }

// String returns id in hexadecimal.
func (id ID) String() string { return hex.EncodeToString(id[:]) }

// MarshalText implements encoding.TextMarshaler.
func (id ID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (id *ID) UnmarshalText(b []byte) error {
	v, err := ParseID(string(b))
	if err == nil {
		*id = v
	}
	return err
}

// truncate shortens s to n bytes and appends its full length, to keep errors about huge inputs
// small.
func truncate(s string, n int) string {
	if len(s) <= n {
		return s
	}
	for n > 0 && !utf8.RuneStart(s[n]) {
		n--
	}
	return fmt.Sprintf("%s… (%d bytes)", s[:n], len(s))
}
