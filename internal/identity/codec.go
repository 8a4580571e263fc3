package identity

import (
	"bytes"
	"cmp"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"unicode"
	"unicode/utf8"

	"github.com/coordd/coordd/internal/version"
)

// fileVersion is the file format version. A new field must stay empty until a new feature level is in use.
const fileVersion = 2

// MaxName is the maximum length of a node name in bytes.
const MaxName = 128

// ErrVersion means that another release wrote the file.
var ErrVersion = errors.New("unknown version")

type file struct {
	Version int `json:"version"`
	Identity
	Checksum uint32 `json:"checksum"` // CRC-32 of the identity as compact JSON
}

func encode(id Identity) ([]byte, error) {
	b, err := json.Marshal(id)
	if err != nil {
		return nil, err
	}
	b, err = json.MarshalIndent(file{fileVersion, id, crc32.ChecksumIEEE(b)}, "", "  ")
	return append(b, '\n'), err
}

func decode(b []byte) (Identity, error) {
	var head struct {
		Version       int    `json:"version"`
		Level         uint32 `json:"level"`
		AcceptedLevel uint32 `json:"accepted_level"`
	}
	if err := json.Unmarshal(b, &head); err != nil {
		return Identity{}, err
	}

	var f file
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	unknown := d.Decode(&f)
	if unknown == nil && head.Version == fileVersion { // otherwise a later release may have written it
		if want, err := encode(f.Identity); err != nil || !bytes.Equal(b, want) {
			return Identity{}, errors.New("checksum mismatch")
		}
	}

	levels := Identity{Level: head.Level, AcceptedLevel: head.AcceptedLevel}
	if err := levels.CheckLevels(version.Current()); err != nil {
		return Identity{}, err
	}
	if head.Version != fileVersion {
		return Identity{}, fmt.Errorf("%w %d: this release reads version %d", ErrVersion, head.Version, fileVersion)
	}
	return f.Identity, cmp.Or(unknown, f.Validate())
}

// Validate returns an error for the first invalid field.
func (id Identity) Validate() error {
	if err := ValidateName(id.Name); err != nil {
		return err
	}
	if b, err := hex.DecodeString(id.Incarnation); err != nil || len(b) != 8 ||
		hex.EncodeToString(b) != id.Incarnation {
		return fmt.Errorf("invalid incarnation %.40q: want 16 lowercase hexadecimal digits", id.Incarnation)
	}

	for _, m := range id.Members {
		if m.ServerID == "" || m.Address == "" {
			return fmt.Errorf("invalid member %.40q at %.40q: want a server ID and an address", m.ServerID, m.Address)
		}
	}
	return nil
}

// ValidateName returns an error unless name is a valid node name.
func ValidateName(name string) error {
	ok := name != "" && len(name) <= MaxName && utf8.ValidString(name)
	for _, r := range name {
		ok = ok && unicode.IsPrint(r) && r != ' ' && r != '/'
	}
	if !ok {
		return fmt.Errorf("invalid node name %.40q: want 1 to %d bytes of printable UTF-8 without spaces or slashes",
			name, MaxName)
	}
	return nil
}
